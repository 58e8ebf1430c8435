//! Encodes patches that hold the few parameters in each block that differ most from the reference.
//!
//! A patch holds the new parameters instead of their differences. The selected parameters are therefore
//! exact, no difference is rounded, and applying a patch twice is harmless.
//!
//! ```text
//! for each block, with k selected parameters:
//!   k < 8    their indices within the block, one byte each, in ascending order
//!   k >= 8   an 8-byte little-endian mask, in which bit i is set if parameter i is selected
//!            then the k parameters as f32
//! ```

use multiversion::multiversion;

use crate::codec::error::CodecError;
use crate::codec::kind::TopKFraction;
use crate::codec::mask;

/// The number of consecutive parameters from which each top-k selection is made.
const BLOCK: usize = crate::placement::BLOCK as usize;
/// The size of a block's index mask. With at least this many selected elements, the mask is no larger than a
/// list of indices.
const MASK_BYTES: usize = 8;
/// The maximum number of elements to select by repeated scans, which for small counts is faster than
/// partitioning the block.
const LINEAR_SCAN_MAX: usize = 4;

/// The top-k patch format, which sends a fixed fraction of each block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SparsePatch {
    /// The fraction of each block's parameters that a patch contains.
    pub(super) fraction: TopKFraction,
}

impl SparsePatch {
    pub(super) fn bytes(self, values: u64) -> u64 {
        let (blocks, rest) = (values / BLOCK as u64, (values % BLOCK as u64) as usize);
        let block = block_bytes(self.selected_count(BLOCK)) as u64;
        blocks.saturating_mul(block).saturating_add(block_bytes(self.selected_count(rest)) as u64)
    }

    pub(super) fn write(self, values: &[f32], reference: &mut [f32], out: &mut Vec<u8>) {
        let first = out.len();
        out.resize(first + self.bytes(values.len() as u64) as usize, 0);
        let ((values, rest), (reference, rest_of_reference)) =
            (values.as_chunks::<BLOCK>(), reference.as_chunks_mut::<BLOCK>());
        let selected_per_block = self.selected_count(BLOCK);
        let (whole, last) = out[first..].split_at_mut(values.len() * block_bytes(selected_per_block));
        write_blocks(values, reference, selected_per_block, whole);
        if !rest.is_empty() {
            write_partial_block(rest, rest_of_reference, self.selected_count(rest.len()), last);
        }
    }

    pub(super) fn check(self, bytes: &[u8], values: usize) -> Result<(), CodecError> {
        self.blocks(bytes, values).try_for_each(|(start, bytes)| {
            let block_len = (values - start).min(BLOCK);
            read_index_mask(bytes, self.selected_count(block_len), start, block_len).map(|_| ())
        })
    }

    pub(super) fn apply(self, bytes: &[u8], slice: &mut [f32]) -> Result<(), CodecError> {
        for (start, bytes) in self.blocks(bytes, slice.len()) {
            let end = slice.len().min(start + BLOCK);
            let block = &mut slice[start..end];
            let selected_count = self.selected_count(block.len());
            let mut index_mask = read_index_mask(bytes, selected_count, start, block.len())?;
            for value in bytes[index_bytes(selected_count)..].as_chunks().0 {
                block[index_mask.trailing_zeros() as usize] = f32::from_le_bytes(*value);
                index_mask &= index_mask - 1;
            }
        }
        Ok(())
    }

    /// Returns the number of elements to select in a block of length `block`.
    fn selected_count(self, block: usize) -> usize {
        self.fraction.selected_count(block as u64) as usize
    }

    /// Iterates over the blocks of a patch, yielding the index of each block's first element and its encoded
    /// bytes.
    fn blocks(self, bytes: &[u8], values: usize) -> impl Iterator<Item = (usize, &[u8])> {
        let bytes_per_block = block_bytes(self.selected_count(BLOCK));
        (0..values).step_by(BLOCK).zip(bytes.chunks(bytes_per_block))
    }
}

fn index_bytes(selected_count: usize) -> usize {
    selected_count.min(MASK_BYTES)
}

pub(super) fn block_bytes(selected_count: usize) -> usize {
    index_bytes(selected_count) + size_of::<f32>() * selected_count
}

