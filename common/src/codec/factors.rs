//! Writes the gradient of a layer's weight as its sufficient factors.
//!
//! These are the two matrices that it is the product of. The input of a fully connected layer is X,
//! [examples, inputs], and the gradient of its output is D, [examples, outputs]. The weight's gradient is
//! `X^T D`. If a batch is small, both together have fewer values than their product, and many of those are 0:
//! pixels, and what ReLU has cut off. So the factors are sent, and the reader multiplies them (Chilimbi et
//! al. 2014, "Project Adam"; Xie et al. 2016, "sufficient factors"). No value loses anything: it is a sum in
//! the order of the examples either way.
//!
//! ```text
//! bytes 0..4   0: values                 else: columns of the product, a row of the weight
//! then         the values as f32         bytes 4..6    terms of each sum, the examples
//!                                        bytes 6..8    values of X: 0 if they are f32, 1 if they are pixels, which mean value / 255
//!                                        bytes 8..12   values of the first row that lie before the slice
//!                                        then for each 64 terms, of which the last may be fewer:
//!                                          for each of them a row of D
//!                                          for each row of the slice its values in X, by term
//!
//! a row of m:  ceil(m / 8) bytes: a bit for each value, the lowest first, 1 if it is not 0; 0 to fill the last
//!              those values, as f32 or as bytes
//! ```
//!
//! A slice is written so only if that takes no more bytes than its values, and no more than [`TERMS_MAX`]
//! terms. To multiply the factors takes no longer then than those bytes would on the wire.

use std::ops::Range;

use multiversion::multiversion;
use multiversion::target::match_target;

use super::error::CodecError;
use super::{plain, words};
use crate::kernels::multiply_add::{AlignedRows, Fused, MultiplyAdd, Unfused, add_row};
use crate::kernels::sparse::{MatrixElement, MatrixElements, SparseMatrix, WORD_BITS};

/// Bytes before values.
const DENSE_HEADER_BYTES: usize = 4;
/// Bytes before factors.
const FACTOR_HEADER_BYTES: usize = 12;
/// Terms that are added before others: as many as a word has bits, and few enough for the nearest cache.
const TERMS_PER_GROUP: usize = WORD_BITS;

/// Most terms of a sum.
pub const TERMS_MAX: usize = 256;

/// A product that has not been made: the sums of `left[term][row] * right[term][column]`.
#[derive(Clone, Copy, Debug)]
pub struct FactoredGradient<'a> {
    /// X, [terms, rows], whose pattern has been [turned](crate::kernels::sparse::SparsityPattern::index_columns).
    pub left: SparseMatrix<'a>,
    /// D, [terms, columns].
    pub right: SparseMatrix<'a, &'a [f32]>,
}

/// Most bytes of a slice of this many values.
pub fn bytes_max(values: u64) -> u64 {
    values.saturating_mul(4).saturating_add(DENSE_HEADER_BYTES as u64)
}

/// Whether the factors of a slice of this many values, which begins at number `start` of a product, never
/// take more bytes than the values, and have few enough terms.
pub fn fits_as_factors(start: u64, values: usize, terms: usize, columns: usize) -> bool {
    if terms > TERMS_MAX {
        return false;
    }
    let rows = rows_spanned(start as usize % columns, values, columns);
    let row_bytes = |values: usize| values.div_ceil(8) + 4 * values;
    let groups = terms / TERMS_PER_GROUP * row_bytes(TERMS_PER_GROUP) + row_bytes(terms % TERMS_PER_GROUP);
    let worst_case_bytes = FACTOR_HEADER_BYTES + terms * row_bytes(columns) + rows * groups;
    worst_case_bytes as u64 <= bytes_max(values as u64)
}

fn rows_spanned(skipped: usize, values: usize, columns: usize) -> usize {
    (skipped + values).div_ceil(columns)
}

/// Appends the encoding of a slice by its values.
pub fn encode(values: &[f32], out: &mut Vec<u8>) {
    out.extend([0; DENSE_HEADER_BYTES]);
    plain::encode(values, out);
}

/// Writes values from number `at` on to their place in a slice of `of` values. `out` is that slice, or
/// becomes it.
pub fn write(values: &[f32], at: usize, len: usize, out: &mut Vec<u8>) {
    out.resize(DENSE_HEADER_BYTES + 4 * len, 0);
    plain::write(values, words::range_mut(&mut out[DENSE_HEADER_BYTES..], at, values.len()));
}

