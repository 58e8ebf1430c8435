//! Encodes values as signed bytes, with a scale for each block of 64.
//!
//! A block's scale is its largest magnitude divided by 127. Each value is divided by the scale and rounded to
//! the nearest whole number, so the error is at most half a scale. Stochastic rounding takes one of the two
//! next whole numbers by chance, so that the mean is the value, and the error is at most a scale (QSGD,
//! Alistarh et al. 2017, with the largest magnitude in place of the norm).
//!
//! ```text
//! ceil(n / 64) scales as f32, then n bytes from -127 to 127
//! ```
//!
//! A block whose magnitudes are all below 127 times the smallest normal f32, about 1.5e-36, has scale 0 and
//! bytes 0. One with a value that is not finite has [`NON_FINITE_SCALE`] for its scale and bytes 0; it is decoded
//! to NaN throughout.

use std::slice::from_mut;

use multiversion::multiversion;

use super::dither::{BLOCK, Dither};
use super::error::CodecError;
use super::{NON_FINITE_SCALE, ROUNDING_BIAS, is_valid_scale};

/// The largest scale: 127 times the next one is infinite.
const SCALE_MAX: f32 = f32::from_bits(0x7c01_0203);

/// Blocks whose scales are computed before any of them is written.
const BLOCKS_PER_GROUP: usize = 8;

type Block = [f32; BLOCK];

/// Bytes of the scales of this many values.
pub(super) fn scale_bytes(values: usize) -> usize {
    4 * values.div_ceil(BLOCK)
}

/// Bytes of this many values.
pub fn encoded_bytes(values: u64) -> u64 {
    values.div_ceil(BLOCK as u64).saturating_mul(4).saturating_add(values)
}

/// Appends the encoding of the slice that begins at value `start` of its variable. Rounding is stochastic
/// with a `dither`, and to nearest without.
///
/// # Panics
/// If `start` is not a multiple of 64.
pub fn encode(values: &[f32], start: u64, dither: Option<Dither>, out: &mut Vec<u8>) {
    write(values, (start, values.len()), 0, dither, None, append_zeroed(values, out));
}

/// As [`encode`], and writes what is lost of each value into `residual`.
///
/// # Panics
/// As [`encode`], and if `residual` is not as long as `values`.
pub fn encode_with_residual(
    values: &[f32],
    start: u64,
    dither: Option<Dither>,
    residual: &mut [f32],
    out: &mut Vec<u8>,
) {
    write(values, (start, values.len()), 0, dither, Some(residual), append_zeroed(values, out));
}

/// Appends room for the bytes of these values.
fn append_zeroed<'a>(values: &[f32], out: &'a mut Vec<u8>) -> &'a mut [u8] {
    let before = out.len();
    out.resize(before + encoded_bytes(values.len() as u64) as usize, 0);
    &mut out[before..]
}

/// Writes the values from number `at` of a slice to their places among its bytes. The slice has `of` values
/// and begins at value `start` of its variable. What is lost of each value goes into `residual`.
///
/// # Panics
/// If `start` or `at` is not a multiple of 64, `residual` is not as long as `values`, or `out` is not as long
/// as the slice's bytes.
pub(super) fn write(
    values: &[f32],
    (start, slice_len): (u64, usize),
    at: usize,
    dither: Option<Dither>,
    residual: Option<&mut [f32]>,
    out: &mut [u8],
) {
    assert!(start.is_multiple_of(BLOCK as u64), "slices start at multiples of {BLOCK}");
    assert!(at.is_multiple_of(BLOCK), "parts of a slice start at multiples of {BLOCK}");
    assert!(residual.as_ref().is_none_or(|r| r.len() == values.len()), "a residual of each value");
    let (scales, codes) = out.split_at_mut(scale_bytes(slice_len));
    let scales = &mut scales.as_chunks_mut().0[at / BLOCK..][..values.len().div_ceil(BLOCK)];
    let (whole, rest) = values.as_chunks();
    let (whole_codes, rest_codes) = codes[at..at + values.len()].as_chunks_mut();
    let (whole_scales, rest_scale) = scales.split_at_mut(whole.len());
    let (whole_residual, rest_residual) = residual.map(<[f32]>::as_chunks_mut).unzip();
    let first = start / BLOCK as u64 + (at / BLOCK) as u64;
    let dither_from = |block| dither.map(|dither| (dither, block));
    quantize_blocks(whole, dither_from(first), whole_scales, whole_codes, whole_residual);
    if !rest.is_empty() {
        let (mut block, mut codes, mut residual) = ([0.0; BLOCK], [0; BLOCK], [0.0; BLOCK]);
        block[..rest.len()].copy_from_slice(rest);
        let dither = dither_from(first + whole.len() as u64);
        quantize_blocks(&[block], dither, rest_scale, from_mut(&mut codes), Some(from_mut(&mut residual)));
        rest_codes.copy_from_slice(&codes[..rest.len()]);
        if let Some(rest_residual) = rest_residual {
            rest_residual.copy_from_slice(&residual[..rest.len()]);
        }
    }
}

