//! Encodes floats as bfloat16, the upper 16 bits of an f32, rounded to nearest even.

use multiversion::multiversion;

use super::error::{CodecError, check_length};
use super::words;

/// The encoded size of one element, in bytes.
pub const BYTES: usize = 2;

/// Rounds to the nearest bfloat16, with ties to even. Overflow produces infinity, and NaN stays NaN.
#[inline(always)]
pub fn narrow(value: f32) -> u16 {
    let bits = value.to_bits();
    let rounded = bits.wrapping_add(0x7fff + (bits >> 16 & 1)) >> 16;
    // Rounding could turn a NaN into infinity or carry into the sign bit, so truncate a NaN and set its quiet
    // bit instead.
    let quiet = bits >> 16 | 0x40;
    (if bits & 0x7fff_ffff > 0x7f80_0000 { quiet } else { rounded }) as u16
}

/// Converts a bfloat16 to f32 exactly.
#[inline(always)]
pub fn widen(word: u16) -> f32 {
    f32::from_bits(u32::from(word) << 16)
}

/// Appends the encoding of `values` to `out`, using two bytes per element.
pub fn encode(values: &[f32], out: &mut Vec<u8>) {
    narrow_all(values, words::append_zeroed(values, out));
}

/// Encodes like [`encode`], and writes each element's rounding error into `residual`.
///
/// # Panics
/// If `residual` and `values` differ in length.
pub fn encode_with_residual(values: &[f32], residual: &mut [f32], out: &mut Vec<u8>) {
    assert_eq!(values.len(), residual.len(), "the residual must be as long as the input");
    let words = words::append_zeroed(values, out);
    narrow_all(values, words);
    compute_residual(values, words, residual);
}

/// Encodes each element into the corresponding entry of `words`.
#[multiversion(targets("x86_64+avx512f+avx512bw+avx512vl", "x86_64+avx2"))]
pub(super) fn narrow_all(values: &[f32], words: &mut [[u8; BYTES]]) {
    for (word, &value) in words.iter_mut().zip(values) {
        *word = narrow(value).to_le_bytes();
    }
}

#[multiversion(targets("x86_64+avx2"))]
fn widen_all(words: &[[u8; BYTES]], out: &mut [f32]) {
    for (value, &word) in out.iter_mut().zip(words) {
        *value = widen(u16::from_le_bytes(word));
    }
}

#[multiversion(targets("x86_64+avx2"))]
fn compute_residual(values: &[f32], words: &[[u8; BYTES]], residual: &mut [f32]) {
    for ((residual, &value), &word) in residual.iter_mut().zip(values).zip(words) {
        *residual = value - widen(u16::from_le_bytes(word));
    }
}

/// Checks that `bytes` is a valid encoding of `values` elements.
///
/// # Errors
/// If `bytes` has the wrong length.
pub fn check(bytes: &[u8], values: usize) -> Result<(), CodecError> {
    check_length("bf16", bytes, values, values as u64 * BYTES as u64)
}

/// Decodes all elements into `out`.
///
/// # Errors
/// If [`check`] fails, in which case `out` is unchanged.
pub fn decode(bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
    check(bytes, out.len())?;
    decode_part(bytes, 0, out);
    Ok(())
}

/// Decodes elements into `out`, starting at index `start`. `bytes` must have passed [`check`].
pub(super) fn decode_part(bytes: &[u8], start: usize, out: &mut [f32]) {
    widen_all(words::starting_at(bytes, start), out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Rng, RngPurpose};

    #[test]
    fn every_bit_pattern_round_trips() {
        for word in 0..=u16::MAX {
            let value = widen(word);
            let expected = if value.is_nan() { word | 0x40 } else { word };
            assert_eq!(narrow(value), expected, "{word:#06x}");
        }
    }

    #[test]
    fn ties_round_to_even() {
        // The midpoint between two neighbors rounds to the even one, and any other value rounds to the nearer
        // one.
        for word in 0..0x7f80_u16 {
            let middle = f32::from_bits(u32::from(word) << 16 | 0x8000);
            let even = word + (word & 1);
            assert_eq!(narrow(middle), even, "{word:#06x}");
            assert_eq!(narrow(-middle), even | 0x8000, "-{word:#06x}");
            assert_eq!(narrow(f32::from_bits(middle.to_bits() - 1)), word);
            assert_eq!(narrow(f32::from_bits(middle.to_bits() + 1)), word + 1);
        }
    }

    #[test]
    fn non_finite_values_stay_non_finite() {
        assert_eq!(narrow(f32::INFINITY), 0x7f80);
        assert_eq!(narrow(f32::NEG_INFINITY), 0xff80);
        assert_eq!(narrow(f32::MAX), 0x7f80);
        for bits in [0x7f80_0001, 0x7fff_ffff, 0xff80_0001, 0xffff_ffff, 0x7fc0_0000] {
            assert!(widen(narrow(f32::from_bits(bits))).is_nan(), "{bits:#010x}");
        }
    }

    #[test]
    fn the_error_is_at_most_2_to_the_minus_8_of_a_normal_value() {
        let mut rng = Rng::new(1, RngPurpose::Delivery);
        let mut largest = 0_f64;
        for _ in 0..200_000 {
            let value = f32::from_bits(rng.bits() as u32);
            if value.is_normal() && value.abs() < 3.3e38 {
                let error = f64::from(widen(narrow(value)) - value) / f64::from(value);
                largest = largest.max(error.abs());
            }
        }
        // The significand has eight bits including the leading 1, so half a unit in the last place is a
        // relative error of at most 2^-8.
        assert!((0.9..=1.0).contains(&(largest * 256.0)), "{largest}");
    }
}
