//! Holds floats in memory that is aligned to cache lines, and adds them.

use std::fmt;
use std::ops::{Deref, DerefMut};

use multiversion::multiversion;

/// Floats in a cache line. The widest vector has as many, and one that lies across two lines is read as two.
const CACHE_LINE_FLOATS: usize = 16;

/// A buffer of floats, the first of which is at the start of a cache line.
#[derive(Default)]
pub struct AlignedFloats {
    memory: Vec<f32>,
    start: usize,
    len: usize,
}

impl AlignedFloats {
    /// A buffer of zeros. The system provides the memory only when it is first written.
    pub fn zeros(len: usize) -> Self {
        if len == 0 {
            return Self::default();
        }
        let memory = vec![0.0; len + CACHE_LINE_FLOATS - 1];
        let start = memory.as_ptr().align_offset(CACHE_LINE_FLOATS * size_of::<f32>());
        // If the alignment cannot be found out, access is only slower.
        Self { start: if start < CACHE_LINE_FLOATS { start } else { 0 }, memory, len }
    }

    /// Changes the length. The values are then to be written anew. Memory that is long enough is kept.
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

/// Adds each of `values` to its place in `sum`.
///
/// # Panics
/// If the lengths differ.
#[multiversion(targets("x86_64+avx2"))]
pub fn add(sum: &mut [f32], values: &[f32]) {
    assert_eq!(sum.len(), values.len(), "what is added up has one length");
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
