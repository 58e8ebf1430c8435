//! Encodes the weight gradient of a fully connected layer as its sufficient factors, the two matrices whose
//! product it is.
//!
//! If the layer's input X has shape `[examples, inputs]` and its output gradient D has shape
//! `[examples, outputs]`, the weight gradient is `X^T D`. For a small batch, the factors have fewer elements
//! than their product, and many of them are zero, such as blank pixels and inactive ReLU units. The sender
//! therefore transmits the factors, and the receiver multiplies them (Chilimbi et al. 2014, "Project Adam";
//! Xie et al. 2016, "sufficient factors"). This is lossless, because each element is summed in example order
//! either way.
//!
//! ```text
//! dense slice:
//! - bytes 0..4: 0
//! - then the elements as f32
//! factored slice:
//! - bytes 0..4: the number of columns of the product (the length of a weight row), never 0
//! - bytes 4..6: the number of terms in each sum (the number of examples)
//! - bytes 6..8: the element type of X: 0 for f32, or 1 for pixel bytes, which represent byte / 255
//! - bytes 8..12: the number of elements in the first row that precede the slice
//! - then one group per 64 terms, of which the last may be smaller
//! group:
//! - for each term, a sparse row of D
//! - for each row of the slice, a sparse row of its elements in X, in term order
//! sparse row of m elements:
//! - a mask of ceil(m / 8) bytes, lowest bit first, with 1 for each nonzero element, padded with 0
//! - the nonzero elements, as f32 or as bytes
//! ```
//!
//! A slice is factored only if that takes no more bytes than the dense form, and there are at most
//! [`TERMS_MAX`] terms. Multiplying the factors then takes no longer than sending the dense form would.

use std::ops::Range;

use multiversion::multiversion;
use multiversion::target::match_target;

use super::error::CodecError;
use super::{plain, words};
#[cfg_attr(target_arch = "aarch64", allow(unused_imports, reason = "ARM never needs `Unfused`"))]
use crate::kernels::multiply_add::{AlignedRows, Fused, MultiplyAdd, Unfused, add_row};
use crate::kernels::sparse::{MatrixElement, MatrixElements, SparseMatrix, WORD_BITS};

/// The header size of a dense slice.
const DENSE_HEADER_BYTES: usize = 4;
/// The header size of a factored slice.
const FACTOR_HEADER_BYTES: usize = 12;
/// The number of terms that are accumulated as one group. It equals the number of bits in a mask word, and is
/// small enough for the L1 cache.
const TERMS_PER_GROUP: usize = WORD_BITS;

/// The maximum number of terms (examples) in a factored gradient.
pub const TERMS_MAX: usize = 256;

/// A weight gradient represented by its two factors. Each element is the sum over all terms of
/// `left[term][row] * right[term][column]`.
#[derive(Clone, Copy, Debug)]
pub struct FactoredGradient<'a> {
    /// The layer's input X, with shape `[terms, rows]`. Its sparsity pattern must be [indexed by
    /// column](crate::kernels::sparse::SparsityPattern::index_columns).
    pub left: SparseMatrix<'a>,
    /// The layer's output gradient D, with shape `[terms, columns]`.
    pub right: SparseMatrix<'a, &'a [f32]>,
}

/// Returns the maximum encoded size in bytes of a slice with `values` elements.
pub fn bytes_max(values: u64) -> u64 {
    values.saturating_mul(4).saturating_add(DENSE_HEADER_BYTES as u64)
}

/// Whether the slice of `values` elements at index `start` of a product can be sent as factors. There must be
/// at most `TERMS_MAX` terms, and even the worst-case factors must be no larger than the dense form.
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

/// Appends the dense encoding of a slice to `out`.
pub fn encode(values: &[f32], out: &mut Vec<u8>) {
    out.extend([0; DENSE_HEADER_BYTES]);
    plain::encode(values, out);
}

/// Writes `values` at element index `at` into the dense encoding of a slice with `len` elements. `out` holds
/// that encoding, and is resized if necessary.
pub fn write(values: &[f32], at: usize, len: usize, out: &mut Vec<u8>) {
    out.resize(DENSE_HEADER_BYTES + 4 * len, 0);
    plain::write(values, words::range_mut(&mut out[DENSE_HEADER_BYTES..], at, values.len()));
}

impl FactoredGradient<'_> {
    /// Appends the factored encoding of the `slice_len` elements that begin at index `start` of the product.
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

    /// Appends the right factor, and the part of the left factor that these `rows` of the product need.
    /// `left` holds the left factor's elements.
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

/// Appends the right factor, and the part of the left factor that these `rows` of the product need.
#[multiversion(targets("x86_64+popcnt+bmi1"))]
fn append(product: &FactoredGradient<'_>, rows: Range<usize>, out: &mut Vec<u8>) {
    match product.left.values {
        MatrixElements::Floats(values) => product.append_with(values, rows, out),
        MatrixElements::Pixels(values) => product.append_with(values, rows, out),
    }
}

/// Writes a sparse row of `len` elements to the start of `to`, and advances `to` past it. The elements are
/// `stride` apart in `values`, and `words` is the bitmask of the nonzero ones.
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

/// Checks that `bytes` is a valid encoding of `values` elements.
///
/// # Errors
/// If `bytes` is neither a valid dense encoding nor a valid factored encoding.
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

