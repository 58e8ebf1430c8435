//! Quantizes floats to integers from -7 to 7, packed two per byte, with one scale per block of 64 elements.
//!
//! A block's scale is its largest magnitude divided by 7. Each element is divided by the scale and rounded to
//! the nearest integer, so the error is at most half the scale.
//!
//! ```text
//! ceil(n / 64) scales as f32, then ceil(n / 2) bytes, each with its first element in the low nibble
//! ```
//!
//! A block whose scale would be subnormal gets scale 0. A block with a non-finite element gets
//! [`NON_FINITE_SCALE`], and decodes entirely to NaN.

use multiversion::multiversion;

use super::error::{CodecError, check_length};
use super::{NON_FINITE_SCALE, ROUNDING_BIAS, check_scales};

/// The number of elements that share one quantization scale.
const BLOCK: usize = 64;
/// The largest magnitude of a quantized element.
const CODE_MAX: f32 = 7.0;
/// The largest allowed scale. Multiplying a larger one by 7 may overflow to infinity.
const SCALE_MAX: f32 = f32::from_bits((f32::MAX / CODE_MAX).to_bits() - 1);

/// Returns the size in bytes of the scales for `values` elements.
fn scale_bytes(values: usize) -> usize {
    4 * values.div_ceil(BLOCK)
}

/// Returns the encoded size in bytes of `values` elements.
pub(super) fn encoded_bytes(values: u64) -> u64 {
    values.div_ceil(BLOCK as u64).saturating_mul(4).saturating_add(values.div_ceil(2))
}

/// Appends the encoding of a slice.
pub(super) fn encode(values: &[f32], out: &mut Vec<u8>) {
    encode_with_residual(values, &mut vec![0.0; values.len()], out);
}

/// Encodes like [`encode`], and writes each element's quantization error into `residual`.
///
/// # Panics
/// If `residual` and `values` differ in length.
pub(super) fn encode_with_residual(values: &[f32], residual: &mut [f32], out: &mut Vec<u8>) {
    assert_eq!(values.len(), residual.len(), "the residual must be as long as the input");
    let before = out.len();
    out.resize(before + encoded_bytes(values.len() as u64) as usize, 0);
    let (scales, codes) = out[before..].split_at_mut(scale_bytes(values.len()));
    quantize_blocks(values, residual, scales.as_chunks_mut().0, codes);
}

/// Writes each block's scale, packed nibbles and quantization errors.
#[multiversion(targets("x86_64+avx512f+avx512bw+avx512dq+avx512vl", "x86_64+avx2"))]
fn quantize_blocks(values: &[f32], residual: &mut [f32], scales: &mut [[u8; 4]], codes: &mut [u8]) {
    let blocks = values.chunks(BLOCK).zip(residual.chunks_mut(BLOCK));
    for ((values, residual), (scale_bytes, codes)) in
        blocks.zip(scales.iter_mut().zip(codes.chunks_mut(BLOCK / 2)))
    {
        let scale = block_scale(values);
        *scale_bytes = scale.to_le_bytes();
        let mut rounded = [ROUNDING_BIAS; BLOCK];
        if scale > 0.0 {
            for (rounded, value) in rounded.iter_mut().zip(values) {
                *rounded = (value / scale).clamp(-CODE_MAX, CODE_MAX) + ROUNDING_BIAS;
            }
        }
        for ((residual, value), rounded) in residual.iter_mut().zip(values).zip(&rounded) {
            *residual = value - (rounded - ROUNDING_BIAS) * scale;
        }
        for (code, [low, high]) in codes.iter_mut().zip(rounded.as_chunks().0) {
            *code = (low.to_bits() as u8 & 0xf) | (high.to_bits() as u8) << 4;
        }
    }
}

fn block_scale(values: &[f32]) -> f32 {
    let largest = values.iter().fold(0, |most, value| value.abs().to_bits().max(most));
    let scale = (f32::from_bits(largest) / CODE_MAX).min(SCALE_MAX);
    match f32::from_bits(largest).is_finite() {
        false => NON_FINITE_SCALE,
        true if scale < f32::MIN_POSITIVE => 0.0,
        true => scale,
    }
}

