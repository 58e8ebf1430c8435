//! Encodes and decodes gradients and parameters for the wire, one slice of a variable at a time.
//!
//! `Codec` identifies an encoding, and `PreparedCodec` adds the per-variable state that the encoder needs.
//! For n elements, the encoded size and the decoded result are:
//!
//! - `f32`: 4 n bytes. The result is exact.
//! - `bf16` and `f16`: 2 n bytes. The result is the nearest representable number.
//! - `native`: one of those three for each tensor, as `Codec::for_precision` chooses.
//! - `int8`: n + 4 ceil(n / 64) bytes. The error is at most half the scale, which is 1/254 of the largest
//!   magnitude in the block of 64.
//! - `int8-stochastic`: the same size. The error is at most the scale, and the result is unbiased.
//! - `topk:p`: about p n (4 + log2(e / p) / 8) bytes. The p n elements of largest magnitude in the variable
//!   are exact, and the others are 0.
//! - `sign`: ceil(n / 8) + 4 bytes. The result is the variable's mean magnitude, with the element's sign.
//! - `factors`: at most 4 n + 4 bytes. A layer's weight gradient is the product of the factors that were
//!   sent, and other tensors are exact.
//!
//! The decoded result is bitwise identical however a variable is sliced. Slices and blocks both start at
//! multiples of 64 elements, and [`Codec::prepare`] computes anything that spans blocks in advance, for the
//! whole variable. All data is little-endian. Arithmetic uses `+ - * /` in a fixed order, without fused
//! multiply-add, and no loop depends on the CPU's vector width.
//!
//! ```text
//! let prepared = codec.prepare(variable, seed, purpose, &mut scratch);
//! for slice in slices {
//!     prepared.encode_with_residual(slice.start, &variable[slice], &mut residual[slice], &mut payload);
//! }
//! ```
//!
//! Biased codecs need error feedback (Karimireddy et al. 2019). The sender encodes p = g + e instead of the
//! gradient g, and retains e = p - C(p), which is the `residual` above.
//!
//! Pulled parameters have a separate sparse encoding, which is relative to the parameters sent earlier (see
//! [`patch`]).
//!
//! A non-finite element is never hidden. Its whole block (int8) or variable (sign) decodes to NaN, and the
//! other codecs pass it through.
//!
//! # Adding a codec
//! Add a variant in `kind.rs`, and specify there whether it is biased and elementwise. Add a file with
//! `encode`, `encode_with_residual`, `check`, `decode` and `decode_part`, and add match arms here and in
//! `payload.rs`. Compute anything that spans blocks in [`Codec::prepare`]. Once the codec is in
//! [`Codec::all`], `conformance.rs` and the simulator test it.

pub mod bf16;
mod dither;
mod error;
pub mod f16;
pub mod factors;
mod int4;
pub mod int8;
mod kind;
pub mod patch;
mod payload;
pub mod plain;
mod planes;
mod precision;
mod rice;
mod select;
pub mod sign;
pub mod top_k;
mod words;

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod feedback;

pub use dither::Dither;
pub use error::CodecError;
pub use kind::{Codec, ParseCodecError, Rounding, TopKFraction};
pub use patch::Patch;
pub use payload::FixedWidthLayout;
pub use planes::Planes;
pub use precision::Precision;
pub use select::{TopKSelection, select};

use crate::kernels::bits::pack_bits;
use crate::placement::BLOCK;
use crate::rng::RngPurpose;

/// The scale that marks a block or variable with a non-finite element. It is the only NaN that decoders
/// accept as a scale.
pub const NON_FINITE_SCALE: f32 = f32::from_bits(0x7fc0_0000);

/// Adding this constant, 1.5 * 2^23, rounds a small f32 to an integer, because the sum's lowest bit is
/// worth 1. The constant's lowest byte is 0.
const ROUNDING_BIAS: f32 = 12_582_912.0;

/// Reusable scratch memory for [`Codec::prepare`].
#[derive(Clone, Debug, Default)]
pub struct CodecScratch {
    /// The absolute values of the candidates for top-k selection, as f32 bit patterns.
    magnitudes: Vec<u32>,
}

