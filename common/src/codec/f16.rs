//! Encodes floats as IEEE 754 binary16, rounded to nearest even.
//!
//! The `half` crate uses hardware conversion where it is available (F16C on x86-64), which runs at memory
//! speed. It converted 20 GB/s of cached f32 data on one EPYC core, where an SSE2 integer loop reached 7 GB/s
//! for encoding and 9 GB/s for decoding.

use half::slice::HalfFloatSliceExt;

use super::error::{CodecError, check_length};
use super::words;

/// The encoded size of one element, in bytes.
pub const BYTES: usize = 2;

/// The number of elements converted at a time, which is small enough for the intermediate buffer to stay in
/// the L1 cache.
const CHUNK_ELEMENTS: usize = 256;

/// Appends the encoding of `values` to `out`, using two bytes per element.
pub fn encode(values: &[f32], out: &mut Vec<u8>) {
    write(values, words::append_zeroed(values, out));
}

/// Encodes each element into the corresponding entry of `words`.
pub(super) fn write(values: &[f32], words: &mut [[u8; BYTES]]) {
    encode_chunks(values, words, |_, _| ());
}

/// Encodes like [`encode`], and writes each element's rounding error into `residual`.
///
/// # Panics
/// If `residual` and `values` differ in length.
pub fn encode_with_residual(values: &[f32], residual: &mut [f32], out: &mut Vec<u8>) {
    assert_eq!(values.len(), residual.len(), "the residual must be as long as the input");
    encode_chunks(values, words::append_zeroed(values, out), |at, words| {
        let range = at..at + words.len();
        let residual = &mut residual[range.clone()];
        words.convert_to_f32_slice(residual);
        for (residual, &value) in residual.iter_mut().zip(&values[range]) {
            *residual = value - *residual;
        }
    });
}

/// Encodes `values` in chunks, and calls `on_chunk` with each chunk's start index and converted elements.
fn encode_chunks(values: &[f32], out: &mut [[u8; BYTES]], mut on_chunk: impl FnMut(usize, &[half::f16])) {
    let mut words = [half::f16::ZERO; CHUNK_ELEMENTS];
    for (i, (values, out)) in values.chunks(CHUNK_ELEMENTS).zip(out.chunks_mut(CHUNK_ELEMENTS)).enumerate() {
        let words = &mut words[..values.len()];
        words.convert_from_f32_slice(values);
        out.iter_mut().zip(&*words).for_each(|(bytes, word)| *bytes = word.to_le_bytes());
        on_chunk(i * CHUNK_ELEMENTS, words);
    }
}

