//! Encodes values as patches to a reference, which workers have as it was.
//!
//! Writing a patch brings the server's reference to where the patch brings a worker's. What a patch leaves out stays
//! in the distance between the values and the reference, and so comes later. That is its error feedback (Karimireddy
//! et al. 2019, with the reference in place of the sum of what was sent).
//!
//! Each block of 64 values is written by itself. Blocks lie at fixed offsets of a variable, so that a variable that
//! is cut has the same patch, in pieces.

mod quantized;
mod sparse;

use super::error::CodecError;
use super::kind::Codec;
use sparse::SparsePatch;

/// The least share of the values that there are patches for, in millionths: one of each block.
pub const MILLIONTHS_MIN: u32 = 15_625;

/// How patches are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patch(PatchKind);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PatchKind {
    Sparse(SparsePatch),
    Quantized,
}

impl Patch {
    /// The patches for values in this codec, if it has any: int4, and top-k with at least one value of each block.
    pub fn for_codec(codec: Codec) -> Option<Self> {
        match codec {
            Codec::TopK { share: fraction } if fraction.as_millionths() >= MILLIONTHS_MIN => {
                Some(Self(PatchKind::Sparse(SparsePatch { fraction })))
            }
            Codec::Int4 => Some(Self(PatchKind::Quantized)),
            _ => None,
        }
    }

    /// Bytes of the patch of a slice of this many values.
    pub fn bytes(self, len: u64) -> u64 {
        match self.0 {
            PatchKind::Sparse(sparse) => sparse.bytes(len),
            PatchKind::Quantized => super::int4::encoded_bytes(len),
        }
    }

    /// Appends the patch that leads from the reference towards these values, and applies it to the reference.
    /// Both are those of a slice from its beginning on.
    ///
    /// # Panics
    /// If there are not as many values as in the reference.
    pub fn write(self, values: &[f32], reference: &mut [f32], out: &mut Vec<u8>) {
        assert_eq!(values.len(), reference.len(), "values and their reference");
        match self.0 {
            PatchKind::Sparse(sparse) => sparse.write(values, reference, out),
            PatchKind::Quantized => quantized::write(values, reference, out),
        }
    }

    /// Checks that `bytes` are the patch of a slice of this many values.
    ///
    /// # Errors
    /// Says what is wrong with them.
    pub fn check(self, bytes: &[u8], values: usize) -> Result<(), CodecError> {
        let expected = self.bytes(values as u64);
        if bytes.len() as u64 != expected {
            return Err(CodecError::LengthMismatch {
                codec: "a patch",
                values,
                expected,
                found: bytes.len(),
            });
        }
        match self.0 {
            PatchKind::Sparse(sparse) => sparse.check(bytes, values),
            PatchKind::Quantized => quantized::check(bytes, values),
        }
    }

    /// Applies a patch to a slice that is as the reference was before it.
    ///
    /// # Errors
    /// If `bytes` are no patch of as many values. Then the slice is unchanged.
    pub fn apply(self, bytes: &[u8], slice: &mut [f32]) -> Result<(), CodecError> {
        self.check(bytes, slice.len())?;
        match self.0 {
            PatchKind::Sparse(sparse) => sparse.apply(bytes, slice),
            PatchKind::Quantized => quantized::apply(bytes, slice),
        }
    }
}

#[cfg(test)]
mod tests;