/// A codec together with the per-variable state that is needed to encode the variable's slices.
#[derive(Clone, Copy, Debug, PartialEq)]
#[expect(missing_docs, reason = "each variant is the codec of that name")]
pub enum PreparedCodec {
    F32,
    Bf16,
    F16,
    Int8 {
        /// The random numbers for stochastic rounding, or `None` to round to nearest.
        dither: Option<Dither>,
    },
    TopK {
        /// The elements that are sent.
        selection: TopKSelection,
        /// The fraction of elements that are sent, which determines the Rice code of their indices.
        fraction: TopKFraction,
    },
    Sign {
        /// The mean magnitude of the variable's elements.
        scale: f32,
    },
    Factors,
    Int4,
}

impl Codec {
    /// Computes the per-variable state that is needed to encode slices of `variable`.
    ///
    /// `seed` and `purpose` select the random stream, if the codec needs one, and `purpose` should identify
    /// the variable. An elementwise codec ([`Codec::is_elementwise`]) does not read `variable`, so any part
    /// of it may be passed. This does not allocate if `scratch` has already been used for a variable at least
    /// as large.
    pub fn prepare(
        self,
        variable: &[f32],
        seed: u64,
        purpose: RngPurpose<'_>,
        scratch: &mut CodecScratch,
    ) -> PreparedCodec {
        match self {
            Self::F32 | Self::Native => PreparedCodec::F32,
            Self::Bf16 => PreparedCodec::Bf16,
            Self::F16 => PreparedCodec::F16,
            Self::Int8 { rounding: Rounding::Nearest } => PreparedCodec::Int8 { dither: None },
            Self::Int8 { rounding: Rounding::Stochastic } => {
                PreparedCodec::Int8 { dither: Some(Dither::new(seed, purpose)) }
            }
            Self::TopK { share: fraction } => {
                PreparedCodec::TopK { selection: select(variable, fraction, scratch), fraction }
            }
            Self::Sign => PreparedCodec::Sign { scale: sign::scale(variable) },
            Self::Factors => PreparedCodec::Factors,
            Self::Int4 => PreparedCodec::Int4,
        }
    }

    /// Returns the encoded size of `len` elements in bytes, or `None` if the size depends on the data.
    pub fn fixed_bytes(self, len: u64) -> Option<u64> {
        match self {
            Self::F32 | Self::Native => Some(len.saturating_mul(4)),
            Self::Bf16 | Self::F16 => Some(len.saturating_mul(2)),
            Self::Int8 { .. } => Some(int8::encoded_bytes(len)),
            Self::TopK { .. } | Self::Factors => None,
            Self::Sign => Some(sign::bytes(len)),
            Self::Int4 => Some(int4::encoded_bytes(len)),
        }
    }

    /// Returns the maximum encoded size of a slice of `len` elements, in bytes.
    pub fn bytes_max(self, len: u64) -> u64 {
        match self {
            Self::Factors => factors::bytes_max(len),
            _ => self.fixed_bytes(len).unwrap_or_else(|| top_k::bytes_max(len)),
        }
    }

    /// Checks that `bytes` is a valid encoding of `len` elements, so that decoding will succeed.
    ///
    /// # Errors
    /// Describes why the encoding is invalid.
    pub fn check(self, bytes: &[u8], len: usize) -> Result<(), CodecError> {
        match self {
            Self::F32 | Self::Native => plain::check(bytes, len),
            Self::Bf16 => bf16::check(bytes, len),
            Self::F16 => f16::check(bytes, len),
            Self::Int8 { .. } => int8::check(bytes, len),
            Self::TopK { share: fraction } => top_k::check(bytes, len, fraction),
            Self::Sign => sign::check(bytes, len),
            Self::Factors => factors::check(bytes, len),
            Self::Int4 => int4::check(bytes, len),
        }
    }

    /// Decodes a slice into `out`.
    ///
    /// # Errors
    /// Fails if `bytes` is not a valid encoding of `out.len()` elements. In that case, `out` is unchanged.
    pub fn decode(self, bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
        match self {
            Self::F32 | Self::Native => plain::decode(bytes, out),
            Self::Bf16 => bf16::decode(bytes, out),
            Self::F16 => f16::decode(bytes, out),
            Self::Int8 { .. } => int8::decode(bytes, out),
            Self::TopK { share: fraction } => top_k::decode(bytes, fraction, out),
            Self::Sign => sign::decode(bytes, out),
            Self::Factors => factors::decode(bytes, out),
            Self::Int4 => int4::decode(bytes, out),
        }
    }