/// Decodes all elements into `out`.
///
/// # Errors
/// If [`check`] fails, in which case `out` is unchanged.
pub fn decode(bytes: &[u8], out: &mut [f32]) -> Result<(), CodecError> {
    check(bytes, out.len())?;
    match EncodedFactors::read(bytes, out.len()) {
        None => plain::decode_part(&bytes[DENSE_HEADER_BYTES..], 0, out),
        Some(factors) => multiply(factors, out),
    }
    Ok(())
}

/// The parsed header and the encoded rows of a factored slice.
#[derive(Clone, Copy, Debug)]
struct EncodedFactors<'a> {
    /// The number of columns of the weight gradient, which is the number of layer outputs.
    columns: usize,
    /// The number of examples that each element of the gradient sums over.
    terms: usize,
    /// Whether the left factor's elements are pixel bytes, or `None` if the header has an unknown element
    /// type.
    has_pixel_inputs: Option<bool>,
    /// The column at which the slice starts in its first row.
    first_column: usize,
    /// The number of gradient rows that the slice spans, including partial ones.
    rows: usize,
    /// The encoded sparse rows of both factors, in groups of up to `TERMS_PER_GROUP` examples.
    groups: &'a [u8],
}

impl<'a> EncodedFactors<'a> {
    /// Parses the header of a factored slice. Returns `None` if the slice is dense, or is too short for that
    /// header.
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

    /// Returns `Some` if the encoding contains exactly the rows needed for a slice of `values` elements.
    #[inline(always)]
    fn check(self, values: usize) -> Option<()> {
        // With more columns than the slice has elements, a single full row would be larger than the dense
        // form.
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

/// Whether `factors` contains exactly the rows needed for a slice of `values` elements.
#[multiversion(targets("x86_64+popcnt"))]
fn are_well_formed(factors: EncodedFactors<'_>, values: usize) -> bool {
    factors.check(values).is_some()
}

/// Reads up to 8 bytes as a little-endian word.
#[inline(always)]
fn read_mask_word(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(word) => u64::from_le_bytes(*word),
        None => bytes.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte)),
    }
}

/// An encoded row: a bitmask of its nonzero elements, and the bytes of those elements.
#[derive(Clone, Copy, Debug, Default)]
struct SparseRow<'a> {
    /// One bit per element, lowest bit first, which is set if the element is nonzero.
    mask: &'a [u8],
    /// The bytes of the nonzero elements that have not been consumed yet.
    values: &'a [u8],
}

impl<'a> SparseRow<'a> {
    /// Parses a row of `values` elements from the start of `bytes`, and advances `bytes` past it. Each
    /// nonzero element takes `value_bytes` bytes.
    #[inline(always)]
    fn take(bytes: &mut &'a [u8], values: usize, value_bytes: usize) -> Option<Self> {
        let (mask, rest) = bytes.split_at_checked(values.div_ceil(8))?;
        let ones: u32 = mask.chunks(8).map(|bytes| read_mask_word(bytes).count_ones()).sum();
        let (values, rest) = rest.split_at_checked(value_bytes * ones as usize)?;
        *bytes = rest;
        Some(Self { mask, values })
    }

    /// Expands the elements starting at index `from` into `out`, which must be zeroed. `from` must be a
    /// multiple of 8, and all earlier elements must already have been consumed.
    #[inline(always)]
    fn scatter(&mut self, from: usize, out: &mut [f32]) {
        let mask = self.mask.get(from / 8..).unwrap_or_default();
        for (out, &byte) in out.as_chunks_mut::<8>().0.iter_mut().zip(mask) {
            let (values, rest) = self.values.split_at(f32::BYTES * byte.count_ones() as usize);
            let mut bits = byte;
            for value in values.as_chunks::<{ f32::BYTES }>().0 {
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

/// Computes the product in blocks of columns that are small enough for their accumulators to stay in
/// registers.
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
                // Blocks of 104 and 96 columns exactly cover the 200-unit hidden layers of the 2NN model
                // (McMahan et al. 2017).
                97.. => multiply_block::<M, T, 96, 8, 104, 112>(factors, at, right, &mut rest, out),
                33.. => multiply_block::<M, T, 96, 0, 96, 96>(factors, at, right, &mut rest, out),
                9.. => multiply_block::<M, T, 32, 0, 32, 32>(factors, at, right, &mut rest, out),
                _ => multiply_block::<M, T, 8, 0, 8, 16>(factors, at, right, &mut rest, out),
            };
        }
    }
}

/// The panic message for a parse failure that `check` has ruled out.
const CHECKED: &str = "the bytes have been checked";

/// Computes a block of `B = W + V` columns for all rows, and returns `B`. The block may extend past the
/// product's last column.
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
    // Looking up a row in a table of references is faster than computing its address for each term.
    let terms = memory
        .0
        .each_ref()
        .map(|row| row.first_chunk::<B>().expect("a padded row is at least as long as a block"));
    // The indices below are relative to the start of the first row, which may precede the slice.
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
            // Iterating over a copy lets the accumulators stay in registers.
            let copy = sums;
            let all = copy.0.iter().chain(&copy.1).skip(skipped);
            results.iter_mut().zip(all).for_each(|(result, &sum)| *result = sum);
        }
    }
    B
}

#[cfg(test)]
mod tests;
