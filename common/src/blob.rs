//! Holds opaque bytes in memory that can also be read as floats.

use std::collections::TryReserveError;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytemuck::{cast_slice, cast_slice_mut};

/// Immutable bytes, aligned for f32. Clones share the memory.
#[derive(Clone, Default)]
pub struct Blob {
    /// The bytes, stored as floats for alignment and padded to a multiple of 4.
    words: Arc<Vec<f32>>,
    len: usize,
}

impl Blob {
    /// Creates a blob from the first `len` bytes of `words`.
    ///
    /// # Panics
    /// If `words` does not have exactly `len.div_ceil(4)` elements.
    pub fn from_words(words: Vec<f32>, len: usize) -> Self {
        assert_eq!(words.len(), len.div_ceil(4), "wrong number of words for {len} bytes");
        Self { words: Arc::new(words), len }
    }

    /// Creates a blob by copying and concatenating `pieces`.
    pub fn concat(pieces: &[&[u8]]) -> Self {
        let mut builder = BlobBuilder::default();
        builder.words.reserve_exact(pieces.iter().map(|piece| piece.len()).sum::<usize>().div_ceil(4));
        pieces.iter().for_each(|piece| builder.append(piece));
        builder.finish()
    }

    /// Creates a blob of `len` bytes, which `fill` initializes.
    pub fn filled(len: usize, fill: impl FnOnce(&mut [u8])) -> Self {
        let mut words = vec![0.0; len.div_ceil(4)];
        fill(&mut cast_slice_mut(&mut words)[..len]);
        Self::from_words(words, len)
    }

    /// The bytes as floats, the last one padded with zeros.
    pub fn words(&self) -> &Arc<Vec<f32>> {
        &self.words
    }
}

/// Builds a [`Blob`] from pieces of any length, without clearing its memory first.
#[derive(Debug, Default)]
pub struct BlobBuilder {
    /// The bytes appended so far, stored as floats for alignment and padded with zeros.
    words: Vec<f32>,
    len: usize,
}

impl BlobBuilder {
    /// Reserves this many bytes. They take no physical memory until they are written.
    ///
    /// # Errors
    /// If the allocation fails.
    pub fn with_capacity(bytes: usize) -> Result<Self, TryReserveError> {
        let mut words = Vec::new();
        words.try_reserve_exact(bytes.div_ceil(4)).map(|()| Self { words, len: 0 })
    }

    /// Appends a copy of `bytes`.
    pub fn append(&mut self, bytes: &[u8]) {
        let padding: &mut [u8] = &mut cast_slice_mut(&mut self.words)[self.len..];
        let (front, rest) = bytes.split_at(padding.len().min(bytes.len()));
        padding[..front.len()].copy_from_slice(front);
        let (words, tail) = rest.as_chunks();
        self.words.extend(words.iter().map(|word| f32::from_ne_bytes(*word)));
        if !tail.is_empty() {
            self.words.push(f32::from_ne_bytes(std::array::from_fn(|at| tail.get(at).copied().unwrap_or(0))));
        }
        self.len += bytes.len();
    }

    /// Returns the appended bytes as a blob.
    pub fn finish(self) -> Blob {
        Blob::from_words(self.words, self.len)
    }
}

impl std::ops::Deref for Blob {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &cast_slice(&self.words)[..self.len]
    }
}

impl AsRef<[u8]> for Blob {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl From<&[u8]> for Blob {
    fn from(bytes: &[u8]) -> Self {
        Self::concat(&[bytes])
    }
}

impl PartialEq for Blob {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Blob({})", self.len)
    }
}

/// Reinterprets `floats` as bytes.
pub fn bytes_of_floats(floats: &[f32]) -> &[u8] {
    cast_slice(floats)
}

/// Returns the byte range of part `index` when `total` bytes are split evenly into `parts` parts.
pub fn even_part(total: u64, parts: u32, index: u32) -> Range<usize> {
    let boundary = |index: u32| (u128::from(total) * u128::from(index) / u128::from(parts)) as usize;
    boundary(index)..boundary(index + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_of_any_length_round_trip() {
        let bytes: Vec<u8> = (0..=255).rev().collect();
        for len in 0..10 {
            assert_eq!(*Blob::concat(&[&bytes[..len / 2], &bytes[len / 2..len]]), bytes[..len]);
        }
    }

    #[test]
    fn even_parts_cover_every_byte_once() {
        for (total, parts) in [(0, 3), (2, 5), (1000, 7)] {
            let covered: Vec<usize> = (0..parts).flat_map(|index| even_part(total, parts, index)).collect();
            assert_eq!(covered, Vec::from_iter(0..total as usize));
        }
    }
}
