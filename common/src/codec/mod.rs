//! Encodes values for the wire, one slice of a variable at a time, and decodes them.
//!
//! | codec | bytes of n values | what is decoded |
//! |---|---|---|
//! | f32 | 4 n | the values |
//! | bf16, f16 | 2 n | the nearest that has so few digits |
//! | int8 | n + 4 ceil(n / 64) | within half a scale, 1/254 of the largest magnitude in the block of 64 |
//! | int8-stochastic | the same | within a scale, in the mean the value |
//! | topk:p | about p n (4 + log2(e / p) / 8) | the p n values of largest magnitude in the variable; 0 for the others |
//! | sign | ceil(n / 8) + 4 | the mean magnitude of the variable, with the value's sign |
//! | factors | at most 4 n + 4 | the values; of a layer's weight the product of what is sent |
//!
//! Slices begin at multiples of 64 values, where blocks do too, and whatever depends on more than a block is
//! chosen for a whole variable beforehand ([`Codec::prepare`]). So what is decoded does not depend on how a
//! variable was cut, bit for bit. Everything is little endian and is computed with `+ - * /` in a fixed
//! order, without fused multiply-add; no loop depends on the width of the machine's vectors.
//!
//! ```text
//! let chosen = codec.prepare(variable, seed, purpose, &mut scratch);
//! for slice in slices {
//!     chosen.encode_with_residual(slice.start, &variable[slice], &mut residual[slice], &mut payload);
//! }
//! ```
//!
//! Values that workers pull have a sparse codec of another kind, which refers to what was sent before
//! ([`patch`]).
//!
//! Error feedback (Karimireddy et al. 2019): p = g + e is encoded in place of g, and e = p - C(p) is kept,
//! which is the `residual` above. Biased codecs need it.
//!
//! A value that is not finite is never hidden: what is decoded of its block (int8) or its variable (sign) is
//! NaN, and the other codecs send it as it is.
//!
//! A new codec is a variant in `kind.rs`, which says whether it is biased and elementwise; a file with
//! `encode`, `encode_with_residual`, `check`, `decode` and `part`; and its arms here and in `payload.rs`.
//! What depends on more than a block is chosen in [`Codec::prepare`]. Once the codec is in [`Codec::all`],
//! `conformance.rs` and the simulator try it.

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
pub use select::{TopKSelection, select};

use crate::kernels::bits::pack_bits;
use crate::placement::BLOCK;
use crate::rng::RngPurpose;

/// Replaces a scale if a value was not finite. It is the one NaN that decoders accept as a scale.
pub const NON_FINITE_SCALE: f32 = f32::from_bits(0x7fc0_0000);

/// 1.5 * 2^23. In a sum with it the last digit stands for 1, so the sum is rounded to a whole number. Its
/// last byte is 0.
const ROUNDING_BIAS: f32 = 12_582_912.0;

/// Memory for [`Codec::prepare`], to be used again.
#[derive(Clone, Debug, Default)]
pub struct CodecScratch {
    magnitudes: Vec<u32>,
}

/// What must be known of a variable to encode slices of it.
#[derive(Clone, Copy, Debug, PartialEq)]
#[expect(missing_docs, reason = "each variant is the codec of that name")]
pub enum PreparedCodec {
    F32,
    Bf16,
    F16,
    Int8 {
        /// The random numbers; `None` for rounding to nearest.
        dither: Option<Dither>,
    },
    TopK {
        /// The values that are kept.
        selection: TopKSelection,
        /// Their share, which determines the code of their indices.
        fraction: TopKFraction,
    },
    Sign {
        /// The mean magnitude.
        scale: f32,
    },
    Factors,
    Int4,
}

