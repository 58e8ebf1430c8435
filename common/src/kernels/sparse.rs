//! Finds the values of a matrix that are not 0, so that products can skip the others.

use std::fmt;

use multiversion::multiversion;

use crate::kernels::bits::{pack_bits, transpose_bits};

/// Values whose bits share a word.
pub const WORD_BITS: usize = u64::BITS as usize;

/// A value of a matrix.
pub trait MatrixElement: Copy + fmt::Debug {
    /// Number of bytes that it is written in.
    const BYTES: usize;

    /// Whether it is not 0. NaN is not 0, and -0 is.
    fn is_not_0(self) -> bool;

    /// The number that it stands for.
    fn value(self) -> f32;

    /// Writes its bytes, little endian.
    fn write(self, bytes: &mut [u8]);

    /// Reads the value from its bytes.
    fn read(bytes: &[u8]) -> Self;
}

impl MatrixElement for f32 {
    const BYTES: usize = size_of::<Self>();

    #[inline(always)]
    fn is_not_0(self) -> bool {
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
        Self::from_le_bytes(*bytes.first_chunk().expect("a value has as many bytes"))
    }
}

/// The number that each pixel stands for: pixel / 255.
static PIXEL_TO_FLOAT: [f32; 256] = {
    let mut values = [0.0; 256];
    let mut pixel = 0;
    while pixel < values.len() {
        values[pixel] = pixel as f32 / 255.0;
        pixel += 1;
    }
    values
};

/// A pixel, which stands for value / 255.
impl MatrixElement for u8 {
    const BYTES: usize = 1;

    #[inline(always)]
    fn is_not_0(self) -> bool {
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

/// The values of a matrix, row by row.
#[derive(Clone, Copy, Debug)]
pub enum MatrixElements<'a> {
    /// They stand for themselves.
    Floats(&'a [f32]),
    /// They stand for value / 255.
    Pixels(&'a [u8]),
}

/// A matrix, and which of its values are not 0.
#[derive(Clone, Copy, Debug)]
pub struct SparseMatrix<'a, V = MatrixElements<'a>> {
    /// All values, row by row.
    pub values: V,
    /// The pattern of these values.
    pub pattern: &'a SparsityPattern,
}

/// Which values of a matrix are not 0: a bit for each, in words of [`WORD_BITS`] bits. Each row or column begins a
/// new word.
#[derive(Clone, Debug, Default)]
pub struct SparsityPattern {
    columns: usize,
    /// [rows, words of a row]
    by_row: Vec<u64>,
    /// [columns, words of a column]
    by_column: Vec<u64>,
    nonzero_count: usize,
}

impl SparsityPattern {
    /// Finds the pattern of these values, by row only.
    pub fn index_rows(&mut self, values: MatrixElements<'_>, columns: usize) {
        self.columns = columns;
        self.by_row.clear();
        self.by_column.clear();
        self.nonzero_count = match values {
            MatrixElements::Floats(values) => find_nonzero_floats(values, columns, &mut self.by_row),
            MatrixElements::Pixels(values) => find_nonzero_pixels(values, columns, &mut self.by_row),
        };
    }

    /// Computes the pattern by column from that by row.
    pub fn index_columns(&mut self) {
        let words = self.rows().div_ceil(WORD_BITS);
        self.by_column.resize(self.columns * words, 0);
        transpose_pattern(&self.by_row, &mut self.by_column, (self.columns, words));
    }

    /// How many values are not 0.
    pub fn nonzero_count(&self) -> usize {
        self.nonzero_count
    }

    /// Rows of the matrix.
    pub fn rows(&self) -> usize {
        self.by_row.len().checked_div(self.columns.div_ceil(WORD_BITS)).unwrap_or(0)
    }

    /// Columns of the matrix.
    pub fn columns(&self) -> usize {
        self.columns
    }

    /// The words of all rows, and how many each has.
    pub fn by_row(&self) -> (&[u64], usize) {
        (&self.by_row, self.columns.div_ceil(WORD_BITS))
    }

    /// The words of all columns, and how many each has. Valid after [`turn`](Self::turn).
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

/// Appends the words of each row. Returns how many values are not 0.
#[inline(always)]
fn find_nonzeros<T: MatrixElement>(values: &[T], columns: usize, words: &mut Vec<u64>) -> usize {
    let mut count = 0;
    for row in values.chunks_exact(columns.max(1)) {
        for chunk in row.chunks(WORD_BITS) {
            let bits = match chunk.first_chunk::<WORD_BITS>() {
                Some(all) => pack_bits(&all.map(|value| u8::from(value.is_not_0()))),
                None => {
                    (0..).zip(chunk).fold(0, |bits, (at, value)| bits | u64::from(value.is_not_0()) << at)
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
