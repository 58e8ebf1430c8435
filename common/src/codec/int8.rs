//! Quantizes floats to signed bytes, with one scale per block of 64 elements.
//!
//! A block's scale is its largest magnitude divided by 127. Each element is divided by the scale and rounded
//! to the nearest integer, so the error is at most half the scale. Stochastic rounding instead picks one of
//! the two adjacent integers at random, so that the result is unbiased and the error is at most the scale
//! (QSGD, Alistarh et al. 2017, with the largest magnitude in place of the norm).
//!
//! ```text
//! ceil(n / 64) scales as f32, then n bytes from -127 to 127
//! ```
//!
//! If all magnitudes in a block are below 127 times the smallest normal f32 (about 1.5e-36), its scale and
//! codes are 0. A block with a non-finite element gets [`NON_FINITE_SCALE`] and codes of 0, and decodes
//! entirely to NaN.

use std::slice::from_mut;

use multiversion::multiversion;

use super::dither::{BLOCK, Dither};
use super::error::{CodecError, check_length};
use super::{NON_FINITE_SCALE, ROUNDING_BIAS, check_scales, is_valid_scale};

/// The largest allowed scale. Multiplying the next larger f32 by 127 overflows to infinity.
const SCALE_MAX: f32 = f32::from_bits(0x7c01_0203);

/// The number of blocks whose scales are computed together, before any of those blocks is quantized.
const BLOCKS_PER_GROUP: usize = 8;

/// The elements that share one quantization scale.
type Block = [f32; BLOCK];

/// Returns the size in bytes of the scales for `values` elements.
pub(super) fn scale_bytes(values: usize) -> usize {
    4 * values.div_ceil(BLOCK)
}

/// Returns the encoded size in bytes of `values` elements.
pub fn encoded_bytes(values: u64) -> u64 {
    values.div_ceil(BLOCK as u64).saturating_mul(4).saturating_add(values)
}

/// Appends the encoding of the slice that begins at element `start` of its variable. Rounding is stochastic
/// if `dither` is given, and to nearest otherwise.
///
/// # Panics
/// If `start` is not a multiple of 64.
pub fn encode(values: &[f32], start: u64, dither: Option<Dither>, out: &mut Vec<u8>) {
    write(values, (start, values.len()), 0, dither, None, append_zeroed(values, out));
}

/// Encodes like [`encode`], and writes each element's quantization error into `residual`.
///
/// # Panics
/// In the same cases as [`encode`], and if `residual` and `values` differ in length.
pub fn encode_with_residual(
    values: &[f32],
    start: u64,
    dither: Option<Dither>,
    residual: &mut [f32],
    out: &mut Vec<u8>,
) {
    write(values, (start, values.len()), 0, dither, Some(residual), append_zeroed(values, out));
}

/// Extends `out` with zeroed space for the encoding of `values`, and returns that space.
fn append_zeroed<'a>(values: &[f32], out: &'a mut Vec<u8>) -> &'a mut [u8] {
    let before = out.len();
    out.resize(before + encoded_bytes(values.len() as u64) as usize, 0);
    &mut out[before..]
}

/// Encodes part of a slice into `out`, which holds the encoding of the whole slice.
///
/// `values` begins at element `at` of the slice. The slice has `slice_len` elements, and begins at element
/// `start` of its variable. Each element's quantization error is written into `residual`, if it is given.
///
/// # Panics
/// If `start` or `at` is not a multiple of 64, `residual` and `values` differ in length, or `out` is too
/// short for the slice's encoding.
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
    assert!(
        residual.as_ref().is_none_or(|r| r.len() == values.len()),
        "the residual must be as long as the input"
    );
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