/// Writes the scale and the bytes of each block, and what is lost of its values into `residual`. `dither`
/// comes with the number of the first block.
#[multiversion(targets("x86_64+avx512f+avx512bw+avx512dq+avx512vl", "x86_64+avx2"))]
fn quantize_blocks(
    values: &[Block],
    dither: Option<(Dither, u64)>,
    scales: &mut [[u8; 4]],
    codes: &mut [[u8; BLOCK]],
    mut residual: Option<&mut [Block]>,
) {
    assert!(values.len() == scales.len() && values.len() == codes.len(), "a scale and bytes for each block");
    let groups = values
        .chunks(BLOCKS_PER_GROUP)
        .zip(scales.chunks_mut(BLOCKS_PER_GROUP))
        .zip(codes.chunks_mut(BLOCKS_PER_GROUP));
    for (group, ((values, scale_bytes), codes)) in groups.enumerate() {
        // A scale is known long after its block has been read, so the next blocks are read meanwhile. That
        // took 17 us where one block after the other took 27.
        let mut largest = [0; BLOCKS_PER_GROUP];
        for (largest, values) in largest.iter_mut().zip(values) {
            *largest = max_abs_bits(values);
        }
        let (block_scales, inverses) = group_scales(&largest);
        for (i, ((values, scale_bytes), codes)) in values.iter().zip(scale_bytes).zip(codes).enumerate() {
            let (scale, inverse) = (block_scales[i], inverses[i]);
            *scale_bytes = scale.to_le_bytes();
            let number = group * BLOCKS_PER_GROUP + i;
            let dither = dither.map(|(dither, first)| dither.block(first + number as u64));
            let rounded = match (scale.is_finite(), dither) {
                (false, _) => [ROUNDING_BIAS; BLOCK],
                (true, None) => round_nearest(values, inverse),
                (true, Some(dither)) => round_stochastic(values, inverse, &dither),
            };
            for (code, rounded) in codes.iter_mut().zip(&rounded) {
                *code = rounded.to_bits() as u8;
            }
            if let Some(residual) = &mut residual {
                for ((residual, value), rounded) in residual[number].iter_mut().zip(values).zip(&rounded) {
                    *residual = value - (rounded - ROUNDING_BIAS) * scale;
                }
            }
        }
    }
}

/// The bits of the largest magnitude.
#[inline(always)]
fn max_abs_bits(block: &Block) -> u32 {
    // The bits of magnitudes are in the order of the magnitudes. Those of infinity follow, and then those of
    // NaN.
    let mut largest = 0;
    for value in block {
        largest = value.abs().to_bits().max(largest);
    }
    largest
}

/// The scale for a largest magnitude with these bits, and its inverse or a number just below it: no magnitude
/// times that is above 127.
#[inline(always)]
fn scale_and_inverse(largest: u32) -> (f32, f32) {
    let largest = f32::from_bits(largest);
    if !largest.is_finite() {
        return (NON_FINITE_SCALE, 0.0);
    }
    let scale = (largest / 127.0).min(SCALE_MAX);
    if scale < f32::MIN_POSITIVE {
        return (0.0, 0.0);
    }
    let mut inverse = 1.0 / scale;
    // Three roundings can take the product above 127. One correction for the block is cheaper than a minimum
    // for each value.
    while largest * inverse > 127.0 {
        inverse = inverse.next_down();
    }
    (scale, inverse)
}

/// The scales for blocks with these largest magnitudes, and their inverses. They are computed together,
/// unless one of them is unusual.
#[inline(always)]
fn group_scales(largest: &[u32; BLOCKS_PER_GROUP]) -> ([f32; BLOCKS_PER_GROUP], [f32; BLOCKS_PER_GROUP]) {
    let (mut scales, mut inverses) = ([0.0; BLOCKS_PER_GROUP], [0.0; BLOCKS_PER_GROUP]);
    let mut are_usual = true;
    for ((scale, inverse), &largest) in scales.iter_mut().zip(&mut inverses).zip(largest) {
        let largest = f32::from_bits(largest);
        let raw_scale = largest / 127.0;
        let mut raw_inverse = 1.0 / raw_scale;
        for _ in 0..2 {
            raw_inverse = f32::from_bits(raw_inverse.to_bits() - u32::from(largest * raw_inverse > 127.0));
        }
        let is_small = raw_scale < f32::MIN_POSITIVE;
        (*scale, *inverse) = if is_small { (0.0, 0.0) } else { (raw_scale, raw_inverse) };
        are_usual &= is_small | ((raw_scale <= SCALE_MAX) & (largest * raw_inverse <= 127.0));
    }
    if !are_usual {
        for ((scale, inverse), &largest) in scales.iter_mut().zip(&mut inverses).zip(largest) {
            (*scale, *inverse) = self::scale_and_inverse(largest);
        }
    }
    (scales, inverses)
}