impl Codec {
    /// Chooses what must be known of a variable to encode slices of it.
    ///
    /// `seed` and `purpose` are what random numbers are keyed by, if any are needed; the purpose should name
    /// the variable. An elementwise codec ([`Codec::is_elementwise`]) does not look at the values, so that
    /// any part of them will do. Nothing is allocated for a variable that is no larger than those for which
    /// `scratch` was used before.
    pub fn prepare(
        self,
        variable: &[f32],
        seed: u64,
        purpose: RngPurpose<'_>,
        scratch: &mut CodecScratch,
    ) -> PreparedCodec {
        match self {
            Self::F32 => PreparedCodec::F32,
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

    /// Bytes of this many values, if that follows from their number.
    pub fn fixed_bytes(self, len: u64) -> Option<u64> {
        match self {
            Self::F32 => Some(len.saturating_mul(4)),
            Self::Bf16 | Self::F16 => Some(len.saturating_mul(2)),
            Self::Int8 { .. } => Some(int8::encoded_bytes(len)),
            Self::TopK { .. } | Self::Factors => None,
            Self::Sign => Some(sign::bytes(len)),
            Self::Int4 => Some(int4::encoded_bytes(len)),
        }
    }

    /// Most bytes of one slice of this many values.
    pub fn bytes_max(self, len: u64) -> u64 {
        match self {
            Self::Factors => factors::bytes_max(len),
            _ => self.fixed_bytes(len).unwrap_or_else(|| top_k::bytes_max(len)),
        }
    }

    /// Checks that `bytes` are an encoding of this many values, and so can be decoded.
    ///
    /// # Errors
    /// Says what is wrong with them.
    pub fn check(self, bytes: &[u8], len: usize) -> Result<(), CodecError> {
        match self {
            Self::F32 => plain::check(bytes, len),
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
    /// If `bytes` are no encoding of as many values. Then `out` is as it was.
    pub fn decode(self, bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
        match self {
            Self::F32 => plain::decode(bytes, out),
            Self::Bf16 => bf16::decode(bytes, out),
            Self::F16 => f16::decode(bytes, out),
            Self::Int8 { .. } => int8::decode(bytes, out),
            Self::TopK { share: fraction } => top_k::decode(bytes, fraction, out),
            Self::Sign => sign::decode(bytes, out),
            Self::Factors => factors::decode(bytes, out),
            Self::Int4 => int4::decode(bytes, out),
        }
    }

    /// Decodes values from number `start` of a slice of this many values into `out`. The bytes have passed
    /// [`check`](Self::check).
    ///
    /// # Panics
    /// If slices in this codec have no [`pieces`](Self::pieces), `start` is not a multiple of 64, or there
    /// are not as many values.
    pub fn decode_part(self, bytes: &[u8], len: usize, start: usize, out: &mut [f32]) {
        assert!(start.is_multiple_of(BLOCK as usize), "parts of a slice start at multiples of {BLOCK}");
        assert!(start + out.len() <= len, "a part of {len} values");
        match self {
            Self::F32 => plain::decode_part(bytes, start, out),
            Self::Bf16 => bf16::decode_part(bytes, start, out),
            Self::F16 => f16::decode_part(bytes, start, out),
            Self::Int8 { .. } => int8::decode_part(bytes, len, start, out),
            Self::TopK { .. } | Self::Sign | Self::Factors | Self::Int4 => {
                unreachable!("slices in {self} have no pieces")
            }
        }
    }
}

impl PreparedCodec {
    /// Appends the encoding of the slice that begins at value `start` of its variable.
    ///
    /// # Panics
    /// If `start` is not a multiple of 64.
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

    /// As [`encode`](Self::encode), and writes into `residual` each value minus what is decoded of it.
    ///
    /// # Panics
    /// As [`encode`](Self::encode), and if `residual` is not as long as `values`.
    pub fn encode_with_residual(&self, start: u64, values: &[f32], residual: &mut [f32], out: &mut Vec<u8>) {
        assert!(start.is_multiple_of(BLOCK), "slices start at multiples of {BLOCK}");
        assert_eq!(values.len(), residual.len(), "values and their residuals");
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

/// Whether this can be a scale: a number from 0 to `most`, or [`NON_FINITE_SCALE`].
#[inline(always)]
fn is_valid_scale(scale: f32, max: f32) -> bool {
    // The bits of positive numbers are in the order of the numbers, and those of negative ones are above all
    // of them.
    (scale.to_bits() <= max.to_bits()) | (scale.to_bits() == NON_FINITE_SCALE.to_bits())
}

/// A bit for each value, the first lowest: whether `is` says yes.
#[inline]
fn mask<T: Copy>(group: &[T; 64], predicate: impl Fn(T) -> bool) -> u64 {
    pack_bits(&group.map(|value| u8::from(predicate(value))))
}