impl FactoredGradient<'_> {
    /// Appends the encoding of the slice of this many values that begins at number `start` of the product.
    pub fn encode(&self, start: u64, slice_len: usize, out: &mut Vec<u8>) {
        let columns = self.right.pattern.columns();
        let (first, skipped) = (start as usize / columns, start as usize % columns);
        let slice = first..first + rows_spanned(skipped, slice_len, columns);
        out.extend((columns as u32).to_le_bytes());
        out.extend((self.right.pattern.rows() as u16).to_le_bytes());
        out.extend(u16::from(matches!(self.left.values, MatrixElements::Pixels(_))).to_le_bytes());
        out.extend((skipped as u32).to_le_bytes());
        append(self, slice, out);
    }

    /// Appends these rows of the left factor, whose values are these, and the right one.
    #[inline(always)]
    fn append_with<T: MatrixElement>(&self, left: &[T], rows: Range<usize>, out: &mut Vec<u8>) {
        let Self { left: SparseMatrix { pattern: left_pattern, .. }, right } = self;
        let (terms, inputs, columns) = (left_pattern.rows(), left_pattern.columns(), right.pattern.columns());
        let (term_masks, words_per_term) = right.pattern.by_row();
        let (row_masks, words_per_row) = left_pattern.by_column();
        let row_masks = &row_masks[rows.start * words_per_row..rows.end * words_per_row];
        let ones = |words: &[u64]| words.iter().map(|word| word.count_ones() as usize).sum::<usize>();
        let masks =
            |rows: usize, values: usize| rows * (values / WORD_BITS * 8 + (values % WORD_BITS).div_ceil(8));
        let bytes = masks(terms, columns) + masks(rows.len(), terms);
        let start = out.len();
        out.resize(start + bytes + f32::BYTES * ones(term_masks) + T::BYTES * ones(row_masks), 0);
        let mut rest = &mut out[start..];
        for from in (0..terms).step_by(TERMS_PER_GROUP) {
            let until = terms.min(from + TERMS_PER_GROUP);
            for (term, words) in
                (from..until).zip(term_masks[from * words_per_term..].chunks_exact(words_per_term))
            {
                write_sparse_row(words, columns, &right.values[term * columns..], 1, &mut rest);
            }
            for (row, word) in
                rows.clone().zip(row_masks[from / TERMS_PER_GROUP..].iter().step_by(words_per_row))
            {
                write_sparse_row(&[*word], until - from, &left[from * inputs + row..], inputs, &mut rest);
            }
        }
    }
}

/// Appends these rows of the left factor, and the right one.
#[multiversion(targets("x86_64+popcnt+bmi1"))]
fn append(product: &FactoredGradient<'_>, rows: Range<usize>, out: &mut Vec<u8>) {
    match product.left.values {
        MatrixElements::Floats(values) => product.append_with(values, rows, out),
        MatrixElements::Pixels(values) => product.append_with(values, rows, out),
    }
}

/// Writes a row of `of` values, which lie `apart` from each other, to the beginning of `to`, and leaves the
/// rest of it there. `words` say which of the values are not 0.
#[inline(always)]
fn write_sparse_row<T: MatrixElement>(
    words: &[u64],
    len: usize,
    values: &[T],
    stride: usize,
    to: &mut &mut [u8],
) {
    let (mask, mut rest) = std::mem::take(to).split_at_mut(len.div_ceil(8));
    for (mask, word) in mask.chunks_mut(8).zip(words) {
        mask.copy_from_slice(&word.to_le_bytes()[..mask.len()]);
    }
    for (from, &word) in (0..).step_by(WORD_BITS).zip(words) {
        let written;
        (written, rest) = rest.split_at_mut(T::BYTES * word.count_ones() as usize);
        let mut bits = word;
        for value in written.chunks_exact_mut(T::BYTES) {
            values[(from + bits.trailing_zeros() as usize) * stride].write(value);
            bits &= bits - 1;
        }
    }
    *to = rest;
}

/// Whether `bytes` are an encoding of this many values.
///
/// # Errors
/// If they are not.
pub fn check(bytes: &[u8], values: usize) -> Result<(), CodecError> {
    let wrong = || CodecError::InvalidFactors { found: bytes.len(), values };
    match EncodedFactors::read(bytes, values) {
        None => plain::check(bytes.get(DENSE_HEADER_BYTES..).ok_or_else(wrong)?, values),
        Some(factors)
            if are_well_formed(factors, values) && bytes.len() as u64 <= bytes_max(values as u64) =>
        {
            Ok(())
        }
        Some(_) => Err(wrong()),
    }
}

/// Writes all values into `out`.
///
/// # Errors
/// As [`check`]; then `out` is as it was.
pub fn decode(bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
    check(bytes, out.len())?;
    match EncodedFactors::read(bytes, out.len()) {
        None => plain::decode_part(&bytes[DENSE_HEADER_BYTES..], 0, out),
        Some(factors) => multiply(factors, out),
    }
    Ok(())
}