/// Checks that `bytes` is a valid encoding of `values` elements.
///
/// # Errors
/// If `bytes` has the wrong length.
pub fn check(bytes: &[u8], values: usize) -> Result<(), CodecError> {
    check_length("f16", bytes, values, values as u64 * BYTES as u64)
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
    let mut words = [half::f16::ZERO; CHUNK_ELEMENTS];
    let bytes = bytes[start * BYTES..].as_chunks().0;
    for (out, bytes) in out.chunks_mut(CHUNK_ELEMENTS).zip(bytes.chunks(CHUNK_ELEMENTS)) {
        let words = &mut words[..out.len()];
        words.iter_mut().zip(bytes).for_each(|(word, bytes)| *word = half::f16::from_le_bytes(*bytes));
        words.convert_to_f32_slice(out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rounds to the nearest binary16, with ties to even. Magnitudes of 65,520 or more become infinite, and
    /// NaN stays NaN.
    fn narrow(value: f32) -> u16 {
        half::f16::from_f32(value).to_bits()
    }

    /// Converts a binary16 to f32 exactly.
    fn widen(word: u16) -> f32 {
        half::f16::from_bits(word).to_f32()
    }

    /// Computes the value of a binary16 directly from its definition in IEEE 754.
    fn oracle(word: u16) -> f64 {
        let (exponent, digits) = (i32::from(word >> 10 & 0x1f), f64::from(word & 0x3ff));
        let magnitude = match exponent {
            0 => digits * 2_f64.powi(-24),
            0x1f if digits == 0.0 => f64::INFINITY,
            0x1f => f64::NAN,
            _ => (1.0 + digits / 1024.0) * 2_f64.powi(exponent - 15),
        };
        if word >> 15 == 1 { -magnitude } else { magnitude }
    }

    #[test]
    fn every_bit_pattern_matches_ieee_754_and_round_trips() {
        for word in 0..=u16::MAX {
            let (found, expected) = (widen(word), oracle(word));
            if expected.is_nan() {
                assert!(found.is_nan() && widen(narrow(found)).is_nan(), "{word:#06x}");
            } else {
                assert_eq!(f64::from(found).to_bits(), expected.to_bits(), "{word:#06x}");
                assert_eq!(narrow(found), word, "{word:#06x}");
            }
        }
    }

    #[test]
    fn rounds_to_nearest_with_ties_to_even() {
        for word in 0..0x7c00_u16 {
            // For rounding, the successor of the largest finite value is 2^16.
            let next = if word == 0x7bff { 65_536.0 } else { oracle(word + 1) };
            let middle = ((oracle(word) + next) / 2.0) as f32;
            assert_eq!(f64::from(middle), (oracle(word) + next) / 2.0, "the middle is exact");
            let even = word + (word & 1);
            assert_eq!(narrow(middle), even, "{word:#06x}");
            assert_eq!(narrow(-middle), even | 0x8000, "-{word:#06x}");
            assert_eq!(
                narrow(f32::from_bits(middle.to_bits() - 1)),
                word,
                "below the middle after {word:#06x}"
            );
            assert_eq!(
                narrow(f32::from_bits(middle.to_bits() + 1)),
                word + 1,
                "above the middle after {word:#06x}"
            );
        }
    }

    #[test]
    fn slices_are_converted_as_single_values_are() {
        // Cover the whole range, including values that need rounding, in slices whose length is not a
        // multiple of the SIMD width.
        let values: Vec<f32> = (0..=u32::from(u16::MAX)).map(|i| f32::from_bits(i << 16 | i)).collect();
        for values in values.chunks(4_099) {
            let (mut bytes, mut decoded) = (Vec::new(), vec![1.0; values.len()]);
            encode(values, &mut bytes);
            decode(&bytes, &mut decoded).unwrap();
            for ((value, word), decoded) in values.iter().zip(bytes.chunks(2)).zip(decoded) {
                let word = u16::from_le_bytes([word[0], word[1]]);
                assert_eq!(word, narrow(*value), "{value:e}");
                assert_eq!(decoded.to_bits(), widen(word).to_bits(), "{word:#06x}");
            }
        }
    }

    #[test]
    fn non_finite_values_are_preserved_and_overflow_is_infinite() {
        for value in [65_520.0, 65_536.0, 1e6, f32::MAX, f32::INFINITY] {
            assert_eq!((narrow(value), narrow(-value)), (0x7c00, 0xfc00), "{value}");
        }
        assert_eq!(narrow(65_519.996), 0x7bff);
        for bits in [0x7f80_0001, 0x7fff_ffff, 0xff80_0001, 0xffff_ffff, 0x7fc0_0000] {
            assert!(widen(narrow(f32::from_bits(bits))).is_nan(), "{bits:#010x}");
        }
    }

    #[test]
    fn underflow_gives_signed_zero() {
        for bits in [0, 1, 0x0080_0000, 0x3300_0000] {
            let value = f32::from_bits(bits); // up to 2^-25, the middle between 0 and the smallest
            assert_eq!((narrow(value), narrow(-value)), (0, 0x8000), "{value:e}");
        }
        assert_eq!(narrow(f32::from_bits(0x3300_0001)), 1);
    }
}