    /// Decodes part of a slice of `len` elements into `out`, beginning at element `start`. `bytes` must have
    /// passed [`check`](Self::check).
    ///
    /// # Panics
    /// Panics if the codec has no fixed-width layout (see [`pieces`](Self::pieces)), `start` is not a
    /// multiple of 64, or the part extends beyond the slice.
    pub fn decode_part(self, bytes: &[u8], len: usize, start: usize, out: &mut [f32]) {
        assert!(start.is_multiple_of(BLOCK as usize), "parts of a slice start at multiples of {BLOCK}");
        assert!(start + out.len() <= len, "the part must lie within the slice's {len} elements");
        match self {
            Self::F32 | Self::Native => plain::decode_part(bytes, start, out),
            Self::Bf16 => bf16::decode_part(bytes, start, out),
            Self::F16 => f16::decode_part(bytes, start, out),
            Self::Int8 { .. } => int8::decode_part(bytes, len, start, out),
            Self::TopK { .. } | Self::Sign | Self::Factors | Self::Int4 => {
                unreachable!("{self} has no fixed-width layout")
            }
        }
    }
}

impl PreparedCodec {
    /// Appends the encoding of the slice that begins at element `start` of its variable.
    ///
    /// # Panics
    /// Panics if `start` is not a multiple of 64.
    pub fn encode(&self, start: u64, values: &[f32], out: &mut Vec<u8>) {
        assert!(start.is_multiple_of(BLOCK), "slices start at multiples of {BLOCK}");
        match *self {
            Self::F32 => plain::encode(values, out),
            Self::Bf16 => bf16::encode(values, out),
            Self::F16 => f16::encode(values, out),
            Self::Int8 { dither } => int8::encode(values, start, dither, out),
            Self::TopK { selection, fraction } => top_k::encode(values, start, selection, fraction, out),
            Self::Sign { scale } => sign::encode(values, scale, out),
            Self::Factors => factors::encode(values, out),
            Self::Int4 => int4::encode(values, out),
        }
    }

    /// Like [`encode`](Self::encode), but also writes each element minus its decoded value to `residual`.
    ///
    /// # Panics
    /// Panics if [`encode`](Self::encode) would, or if `residual` and `values` differ in length.
    pub fn encode_with_residual(&self, start: u64, values: &[f32], residual: &mut [f32], out: &mut Vec<u8>) {
        assert!(start.is_multiple_of(BLOCK), "slices start at multiples of {BLOCK}");
        assert_eq!(values.len(), residual.len(), "the residual must be as long as the input");
        match *self {
            Self::F32 => {
                plain::encode(values, out);
                residual.fill(0.0);
            }
            Self::Bf16 => bf16::encode_with_residual(values, residual, out),
            Self::F16 => f16::encode_with_residual(values, residual, out),
            Self::Int8 { dither } => int8::encode_with_residual(values, start, dither, residual, out),
            Self::TopK { selection, fraction } => {
                top_k::encode_with_residual(values, start, selection, fraction, residual, out);
            }
            Self::Sign { scale } => sign::encode_with_residual(values, scale, residual, out),
            Self::Factors => {
                factors::encode(values, out);
                residual.fill(0.0);
            }
            Self::Int4 => int4::encode_with_residual(values, residual, out),
        }
    }
}

/// Whether `scale` is a number from 0 to `max`, or is [`NON_FINITE_SCALE`].
#[inline(always)]
fn is_valid_scale(scale: f32, max: f32) -> bool {
    // Positive floats sort in the same order as their bit patterns, and every negative float has a larger bit
    // pattern than any positive one.
    (scale.to_bits() <= max.to_bits()) | (scale.to_bits() == NON_FINITE_SCALE.to_bits())
}

/// Reports the first of the encoded scales that is not valid.
fn check_scales(scales: &[[u8; 4]], max: f32) -> Result<(), CodecError> {
    match scales.iter().position(|&scale| !is_valid_scale(f32::from_le_bytes(scale), max)) {
        Some(index) => Err(CodecError::InvalidScale { index, bits: u32::from_le_bytes(scales[index]) }),
        None => Ok(()),
    }
}

/// Returns a bit mask in which bit i is set if element i satisfies `predicate`.
#[inline]
fn mask<T: Copy>(group: &[T; 64], predicate: impl Fn(T) -> bool) -> u64 {
    pack_bits(&group.map(|value| u8::from(predicate(value))))
}
