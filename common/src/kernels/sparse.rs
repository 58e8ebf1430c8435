//! Indexes the nonzero elements of a matrix, so that matrix products can skip the zeros.

use std::fmt;

use multiversion::multiversion;

use crate::kernels::bits::{pack_bits, transpose_bits};

/// The number of elements that one word of a sparsity pattern covers.
pub const WORD_BITS: usize = u64::BITS as usize;

/// An element type of a matrix: a float or an 8-bit pixel.
pub trait MatrixElement: Copy + fmt::Debug {
    /// The encoded size of one element, in bytes.
    const BYTES: usize;

    /// Whether the element is nonzero. NaN counts as nonzero, and -0 counts as zero.
    fn is_nonzero(self) -> bool;

    /// Converts the element to the float that it represents.
    fn value(self) -> f32;

    /// Writes the element as little-endian bytes.
    fn write(self, bytes: &mut [u8]);

    /// Reads an element from little-endian bytes.
    fn read(bytes: &[u8]) -> Self;
}

impl MatrixElement for f32 {
    const BYTES: usize = size_of::<Self>();

    #[inline(always)]
    fn is_nonzero(self) -> bool {
        self.to_bits() << 1 != 0
    }

    #[inline(always)]
    fn value(self) -> f32 {
        self
    }

    #[inline(always)]
    fn write(self, bytes: &mut [u8]) {
        bytes.copy_from_slice(&self.to_le_bytes());
    }

    #[inline(always)]
    fn read(bytes: &[u8]) -> Self {
        Self::from_le_bytes(*bytes.first_chunk().expect("an encoded f32 has 4 bytes"))
    }
}

/// A lookup table that maps each pixel to pixel / 255.
static PIXEL_TO_FLOAT: [f32; 256] = {
    let mut values = [0.0; 256];
    let mut pixel = 0;
    while pixel < values.len() {
        values[pixel] = pixel as f32 / 255.0;
        pixel += 1;
    }
    values
};

/// A byte is a pixel, and represents pixel / 255.
impl MatrixElement for u8 {
    const BYTES: usize = 1;

    #[inline(always)]
    fn is_nonzero(self) -> bool {
        self != 0
    }

    #[inline(always)]
    fn value(self) -> f32 {
        PIXEL_TO_FLOAT[usize::from(self)]
    }

    #[inline(always)]
    fn write(self, bytes: &mut [u8]) {
        bytes[0] = self;
    }

    #[inline(always)]
    fn read(bytes: &[u8]) -> Self {
        bytes[0]
    }
}

