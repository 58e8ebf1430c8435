//! Provides cache-line-aligned float buffers and elementwise operations on them.

use std::fmt;
use std::ops::{Deref, DerefMut};

use multiversion::multiversion;

/// The number of floats in a cache line, and also in the widest SIMD vector. A vector that straddles two
/// lines takes two reads.
const CACHE_LINE_FLOATS: usize = 16;

/// Whether all bytes are zero. Unlike writing, reading does not make the system commit untouched memory.
pub fn is_zeroed<T: bytemuck::NoUninit>(elements: &[T]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytemuck::cast_slice::<T, u8>(elements).chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

/// Copies `source`, but leaves long runs alone that are zero on both sides, so that they need no memory.
///
/// # Panics
/// If the lengths differ.
pub fn copy_sparse(target: &mut [f32], source: &[f32]) {
    const RUN_FLOATS: usize = 1 << 14;
    assert_eq!(target.len(), source.len(), "a copy is as long as its source");
    for (target, source) in target.chunks_mut(RUN_FLOATS).zip(source.chunks(RUN_FLOATS)) {
        if !(is_zeroed(source) && is_zeroed(target)) {
            target.copy_from_slice(source);
        }
    }
}

/// A buffer of floats that starts on a cache line boundary.
#[derive(Default)]
pub struct AlignedFloats {
    /// The underlying allocation, including the padding needed for alignment.
    memory: Vec<f32>,
    /// The index in `memory` at which the aligned buffer begins.
    start: usize,
    len: usize,
}

impl AlignedFloats {
    /// Allocates a zeroed buffer. The operating system commits the memory only when it is first written.
    pub fn zeros(len: usize) -> Self {
        if len == 0 {
            return Self::default();
        }
        let memory = vec![0.0; len + CACHE_LINE_FLOATS - 1];
        let start = memory.as_ptr().align_offset(CACHE_LINE_FLOATS * size_of::<f32>());
        // If `align_offset` fails, fall back to an unaligned buffer, which is slower but still correct.
        Self { start: if start < CACHE_LINE_FLOATS { start } else { 0 }, memory, len }
    }

    /// Resizes the buffer, reusing its allocation if that is large enough. The contents are unspecified
    /// afterward, so the caller must overwrite them.
    pub fn make(&mut self, len: usize) {
        match len <= self.memory.len().saturating_sub(CACHE_LINE_FLOATS - 1) {
            true => self.len = len,
            false => *self = Self::zeros(len),
        }
    }
}

impl Deref for AlignedFloats {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        &self.memory[self.start..self.start + self.len]
    }
}

impl DerefMut for AlignedFloats {
    fn deref_mut(&mut self) -> &mut [f32] {
        &mut self.memory[self.start..self.start + self.len]
    }
}

impl AsRef<[f32]> for AlignedFloats {
    fn as_ref(&self) -> &[f32] {
        self
    }
}

impl<'a> IntoIterator for &'a AlignedFloats {
    type Item = &'a f32;
    type IntoIter = std::slice::Iter<'a, f32>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl From<&[f32]> for AlignedFloats {
    fn from(values: &[f32]) -> Self {
        let mut floats = Self::zeros(values.len());
        floats.copy_from_slice(values);
        floats
    }
}

impl Clone for AlignedFloats {
    fn clone(&self) -> Self {
        Self::from(&**self)
    }
}

impl fmt::Debug for AlignedFloats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Floats({})", self.len)
    }
}

/// Adds `values` to `sum` elementwise.
///
/// # Panics
/// Panics if the lengths differ.
#[multiversion(targets("x86_64+avx2"))]
pub fn add(sum: &mut [f32], values: &[f32]) {
    assert_eq!(sum.len(), values.len(), "both operands must have the same length");
    for (sum, value) in sum.iter_mut().zip(values) {
        *sum += value;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_of_any_length_are_cache_line_aligned() {
        let mut reused = AlignedFloats::default();
        for len in [1, 15, 16, 17, 1000, 200_000, 3, 0, 40] {
            let mut floats = AlignedFloats::zeros(len);
            assert!(floats.len() == len && floats.iter().all(|value| value.to_bits() == 0));
            floats.iter_mut().enumerate().for_each(|(i, value)| *value = i as f32 + 1.0);
            let other = floats.clone();
            assert_eq!(*other, *floats);
            reused.make(len);
            assert_eq!(reused.len(), len);
            for floats in [&floats, &other, &reused] {
                assert!(floats.is_empty() || (floats.as_ptr() as usize).is_multiple_of(64), "{len}");
            }
        }
    }
}
