//! Encodes pulled parameters as patches to a reference, which is a copy of the parameters that the workers
//! already have.
//!
//! Writing a patch updates the server's reference exactly as applying the patch updates a worker's copy. Any
//! change that a patch omits remains in the difference between the parameters and the reference, so a later
//! patch sends it. This is error feedback (Karimireddy et al. 2019), with the reference in place of the sum
//! of the updates sent so far.
//!
//! Each block of 64 parameters is encoded independently. Blocks lie at fixed offsets in a variable, so the
//! patches of its slices concatenate to the patch of the whole variable.

mod quantized;
mod sparse;

use super::error::{CodecError, check_length};
use super::kind::Codec;
use super::plain;
use sparse::SparsePatch;

/// The smallest top-k fraction that patches support, in millionths: one parameter per block.
pub const MILLIONTHS_MIN: u32 = 15_625;

/// A format for sending parameters as changes to a reference, either sparse (top-k) or quantized (int4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patch(PatchKind);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PatchKind {
    Sparse(SparsePatch),
    Quantized,
    Exact,
}

impl Patch {
    /// The patch that replaces every parameter with its float32 value.
    pub const EXACT: Self = Self(PatchKind::Exact);

    /// Returns the patch format for `codec`. Only int4, and top-k with at least one element per block, have
    /// one.
    pub fn for_codec(codec: Codec) -> Option<Self> {
        match codec {
            Codec::TopK { share: fraction } if fraction.as_millionths() >= MILLIONTHS_MIN => {
                Some(Self(PatchKind::Sparse(SparsePatch { fraction })))
            }
            Codec::Int4 => Some(Self(PatchKind::Quantized)),
            _ => None,
        }
    }

    /// Returns the size in bytes of the patch for a slice of `len` parameters.
    pub fn bytes(self, len: u64) -> u64 {
        match self.0 {
            PatchKind::Sparse(sparse) => sparse.bytes(len),
            PatchKind::Quantized => super::int4::encoded_bytes(len),
            PatchKind::Exact => len.saturating_mul(4),
        }
    }

    /// Appends a patch that moves `reference` toward `values`, and applies the patch to `reference`. Both
    /// buffers must begin at the start of a slice.
    ///
    /// # Panics
    /// Panics if `values` and `reference` differ in length.
    pub fn write(self, values: &[f32], reference: &mut [f32], out: &mut Vec<u8>) {
        assert_eq!(values.len(), reference.len(), "the reference must be as long as the parameters");
        match self.0 {
            PatchKind::Sparse(sparse) => sparse.write(values, reference, out),
            PatchKind::Quantized => quantized::write(values, reference, out),
            PatchKind::Exact => {
                plain::encode(values, out);
                reference.copy_from_slice(values);
            }
        }
    }

    /// Checks that `bytes` is a valid patch for a slice of `values` parameters.
    ///
    /// # Errors
    /// Describes why the patch is invalid.
    pub fn check(self, bytes: &[u8], values: usize) -> Result<(), CodecError> {
        check_length("a patch", bytes, values, self.bytes(values as u64))?;
        match self.0 {
            PatchKind::Sparse(sparse) => sparse.check(bytes, values),
            PatchKind::Quantized => quantized::check(bytes, values),
            PatchKind::Exact => Ok(()),
        }
    }

    /// Applies a patch to `slice`, which must equal the reference from before the patch was written.
    ///
    /// # Errors
    /// Fails if `bytes` is not a valid patch for `slice.len()` parameters. In that case, `slice` is
    /// unchanged.
    pub fn apply(self, bytes: &[u8], slice: &mut [f32]) -> Result<(), CodecError> {
        self.check(bytes, slice.len())?;
        match self.0 {
            PatchKind::Sparse(sparse) => sparse.apply(bytes, slice),
            PatchKind::Quantized => quantized::apply(bytes, slice),
            PatchKind::Exact => plain::decode(bytes, slice),
        }
    }
}

#[cfg(test)]
mod tests;