/// The elements of a matrix, in row-major order.
#[derive(Clone, Copy, Debug)]
pub enum MatrixElements<'a> {
    /// Floats that need no scaling.
    Floats(&'a [f32]),
    /// 8-bit pixels, each of which represents pixel / 255.
    Pixels(&'a [u8]),
}

/// A densely stored matrix together with its sparsity pattern.
#[derive(Clone, Copy, Debug)]
pub struct SparseMatrix<'a, V = MatrixElements<'a>> {
    /// All elements, including the zeros, in row-major order.
    pub values: V,
    /// The positions of the nonzero elements.
    pub pattern: &'a SparsityPattern,
}

/// A bitmap of a matrix's nonzero elements, in words of [`WORD_BITS`] bits. Each row or column starts a new
/// word.
#[derive(Clone, Debug, Default)]
pub struct SparsityPattern {
    /// The number of columns in the matrix.
    columns: usize,
    /// The row-major bitmap, with shape `[rows, words per row]`.
    by_row: Vec<u64>,
    /// The column-major bitmap, with shape `[columns, words per column]`.
    by_column: Vec<u64>,
    nonzero_count: usize,
}

impl SparsityPattern {
    /// Builds the row-major bitmap of `values`, and clears the column-major bitmap.
    pub fn index_rows(&mut self, values: MatrixElements<'_>, columns: usize) {
        self.columns = columns;
        self.by_row.clear();
        self.by_column.clear();
        self.nonzero_count = match values {
            MatrixElements::Floats(values) => find_nonzero_floats(values, columns, &mut self.by_row),
            MatrixElements::Pixels(values) => find_nonzero_pixels(values, columns, &mut self.by_row),
        };
    }

    /// Builds the column-major bitmap by transposing the row-major bitmap.
    pub fn index_columns(&mut self) {
        let words = self.rows().div_ceil(WORD_BITS);
        self.by_column.resize(self.columns * words, 0);
        transpose_pattern(&self.by_row, &mut self.by_column, (self.columns, words));
    }

    /// The number of nonzero elements.
    pub fn nonzero_count(&self) -> usize {
        self.nonzero_count
    }

    /// The number of rows in the matrix.
    pub fn rows(&self) -> usize {
        self.by_row.len().checked_div(self.columns.div_ceil(WORD_BITS)).unwrap_or(0)
    }

    /// The number of columns in the matrix.
    pub fn columns(&self) -> usize {
        self.columns
    }

    /// Returns the row-major bitmap and the number of words per row.
    pub fn by_row(&self) -> (&[u64], usize) {
        (&self.by_row, self.columns.div_ceil(WORD_BITS))
    }

    /// Returns the column-major bitmap and the number of words per column. The bitmap is valid only after
    /// [`index_columns`](Self::index_columns).
    pub fn by_column(&self) -> (&[u64], usize) {
        (&self.by_column, self.rows().div_ceil(WORD_BITS))
    }
}

#[multiversion(targets("x86_64+avx2+popcnt"))]
fn find_nonzero_floats(values: &[f32], columns: usize, words: &mut Vec<u64>) -> usize {
    find_nonzeros(values, columns, words)
}

#[multiversion(targets("x86_64+avx2+popcnt"))]
fn find_nonzero_pixels(values: &[u8], columns: usize, words: &mut Vec<u64>) -> usize {
    find_nonzeros(values, columns, words)
}

/// Appends each row's bitmap to `words`, and returns the number of nonzero elements.
#[inline(always)]
fn find_nonzeros<T: MatrixElement>(values: &[T], columns: usize, words: &mut Vec<u64>) -> usize {
    let mut count = 0;
    for row in values.chunks_exact(columns.max(1)) {
        for chunk in row.chunks(WORD_BITS) {
            let bits = match chunk.first_chunk::<WORD_BITS>() {
                Some(all) => pack_bits(&all.map(|value| u8::from(value.is_nonzero()))),
                None => {
                    (0..).zip(chunk).fold(0, |bits, (at, value)| bits | u64::from(value.is_nonzero()) << at)
                }
            };
            count += bits.count_ones() as usize;
            words.push(bits);
        }
    }
    count
}

#[multiversion(targets("x86_64+avx512f+avx2", "x86_64+avx2"))]
fn transpose_pattern(by_row: &[u64], by_column: &mut [u64], (columns, words_per_column): (usize, usize)) {
    let words_per_row = columns.div_ceil(WORD_BITS);
    for (group, rows) in by_row.chunks(WORD_BITS * words_per_row.max(1)).enumerate() {
        for word in 0..words_per_row {
            let mut bits = [0; WORD_BITS];
            bits.iter_mut()
                .zip(rows[word..].iter().step_by(words_per_row))
                .for_each(|(to, &word)| *to = word);
            let column_words = by_column[word * WORD_BITS * words_per_column..].iter_mut().skip(group);
            column_words
                .step_by(words_per_column)
                .zip(transpose_bits(bits))
                .for_each(|(to, column)| *to = column);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Rng, RngPurpose};

    #[test]
    fn nonzeros_are_indexed_by_row_and_by_column() {
        let mut pattern = SparsityPattern::default();
        for (rows, columns) in [(1, 1), (1, 300), (300, 1), (5, 64), (64, 7), (64, 64), (65, 63), (150, 129)]
        {
            let mut rng = Rng::new(9, RngPurpose::Delivery);
            let bytes: Vec<u8> = (0..rows * columns)
                .map(|_| if rng.below(3) == 0 { rng.below(256) as u8 } else { 0 })
                .collect();
            let floats: Vec<f32> = bytes.iter().map(|&byte| f32::from(byte) - 0.0).collect();
            for values in [MatrixElements::Pixels(&bytes), MatrixElements::Floats(&floats)] {
                pattern.index_rows(values, columns);
                pattern.index_columns();
                assert_eq!((pattern.rows(), pattern.columns()), (rows, columns));
                assert_eq!(pattern.nonzero_count(), bytes.iter().filter(|&&byte| byte != 0).count());
                let bit = |(words, stride): (&[u64], usize), at: usize, bit_index: usize| {
                    words[at * stride + bit_index / WORD_BITS] >> (bit_index % WORD_BITS) & 1 == 1
                };
                for (at, &byte) in bytes.iter().enumerate() {
                    let (row, column) = (at / columns, at % columns);
                    assert_eq!(bit(pattern.by_row(), row, column), byte != 0, "{row}, {column}");
                    assert_eq!(bit(pattern.by_column(), column, row), byte != 0, "{row}, {column}");
                }
                let ones = |words: &[u64]| words.iter().map(|word| word.count_ones() as usize).sum::<usize>();
                assert_eq!(ones(pattern.by_row().0), pattern.nonzero_count(), "the rest of a word is 0");
                assert_eq!(ones(pattern.by_column().0), pattern.nonzero_count(), "the rest of a word is 0");
            }
        }
    }

    #[test]
    fn negative_zero_is_zero_and_nan_is_not() {
        let values = [0.0, -0.0, f32::NAN, 0.0, f32::MIN_POSITIVE / 2.0, 0.0, f32::INFINITY, 0.0, 0.0];
        let mut pattern = SparsityPattern::default();
        pattern.index_rows(MatrixElements::Floats(&values), 9);
        assert_eq!(pattern.by_row(), (&[0b101_0100][..], 1));
    }

    #[test]
    fn elements_round_trip_through_bytes() {
        for byte in 0..=255 {
            let mut bytes = [7];
            u8::write(byte, &mut bytes);
            assert_eq!((u8::read(&bytes), byte.value()), (byte, f32::from(byte) / 255.0));
            let value = f32::from(byte) - 3.7;
            let mut bytes = [7; 4];
            value.write(&mut bytes);
            assert_eq!((f32::read(&bytes), value.value()), (value, value));
        }
    }
}