/// Writes each block's scale and codes, and optionally its quantization errors. `dither` is paired with the
/// index of the first block.
#[multiversion(targets("x86_64+avx512f+avx512bw+avx512dq+avx512vl", "x86_64+avx2"))]
fn quantize_blocks(
    values: &[Block],
    dither: Option<(Dither, u64)>,
    scales: &mut [[u8; 4]],
    codes: &mut [[u8; BLOCK]],
    mut residual: Option<&mut [Block]>,
) {
    assert!(
        values.len() == scales.len() && values.len() == codes.len(),
        "each block needs a scale and codes"
    );
    let groups = values
        .chunks(BLOCKS_PER_GROUP)
        .zip(scales.chunks_mut(BLOCKS_PER_GROUP))
        .zip(codes.chunks_mut(BLOCKS_PER_GROUP));
    for (group, ((values, scale_bytes), codes)) in groups.enumerate() {
        // Computing a scale has a long latency, so read the following blocks in the meantime. This took 17
        // us, compared with 27 us for one block at a time.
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

/// Returns the bit pattern of the block's largest magnitude.
#[inline(always)]
fn max_abs_bits(block: &Block) -> u32 {
    // Non-negative floats have the same order as their bit patterns, with infinity above all finite values
    // and NaN above infinity.
    let mut largest = 0;
    for value in block {
        largest = value.abs().to_bits().max(largest);
    }
    largest
}

/// Returns a block's scale and its inverse, given the bit pattern of the largest magnitude. The inverse is
/// lowered slightly if necessary, so that no scaled magnitude exceeds 127.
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
    // Three rounding errors can push the product above 127. Correcting the inverse once per block is cheaper
    // than clamping every element.
    while largest * inverse > 127.0 {
        inverse = inverse.next_down();
    }
    (scale, inverse)
}

/// Returns the scales and their inverses for a group of blocks, given their largest magnitudes. They are
/// computed together, with a fallback to `scale_and_inverse` if any block is an edge case.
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

/// Scales a block and rounds it to the nearest integers. The results include [`ROUNDING_BIAS`].
#[inline(always)]
fn round_nearest(block: &Block, inverse: f32) -> Block {
    let mut rounded = [0.0; BLOCK];
    for (rounded, &value) in rounded.iter_mut().zip(block) {
        *rounded = value * inverse + ROUNDING_BIAS;
    }
    rounded
}

/// Scales a block and rounds it stochastically to integers. The results include [`ROUNDING_BIAS`].
///
/// Integers are unchanged, because the dither's magnitude is below 1/2 and the sum is exact. In particular,
/// 127 never becomes 128, which would overflow a signed byte.
#[inline(always)]
fn round_stochastic(block: &Block, inverse: f32, dither: &Block) -> Block {
    let mut rounded = [0.0; BLOCK];
    for ((rounded, &value), &dither) in rounded.iter_mut().zip(block).zip(dither) {
        *rounded = value * inverse + dither + ROUNDING_BIAS;
    }
    rounded
}

/// Checks that `bytes` is a valid encoding of `values` elements.
///
/// # Errors
/// If `bytes` has the wrong length, or contains a scale or code that [`encode`] never produces.
pub fn check(bytes: &[u8], values: usize) -> Result<(), CodecError> {
    check_length("int8", bytes, values, encoded_bytes(values as u64))?;
    let (scales, codes) = bytes.split_at(scale_bytes(values));
    let scales = scales.as_chunks().0;
    if !are_valid_scales(scales) {
        check_scales(scales, SCALE_MAX)?;
    }
    if has_invalid_code(codes) {
        let index = codes.iter().position(|&code| code == 0x80).unwrap_or_default();
        return Err(CodecError::InvalidCode { index });
    }
    Ok(())
}

/// Whether all scales are valid. The loop does not exit early, because that would prevent vectorization.
#[multiversion(targets("x86_64+avx512f", "x86_64+avx2"))]
fn are_valid_scales(scales: &[[u8; 4]]) -> bool {
    scales.iter().fold(true, |all, scale| all & is_valid_scale(f32::from_le_bytes(*scale), SCALE_MAX))
}

/// Whether any code is -128, which the encoder never produces. The loop does not exit early, because that
/// would prevent vectorization.
#[multiversion(targets("x86_64+avx512f+avx512bw", "x86_64+avx2"))]
fn has_invalid_code(codes: &[u8]) -> bool {
    codes.iter().fold(0, |found, &code| found | u8::from(code == 0x80)) != 0
}

/// Decodes all elements into `out`.
///
/// # Errors
/// If [`check`] fails, in which case `out` is unchanged.
pub fn decode(bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
    check(bytes, out.len())?;
    decode_part(bytes, out.len(), 0, out);
    Ok(())
}

/// Decodes elements into `out`, starting at index `start`, which must be a multiple of 64. `bytes` must
/// encode `values` elements, and must have passed [`check`].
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