/// Reads and validates the selected indices of the block of `block_len` elements at `start`, and returns
/// them as a bit mask.
fn read_index_mask(
    bytes: &[u8],
    selected_count: usize,
    start: usize,
    block_len: usize,
) -> Result<u64, CodecError> {
    let out_of_range = || CodecError::IndexOutOfRange { number: start as u64, values: start + block_len };
    let mut index_mask = 0_u64;
    if selected_count < MASK_BYTES {
        for &index in &bytes[..selected_count] {
            if usize::from(index) >= block_len {
                return Err(out_of_range());
            }
            if index_mask >> index != 0 {
                return Err(CodecError::UnsortedIndices { start });
            }
            index_mask |= 1 << index;
        }
        return Ok(index_mask);
    }
    index_mask = bytes.first_chunk().map_or(0, |mask| u64::from_le_bytes(*mask));
    if index_mask.count_ones() as usize != selected_count {
        return Err(CodecError::InvalidCount { found: index_mask.count_ones().into(), values: block_len });
    }
    match BLOCK - index_mask.leading_zeros() as usize > block_len {
        true => Err(out_of_range()),
        false => Ok(index_mask),
    }
}

#[multiversion(targets("x86_64+avx2"))]
fn write_blocks(
    values: &[[f32; BLOCK]],
    reference: &mut [[f32; BLOCK]],
    selected_count: usize,
    out: &mut [u8],
) {
    let out = out.chunks_exact_mut(block_bytes(selected_count));
    for ((values, reference), out) in values.iter().zip(reference).zip(out) {
        let index_mask = select_largest(&distances(values, reference), selected_count);
        write_block(values, reference, index_mask, out);
    }
}

/// Writes a variable's final, partial block. The missing elements get a distance of -1, so they are never
/// selected.
fn write_partial_block(values: &[f32], reference: &mut [f32], selected_count: usize, out: &mut [u8]) {
    let mut distances = [-1; BLOCK];
    for ((distance, value), reference) in distances.iter_mut().zip(values).zip(&*reference) {
        *distance = magnitude(value - reference);
    }
    write_block(values, reference, select_largest(&distances, selected_count), out);
}

/// Returns each parameter's distance from the reference, as an integer that sorts by magnitude, with NaN as
/// the largest.
#[inline(always)]
fn distances(values: &[f32; BLOCK], reference: &[f32; BLOCK]) -> [i32; BLOCK] {
    let mut distances = [0; BLOCK];
    for i in 0..BLOCK {
        distances[i] = magnitude(values[i] - reference[i]);
    }
    distances
}

#[inline(always)]
fn magnitude(value: f32) -> i32 {
    value.abs().to_bits() as i32
}

/// Returns a bit mask of the `selected_count` largest distances. Ties go to the lowest index.
#[inline(always)]
fn select_largest(distances: &[i32; BLOCK], selected_count: usize) -> u64 {
    if selected_count <= LINEAR_SCAN_MAX {
        return select_largest_by_scan(distances, selected_count);
    }
    let mut ordered = *distances;
    let (_, &mut threshold, _) = ordered.select_nth_unstable(BLOCK - selected_count);
    let mut index_mask = mask(distances, |distance| distance > threshold);
    let mut equal = mask(distances, |distance| distance == threshold);
    for _ in index_mask.count_ones() as usize..selected_count {
        index_mask |= equal.isolate_lowest_one();
        equal &= equal - 1;
    }
    index_mask
}

/// Like `select_largest`, but scans the block once for each selected element.
#[inline(always)]
fn select_largest_by_scan(distances: &[i32; BLOCK], selected_count: usize) -> u64 {
    let mut remaining = *distances;
    let mut index_mask = 0_u64;
    for _ in 0..selected_count {
        let largest = remaining.iter().fold(-1, |largest, &distance| largest.max(distance));
        let first = mask(&remaining, |distance| distance == largest).trailing_zeros();
        index_mask |= 1 << first;
        remaining[first as usize] = -1;
    }
    index_mask
}

#[inline(always)]
fn write_block(values: &[f32], reference: &mut [f32], index_mask: u64, out: &mut [u8]) {
    let selected_count = index_mask.count_ones() as usize;
    let (indices, written) = out.split_at_mut(index_bytes(selected_count));
    let has_mask = selected_count >= MASK_BYTES;
    if has_mask {
        indices.copy_from_slice(&index_mask.to_le_bytes());
    }
    let mut remaining = index_mask;
    for (number, out) in written.as_chunks_mut().0.iter_mut().enumerate() {
        let index = remaining.trailing_zeros() as usize;
        remaining &= remaining - 1;
        if !has_mask {
            indices[number] = index as u8;
        }
        *out = values[index].to_le_bytes();
        reference[index] = values[index];
    }
}
