//! Encodes one sign bit per element, and a single scale for the whole variable.
//!
//! The scale is the mean magnitude of the elements. This is the scaled sign of Karimireddy et al. 2019,
//! "Error Feedback Fixes SignSGD and other Gradient Compression Schemes", which is useful only with error
//! feedback. Both 0 and -0 count as positive.
//!
//! ```text
//! the scale as f32, then ceil(n / 8) bytes: one bit per element, lowest first, 1 if negative, padded with 0
//! ```
//!
//! A variable with a non-finite element gets the scale [`NON_FINITE_SCALE`], and all of its elements decode
//! to NaN.

use multiversion::multiversion;

use super::error::{CodecError, check_length};
use super::{NON_FINITE_SCALE, check_scales};

/// Returns the encoded size of `values` elements, in bytes.
pub fn bytes(values: u64) -> u64 {
    values.div_ceil(8).saturating_add(4)
}

/// Returns the mean magnitude of a variable's elements, accumulated in f64 in a fixed order.
pub fn scale(variable: &[f32]) -> f32 {
    const LANES: usize = 8;
    let mut sums = [0_f64; LANES];
    let (rows, rest) = variable.as_chunks::<LANES>();
    for row in rows {
        for (sum, value) in sums.iter_mut().zip(row) {
            *sum += f64::from(value.abs());
        }
    }
    for (sum, value) in sums.iter_mut().zip(rest) {
        *sum += f64::from(value.abs());
    }
    // `max(1)` avoids dividing by zero for an empty variable.
    let mean = sums.iter().sum::<f64>() / variable.len().max(1) as f64;
    if mean.is_finite() { mean as f32 } else { NON_FINITE_SCALE }
}

/// Appends the encoding of a slice, given the [`scale`] of its variable.
pub fn encode(values: &[f32], scale: f32, out: &mut Vec<u8>) {
    out.reserve(bytes(values.len() as u64) as usize);
    out.extend_from_slice(&scale.to_le_bytes());
    let (groups, rest) = values.as_chunks::<64>();
    for group in groups {
        out.extend_from_slice(&pack_signs(group).to_le_bytes());
    }
    if !rest.is_empty() {
        let mut group = [0.0; 64];
        group[..rest.len()].copy_from_slice(rest);
        out.extend_from_slice(&pack_signs(&group).to_le_bytes()[..rest.len().div_ceil(8)]);
    }
}

fn pack_signs(group: &[f32; 64]) -> u64 {
    super::mask(group, |value| value < 0.0)
}

/// Like [`encode`], but also writes each element's quantization error to `residual`.
///
/// # Panics
/// Panics if `residual` and `values` differ in length.
pub fn encode_with_residual(values: &[f32], scale: f32, residual: &mut [f32], out: &mut Vec<u8>) {
    assert_eq!(values.len(), residual.len(), "the residual must be as long as the input");
    encode(values, scale, out);
    for (residual, &value) in residual.iter_mut().zip(values) {
        *residual = if value < 0.0 { value + scale } else { value - scale };
    }
}

/// Checks that `bytes` is a valid encoding of `values` elements.
///
/// # Errors
/// Fails if the length is wrong, the scale is one that [`encode`] never writes, or the padding in the last
/// byte is not zero.
pub fn check(bytes: &[u8], values: usize) -> Result<(), CodecError> {
    check_length("sign", bytes, values, self::bytes(values as u64))?;
    let (scale, signs) = bytes.split_first_chunk().expect("the length has been checked");
    check_scales(&[*scale], f32::MAX)?;
    let used = values % 8;
    match signs.last() {
        Some(last) if used > 0 && last >> used != 0 => Err(CodecError::NonZeroPadding),
        _ => Ok(()),
    }
}

/// Decodes all elements into `out`.
///
/// # Errors
/// Fails if [`check`] does. In that case, `out` is unchanged.
pub fn decode(bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
    check(bytes, out.len())?;
    let (scale, signs) = bytes.split_first_chunk().expect("the bytes have been checked");
    unpack_signs(u32::from_le_bytes(*scale), signs, out);
    Ok(())
}