/// Checks that `bytes` is a valid encoding of `values` elements.
///
/// # Errors
/// If `bytes` has the wrong length, or contains a scale or code that [`encode`] never produces.
pub(super) fn check(bytes: &[u8], values: usize) -> Result<(), CodecError> {
    check_length("int4", bytes, values, encoded_bytes(values as u64))?;
    let (scales, codes) = bytes.split_at(scale_bytes(values));
    check_scales(scales.as_chunks().0, SCALE_MAX)?;
    let is_invalid = |code: u8| code & 0xf == 8 || code >> 4 == 8;
    let has_nonzero_padding = !values.is_multiple_of(2) && codes.last().is_some_and(|code| code >> 4 != 0);
    match codes.iter().position(|&code| is_invalid(code)) {
        _ if has_nonzero_padding => Err(CodecError::NonZeroPadding),
        Some(byte) => Err(CodecError::InvalidCode { index: 2 * byte + usize::from(codes[byte] & 0xf != 8) }),
        None => Ok(()),
    }
}

/// Decodes all elements into `out`.
///
/// # Errors
/// If [`check`] fails, in which case `out` is unchanged.
pub(super) fn decode(bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
    check(bytes, out.len())?;
    let (scales, codes) = bytes.split_at(scale_bytes(out.len()));
    for ((out, scale), codes) in out.chunks_mut(BLOCK).zip(scales.as_chunks().0).zip(codes.chunks(BLOCK / 2))
    {
        let scale = f32::from_le_bytes(*scale);
        for (pair, &code) in out.chunks_mut(2).zip(codes) {
            // Sign-extend each nibble by placing it in the high bits and shifting it back down.
            for (value, half) in pair.iter_mut().zip([code << 4, code]) {
                *value = f32::from(half as i8 >> 4) * scale;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::conformance::sample_values;
    use super::*;

    #[test]
    fn scales_precede_packed_nibbles() {
        let mut values = [0.0; 67];
        values[..4].copy_from_slice(&[7.0, -2.5, 1.4, -7.0]);
        values[64..].copy_from_slice(&[-14.0, 3.0, 4.0]);
        let mut bytes = Vec::new();
        encode(&values, &mut bytes);
        assert_eq!(bytes.len() as u64, self::encoded_bytes(67));
        assert_eq!(bytes[..8], [1.0_f32.to_le_bytes(), 2.0_f32.to_le_bytes()].concat());
        // Ties round to even: -2.5 becomes -2, and 1.5 becomes 2.
        assert_eq!((&bytes[8..10], &bytes[40..]), (&[0xe7, 0x91][..], &[0x29, 0x02][..]));
    }

    #[test]
    fn an_error_is_at_most_half_a_scale() {
        let values = sample_values(3, 1_000);
        let (mut bytes, mut decoded) = (Vec::new(), vec![0.0; values.len()]);
        encode(&values, &mut bytes);
        decode(&bytes, &mut decoded).unwrap();
        for (values, decoded) in values.chunks(BLOCK).zip(decoded.chunks(BLOCK)) {
            let half = f64::from(block_scale(values)) / 2.0;
            if half.is_finite() {
                let errors = values.iter().zip(decoded).map(|(a, b)| (f64::from(*a) - f64::from(*b)).abs());
                assert!(
                    errors.fold(0.0, f64::max)
                        <= half.max(f64::from(CODE_MAX * f32::MIN_POSITIVE)) * 1.000_001
                );
            }
        }
    }

    #[test]
    fn invalid_encodings_are_rejected() {
        let mut bytes = Vec::new();
        encode(&[1.0, 2.0, 3.0], &mut bytes);
        check(&bytes, 3).unwrap();
        for (place, byte) in [(4, 0x08), (4, 0x80), (5, 0x17), (3, 0xff)] {
            let mut other = bytes.clone();
            other[place] = byte;
            assert!(check(&other, 3).is_err(), "{byte:x} at {place}");
        }
        assert!(check(&bytes, 5).is_err());
        bytes[4] = 0x80;
        assert_eq!(check(&bytes, 3), Err(CodecError::InvalidCode { index: 1 }));
        bytes[4..].copy_from_slice(&[0, 0x17]);
        assert_eq!(check(&bytes, 3), Err(CodecError::NonZeroPadding));
    }
}