/// Rounds values to the nearest whole numbers, each with [`ROUNDING_BIAS`] added.
#[inline(always)]
fn round_nearest(block: &Block, inverse: f32) -> Block {
    let mut rounded = [0.0; BLOCK];
    for (rounded, &value) in rounded.iter_mut().zip(block) {
        *rounded = value * inverse + ROUNDING_BIAS;
    }
    rounded
}

/// Rounds values to whole numbers by chance, each with [`ROUNDING_BIAS`] added. A whole number stays what it is,
/// since the numbers added to it are below 1/2 and the sum is exact. So 127 does not become 128, which is no
/// signed byte.
#[inline(always)]
fn round_stochastic(block: &Block, inverse: f32, dither: &Block) -> Block {
    let mut rounded = [0.0; BLOCK];
    for ((rounded, &value), &dither) in rounded.iter_mut().zip(block).zip(dither) {
        *rounded = value * inverse + dither + ROUNDING_BIAS;
    }
    rounded
}

/// Checks that `bytes` are an encoding of this many values.
///
/// # Errors
/// If there are more or fewer bytes, or if [`encode`] never writes one of the scales or bytes.
pub fn check(bytes: &[u8], values: usize) -> Result<(), CodecError> {
    let (found, expected) = (bytes.len(), self::encoded_bytes(values as u64));
    if found as u64 != expected {
        return Err(CodecError::LengthMismatch { codec: "int8", values, expected, found });
    }
    let (scales, codes) = bytes.split_at(scale_bytes(values));
    let scales = scales.as_chunks().0;
    if !are_valid_scales(scales) {
        let mut invalid = scales.iter().map(|scale| f32::from_le_bytes(*scale)).enumerate();
        let invalid = invalid.find(|(_, scale)| !is_valid_scale(*scale, SCALE_MAX));
        return Err(invalid
            .map(|(index, scale)| CodecError::InvalidScale { index, bits: scale.to_bits() })
            .expect("one is none"));
    }
    if has_invalid_code(codes) {
        let index = codes.iter().position(|&code| code == 0x80).unwrap_or_default();
        return Err(CodecError::InvalidCode { index });
    }
    Ok(())
}

/// Whether all of these can be scales. The loop looks at all of them, since one that may end early is not
/// vectorised.
#[multiversion(targets("x86_64+avx512f", "x86_64+avx2"))]
fn are_valid_scales(scales: &[[u8; 4]]) -> bool {
    scales.iter().fold(true, |all, scale| all & is_valid_scale(f32::from_le_bytes(*scale), SCALE_MAX))
}

/// Whether one of these bytes is never written. The loop looks at all of them, for the same reason.
#[multiversion(targets("x86_64+avx512f+avx512bw", "x86_64+avx2"))]
fn has_invalid_code(codes: &[u8]) -> bool {
    codes.iter().fold(0, |found, &code| found | u8::from(code == 0x80)) != 0
}

/// Decodes all values into `out`.
///
/// # Errors
/// As [`check`]. Then `out` is unchanged.
pub fn decode(bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
    check(bytes, out.len())?;
    decode_part(bytes, out.len(), 0, out);
    Ok(())
}

/// Decodes the values from number `start`, a multiple of 64, into `out`. The bytes are those of `values`
/// values, and have passed [`check`].
pub(super) fn decode_part(bytes: &[u8], values: usize, start: usize, out: &mut [f32]) {
    let (scales, codes) = bytes.split_at(scale_bytes(values));
    dequantize_blocks(&scales.as_chunks().0[start / BLOCK..], &codes[start..], out);
}

#[multiversion(targets("x86_64+avx512f+avx512bw+avx512dq+avx512vl", "x86_64+avx2"))]
fn dequantize_blocks(scales: &[[u8; 4]], codes: &[u8], out: &mut [f32]) {
    #[inline(always)]
    fn one(scale: [u8; 4], codes: &[u8], out: &mut [f32]) {
        let scale = f32::from_le_bytes(scale);
        for (value, &code) in out.iter_mut().zip(codes) {
            *value = f32::from(code as i8) * scale;
        }
    }
    let (whole, rest) = out.as_chunks_mut::<BLOCK>();
    let (whole_codes, rest_codes) = codes.as_chunks::<BLOCK>();
    let count = whole.len();
    for ((out, codes), scale) in whole.iter_mut().zip(whole_codes).zip(scales) {
        one(*scale, codes, out);
    }
    if let (false, Some(scale)) = (rest.is_empty(), scales.get(count)) {
        let rest_codes = whole_codes.get(count).map_or(rest_codes, <[u8; BLOCK]>::as_slice);
        one(*scale, rest_codes, rest);
    }
}

#[cfg(test)]
mod tests;