/// The factors of a slice.
#[derive(Clone, Copy, Debug)]
struct EncodedFactors<'a> {
    columns: usize,
    terms: usize,
    /// Whether the values of the left factor are pixels; `None` if they are of an unknown kind.
    has_pixel_inputs: Option<bool>,
    first_column: usize,
    rows: usize,
    groups: &'a [u8],
}

impl<'a> EncodedFactors<'a> {
    /// `None` if these bytes begin as values do, or with too little.
    fn read(bytes: &'a [u8], values: usize) -> Option<Self> {
        let (header, groups) = bytes.split_first_chunk::<FACTOR_HEADER_BYTES>()?;
        let header = header.as_chunks().0;
        let [columns, terms, first_column] = [0, 1, 2].map(|i: usize| u32::from_le_bytes(header[i]) as usize);
        let has_pixel_inputs = [Some(false), Some(true)].get(terms >> 16).copied().flatten();
        (columns > 0).then(|| Self {
            columns,
            terms: terms & 0xffff,
            has_pixel_inputs,
            first_column,
            rows: rows_spanned(first_column, values, columns),
            groups,
        })
    }

    /// `None` unless all rows of this many values are there, and nothing else.
    #[inline(always)]
    fn check(self, values: usize) -> Option<()> {
        // A whole row of more columns than values would take more bytes than those.
        if !(1..=TERMS_MAX).contains(&self.terms)
            || self.first_column >= self.columns
            || self.columns > values
        {
            return None;
        }
        let mut rest = self.groups;
        let left_value_bytes = if self.has_pixel_inputs? { u8::BYTES } else { f32::BYTES };
        for from in (0..self.terms).step_by(TERMS_PER_GROUP) {
            let terms = TERMS_PER_GROUP.min(self.terms - from);
            for (rows, values, bytes) in
                [(terms, self.columns, f32::BYTES), (self.rows, terms, left_value_bytes)]
            {
                for _ in 0..rows {
                    let SparseRow { mask, .. } = SparseRow::take(&mut rest, values, bytes)?;
                    let used = values % 8;
                    if used > 0 && mask.last().is_some_and(|last| last >> used != 0) {
                        return None;
                    }
                }
            }
        }
        rest.is_empty().then_some(())
    }
}

/// Whether all rows of this many values are there, and nothing else.
#[multiversion(targets("x86_64+popcnt"))]
fn are_well_formed(factors: EncodedFactors<'_>, values: usize) -> bool {
    factors.check(values).is_some()
}

/// Up to 8 bytes as one word.
#[inline(always)]
fn read_mask_word(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(word) => u64::from_le_bytes(*word),
        None => bytes.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte)),
    }
}

/// Which values of a row are not 0, and the bytes of those.
#[derive(Clone, Copy, Debug, Default)]
struct SparseRow<'a> {
    mask: &'a [u8],
    values: &'a [u8],
}

impl<'a> SparseRow<'a> {
    /// Takes the row that `bytes` begin with, and leaves the bytes behind it. Each value has `of_value`
    /// bytes.
    #[inline(always)]
    fn take(bytes: &mut &'a [u8], values: usize, value_bytes: usize) -> Option<Self> {
        let (mask, rest) = bytes.split_at_checked(values.div_ceil(8))?;
        let ones: u32 = mask.chunks(8).map(|bytes| read_mask_word(bytes).count_ones()).sum();
        let (values, rest) = rest.split_at_checked(value_bytes * ones as usize)?;
        *bytes = rest;
        Some(Self { mask, values })
    }

    /// Writes the values from number `from` on, a multiple of 8, over zeros. Those before have been taken.
    #[inline(always)]
    fn scatter(&mut self, from: usize, out: &mut [f32]) {
        let mask = self.mask.get(from / 8..).unwrap_or_default();
        for (out, &byte) in out.chunks_exact_mut(8).zip(mask) {
            let (values, rest) = self.values.split_at(f32::BYTES * byte.count_ones() as usize);
            let mut bits = byte;
            for value in values.chunks_exact(f32::BYTES) {
                out[bits.trailing_zeros() as usize % 8] = f32::read(value);
                bits &= bits - 1;
            }
            self.values = rest;
        }
    }
}