#[multiversion(targets("x86_64+avx512f", "x86_64+avx2"))]
fn unpack_signs(scale: u32, signs: &[u8], out: &mut [f32]) {
    #[inline(always)]
    fn unpack_byte(scale: u32, signs: u8, out: &mut [f32]) {
        for (i, value) in out.iter_mut().enumerate() {
            *value = f32::from_bits(scale ^ (u32::from(signs) << (31 - i) & 0x8000_0000));
        }
    }
    let (whole, rest) = out.as_chunks_mut::<8>();
    let last = signs.get(whole.len());
    for (out, &signs) in whole.iter_mut().zip(signs) {
        unpack_byte(scale, signs, out);
    }
    if let (false, Some(&signs)) = (rest.is_empty(), last) {
        unpack_byte(scale, signs, rest);
    }
}

#[cfg(test)]
mod tests {
    use super::super::conformance::sample_values;
    use super::*;

    #[test]
    fn encoding_is_a_scale_and_one_bit_per_element() {
        let variable = [1.0, -2.0, 0.0, -0.0, 3.0, -4.0, 0.0, 0.0, 6.0, -8.0];
        let scale = scale(&variable);
        assert_eq!(scale, 2.4);
        let (mut bytes, mut decoded) = (Vec::new(), [0.0; 10]);
        encode(&variable, scale, &mut bytes);
        assert_eq!(bytes[..4], 2.4_f32.to_le_bytes());
        assert_eq!(bytes[4..], [0b0010_0010, 0b10]);
        decode(&bytes, &mut decoded).unwrap();
        assert_eq!(decoded, [2.4, -2.4, 2.4, 2.4, 2.4, -2.4, 2.4, 2.4, 2.4, -2.4]);
    }

    #[test]
    fn round_trip_preserves_signs() {
        let values = sample_values(1, 1_003);
        let (mut bytes, mut decoded) = (Vec::new(), [0.0; 1_003]);
        encode(&values, 0.5, &mut bytes);
        decode(&bytes, &mut decoded).unwrap();
        for (value, decoded) in values.iter().zip(decoded) {
            assert_eq!(decoded, if *value < 0.0 { -0.5 } else { 0.5 }, "{value}");
        }
    }

    #[test]
    fn the_scale_is_the_mean_magnitude() {
        assert_eq!(scale(&[]), 0.0);
        assert_eq!(scale(&[f32::MAX, -f32::MAX, f32::MAX]), f32::MAX);
        assert_eq!(scale(&[1.0, f32::NAN]).to_bits(), NON_FINITE_SCALE.to_bits());
        assert_eq!(scale(&[f32::NEG_INFINITY; 20]).to_bits(), NON_FINITE_SCALE.to_bits());
        for len in [1, 7, 8, 9, 1_000] {
            let values = sample_values(len as u64, len);
            let mean = values.iter().map(|&value| f64::from(value).abs()).sum::<f64>() / len as f64;
            assert!((f64::from(scale(&values)) - mean).abs() <= mean / f64::from(1 << 23), "{len}");
        }
    }

    #[test]
    fn invalid_scale_or_padding_is_rejected() {
        let (mut bytes, mut out) = (Vec::new(), [0.0; 11]);
        encode(&[1.0; 11], 1.0, &mut bytes);
        for invalid in
            [-0.0, -1.0, f32::INFINITY, f32::NEG_INFINITY, -NON_FINITE_SCALE, f32::from_bits(0x7f80_0001)]
        {
            let mut bytes = bytes.clone();
            bytes[..4].copy_from_slice(&invalid.to_le_bytes());
            assert_eq!(
                decode(&bytes, &mut out),
                Err(CodecError::InvalidScale { index: 0, bits: invalid.to_bits() })
            );
        }
        for bit in 3..8 {
            let mut bytes = bytes.clone();
            bytes[5] |= 1 << bit;
            assert_eq!(decode(&bytes, &mut out), Err(CodecError::NonZeroPadding));
        }
        let error = decode(&bytes, &mut [0.0; 17]).unwrap_err().to_string();
        assert_eq!(error, "expected 7 bytes for 17 elements in sign, found 6");
    }
}