#[multiversion(targets("x86_64+avx512f+avx2+fma+popcnt+bmi1", "x86_64+avx2+fma+popcnt+bmi1"))]
fn multiply(factors: EncodedFactors<'_>, out: &mut [f32]) {
    match_target! {
        "x86_64+avx512f" => multiply_with::<Fused>(factors, out),
        "x86_64+avx2+fma" => multiply_with::<Fused>(factors, out),
        "aarch64+neon" => multiply_with::<Fused>(factors, out),
        _ => multiply_with::<Unfused>(factors, out),
    }
}

#[inline(always)]
fn multiply_with<M: MultiplyAdd>(factors: EncodedFactors<'_>, out: &mut [f32]) {
    match factors.has_pixel_inputs {
        Some(true) => multiply_blocks::<M, u8>(factors, out),
        _ => multiply_blocks::<M, f32>(factors, out),
    }
}

/// Cuts the product into blocks of columns whose sums stay in registers.
#[inline(always)]
fn multiply_blocks<M: MultiplyAdd, T: MatrixElement>(factors: EncodedFactors<'_>, out: &mut [f32]) {
    let mut rest = factors.groups;
    for from in (0..factors.terms).step_by(TERMS_PER_GROUP) {
        let terms = TERMS_PER_GROUP.min(factors.terms - from);
        let mut right = [SparseRow::default(); TERMS_PER_GROUP];
        for row in &mut right[..terms] {
            *row = SparseRow::take(&mut rest, factors.columns, f32::BYTES).expect(CHECKED);
        }
        let (left, right, is_first) = (rest, &mut right[..terms], from == 0);
        let mut column = 0;
        while column < factors.columns {
            rest = left;
            let at = (column, is_first);
            column += match factors.columns - column {
                // The two halves of the paper's hidden layers.
                97.. => multiply_block::<M, T, 96, 8, 104, 112>(factors, at, right, &mut rest, out),
                33.. => multiply_block::<M, T, 96, 0, 96, 96>(factors, at, right, &mut rest, out),
                9.. => multiply_block::<M, T, 32, 0, 32, 32>(factors, at, right, &mut rest, out),
                _ => multiply_block::<M, T, 8, 0, 8, 16>(factors, at, right, &mut rest, out),
            };
        }
    }
}

const CHECKED: &str = "the bytes have been checked";

/// Computes all rows of B = W + V columns, some of which may lie beyond the product. Returns their number.
#[inline(always)]
fn multiply_block<
    M: MultiplyAdd,
    T: MatrixElement,
    const W: usize,
    const V: usize,
    const B: usize,
    const P: usize,
>(
    factors: EncodedFactors<'_>,
    (column, is_first): (usize, bool),
    right: &mut [SparseRow<'_>],
    left: &mut &[u8],
    out: &mut [f32],
) -> usize {
    let mut memory = AlignedRows([[0.0; P]; TERMS_PER_GROUP]);
    for (row, to) in right.iter_mut().zip(&mut memory.0) {
        row.scatter(column, &mut to[..B]);
    }
    // Rows are found by references: to compute the place of a row for each term takes longer.
    let terms = memory.0.each_ref().map(|row| row.first_chunk::<B>().expect("it is longer"));
    // All places are numbered from the beginning of the first row on.
    let first = factors.first_column;
    let columns = B.min(factors.columns - column);
    for row in 0..factors.rows {
        let SparseRow { mask, values } = SparseRow::take(left, right.len(), T::BYTES).expect(CHECKED);
        let start = row * factors.columns + column;
        let range = start.max(first)..(start + columns).min(first + out.len());
        if range.is_empty() {
            continue;
        }
        let results = &mut out[range.start - first..range.end - first];
        let skipped = range.start - start;
        let mut sums = match is_first {
            true => ([0.0; W], [0.0; V]),
            false => {
                let mut before = ([0.0; W], [0.0; V]);
                let all = before.0.iter_mut().chain(&mut before.1).skip(skipped);
                all.zip(&*results).for_each(|(sum, &result)| *sum = result);
                before
            }
        };
        let mut bits = read_mask_word(mask);
        for value in values.chunks_exact(T::BYTES) {
            let row = terms[bits.trailing_zeros() as usize % TERMS_PER_GROUP];
            add_row::<M, W, V, B>(&mut sums, T::read(value).value(), row);
            bits &= bits - 1;
        }
        if results.len() == B {
            let (some, others) = results.split_at_mut(W);
            some.copy_from_slice(&sums.0);
            others.copy_from_slice(&sums.1);
        } else {
            // The copy lets the sums themselves stay in registers.
            let copy = sums;
            let all = copy.0.iter().chain(&copy.1).skip(skipped);
            results.iter_mut().zip(all).for_each(|(result, &sum)| *result = sum);
        }
    }
    B
}

#[cfg(test)]
mod tests;
