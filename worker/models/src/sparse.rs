//! Multiplies a sparse matrix by a dense matrix, skipping the zero elements.
//!
//! Inputs are often sparse. For example, most pixels of a handwritten digit are 0. `SparseLayout` locates the
//! nonzero elements with bit masks, so the same kernel handles a matrix and its transpose. A zero is skipped
//! even if the element that it multiplies is infinite or NaN.

use std::ops::Range;

use multiversion::multiversion;
use multiversion::target::match_target;
#[cfg_attr(target_arch = "aarch64", allow(unused_imports, reason = "ARM never needs `Unfused`"))]
use windlass_common::kernels::multiply_add::{AlignedRows, Fused, MultiplyAdd, Unfused, add_row};
use windlass_common::kernels::sparse::{MatrixElement, MatrixElements, SparseMatrix, WORD_BITS};

use super::dense::Accumulate;

/// The number of terms added to one output row before the kernel moves to the next row. This keeps the dense
/// operand's rows in the L1 cache: 64 half rows of a 2NN hidden layer take 26 KB. With AVX2, it reduces the
/// time of a product from 437 us to 406 us.
const TERMS_PER_BLOCK: usize = WORD_BITS;

/// The minimum number of output rows at which copying the dense operand's rows to cache-line-aligned memory
/// pays off. An AVX-512 vector fills a whole cache line, whereas shorter vectors rarely straddle two lines.
#[multiversion(targets("x86_64+avx512f"))]
fn aligned_copy_rows_min() -> usize {
    match_target! {
        "x86_64+avx512f" => 2 * TERMS_PER_BLOCK,
        _ => usize::MAX,
    }
}

/// The largest fraction of nonzero elements at which skipping zeros is faster than the dense product of
/// `ndarray`.
pub(super) const DENSITY_MAX: f32 = 0.4;

/// The largest fraction of nonzero elements at which skipping zeros is faster than the tiled kernels. It is
/// higher with AVX-512, which has enough registers to hold a row of accumulators.
#[multiversion(targets("x86_64+avx512f+avx2+fma"))]
pub(super) fn tiled_density_max() -> f32 {
    match_target! {
        "x86_64+avx512f" => 0.7,
        _ => DENSITY_MAX,
    }
}

/// Writes the matrix product of `input` and `right` to `results`. `right` has shape `[input columns, width]`,
/// and `results` has shape `[input rows, width]`.
///
/// Each output is a single chain of multiply-adds in term order, so the results are bitwise identical on all
/// CPUs with fused multiply-add.
pub(super) fn multiply(input: SparseMatrix<'_>, right: &[f32], width: usize, results: &mut [f32]) {
    let (masks, masks_per_row) = input.pattern.by_row();
    let (row_stride, copy_rows_min) = (input.pattern.columns(), aligned_copy_rows_min());
    let layout = SparseLayout { masks, masks_per_row, offset: 0, row_stride, term_stride: 1, copy_rows_min };
    dispatch_by_cpu(input.values, layout, right, width, Accumulate::Replace, results);
}

/// Multiplies the given `rows` of the transpose of `input` by `right`, which has shape `[input rows, width]`.
/// `accumulate` selects whether the product overwrites `results` or is added to it.
pub(super) fn multiply_transposed(
    input: SparseMatrix<'_>,
    rows: &Range<usize>,
    right: &[f32],
    width: usize,
    accumulate: Accumulate,
    results: &mut [f32],
) {
    let (words, masks_per_row) = input.pattern.by_column();
    let layout = SparseLayout {
        masks: &words[rows.start * masks_per_row..rows.end * masks_per_row],
        masks_per_row,
        offset: rows.start,
        row_stride: 1,
        term_stride: input.pattern.columns(),
        copy_rows_min: aligned_copy_rows_min(),
    };
    dispatch_by_cpu(input.values, layout, right, width, accumulate, results);
}

/// The memory layout of the sparse operand, with bit masks that mark its nonzero elements.
#[derive(Clone, Copy, Debug)]
struct SparseLayout<'a> {
    /// One bit per element, set if the element is nonzero.
    masks: &'a [u64],
    /// The number of 64-bit words in `masks` for each output row.
    masks_per_row: usize,
    /// The index of the first element.
    offset: usize,
    /// The distance in elements between consecutive rows. `term_stride` is the distance between consecutive
    /// terms of a row.
    row_stride: usize,
    /// The distance in elements between consecutive terms of one output row's sum.
    term_stride: usize,
    /// The minimum number of output rows at which the dense operand's rows are copied to aligned memory.
    copy_rows_min: usize,
}

#[multiversion(targets("x86_64+avx512f+avx2+fma+bmi1", "x86_64+avx2+fma+bmi1"))]
fn dispatch_by_cpu(
    values: MatrixElements<'_>,
    layout: SparseLayout<'_>,
    right: &[f32],
    width: usize,
    accumulate: Accumulate,
    results: &mut [f32],
) {
    match_target! {
        "x86_64+fma" => dispatch_by_element_type::<Fused>(values, layout, right, width, accumulate, results),
        "aarch64+neon" => dispatch_by_element_type::<Fused>(values, layout, right, width, accumulate, results),
        _ => dispatch_by_element_type::<Unfused>(values, layout, right, width, accumulate, results),
    }
}

#[inline(always)]
fn dispatch_by_element_type<M: MultiplyAdd>(
    values: MatrixElements<'_>,
    layout: SparseLayout<'_>,
    right: &[f32],
    width: usize,
    accumulate: Accumulate,
    results: &mut [f32],
) {
    match values {
        MatrixElements::Floats(values) => {
            multiply_blocks::<M, f32>(values, layout, right, width, accumulate, results)
        }
        MatrixElements::Pixels(values) => {
            multiply_blocks::<M, u8>(values, layout, right, width, accumulate, results)
        }
    }
}

/// Computes the product in blocks of columns whose accumulators fit in registers.
#[inline(always)]
fn multiply_blocks<M: MultiplyAdd, T: MatrixElement>(
    values: &[T],
    layout: SparseLayout<'_>,
    right: &[f32],
    width: usize,
    accumulate: Accumulate,
    results: &mut [f32],
) {
    let mut column = 0;
    while column < width {
        let (right, results) = (&right[column..], &mut results[column..]);
        column += match width - column {
            // Blocks of 104 and 96 columns together cover a 200-unit hidden layer of 2NN.
            104.. => {
                multiply_block::<M, T, 96, 8, 104, 112>(values, layout, right, width, accumulate, results)
            }
            96.. => multiply_block::<M, T, 96, 0, 96, 96>(values, layout, right, width, accumulate, results),
            32.. => multiply_block::<M, T, 32, 0, 32, 32>(values, layout, right, width, accumulate, results),
            8.. => multiply_block::<M, T, 8, 0, 8, 16>(values, layout, right, width, accumulate, results),
            _ => multiply_block::<M, T, 1, 0, 1, 16>(values, layout, right, width, accumulate, results),
        };
    }
}

/// Computes all rows of a block of `B = W + V` columns, and returns `B`.
#[inline(always)]
fn multiply_block<
    M: MultiplyAdd,
    T: MatrixElement,
    const W: usize,
    const V: usize,
    const B: usize,
    const P: usize,
>(
    values: &[T],
    layout: SparseLayout<'_>,
    right: &[f32],
    width: usize,
    mut accumulate: Accumulate,
    results: &mut [f32],
) -> usize {
    let should_copy = results.len() / width >= layout.copy_rows_min;
    let mut memory = if should_copy { Some(AlignedRows([[0.0; P]; TERMS_PER_BLOCK])) } else { None };
    for part in 0..layout.masks_per_row {
        let right =
            right[part * TERMS_PER_BLOCK * width..].chunks(width).map_while(|row| row.first_chunk::<B>());
        // Looking rows up in a table of references is faster than computing a row's address for each term.
        let mut rows = [&[0.0; B]; TERMS_PER_BLOCK];
        match &mut memory {
            Some(AlignedRows(memory)) => {
                memory.iter_mut().zip(right).for_each(|(to, row)| to[..B].copy_from_slice(row));
                rows = memory
                    .each_ref()
                    .map(|row| row.first_chunk().expect("an aligned row is at least as wide as the block"));
            }
            None => rows.iter_mut().zip(right).for_each(|(to, row)| *to = row),
        }
        let words = layout.masks[part..].iter().step_by(layout.masks_per_row);
        for ((row, &word), results) in words.enumerate().zip(results.chunks_mut(width)) {
            if word == 0 && accumulate == Accumulate::Add {
                continue;
            }
            let values = &values
                [layout.offset + row * layout.row_stride + part * TERMS_PER_BLOCK * layout.term_stride..];
            let (results, rest) = results.split_first_chunk_mut::<W>().expect("a row has these columns");
            let rest: &mut [f32; V] = rest.first_chunk_mut().expect("a row has these columns");
            let mut sums = match accumulate {
                Accumulate::Replace => ([0.0; W], [0.0; V]),
                Accumulate::Add => (*results, *rest),
            };
            let mut bits = word;
            while bits != 0 {
                let term = bits.trailing_zeros() as usize;
                add_row::<M, W, V, B>(
                    &mut sums,
                    values[term * layout.term_stride].value(),
                    rows[term % TERMS_PER_BLOCK],
                );
                bits &= bits - 1;
            }
            (*results, *rest) = sums;
        }
        accumulate = Accumulate::Add;
    }
    B
}

#[cfg(test)]
mod tests {
    use ndarray::{Array2, ArrayView2};
    use windlass_common::kernels::sparse::SparsityPattern;
    use windlass_common::rng::{Rng, RngPurpose};

    use super::*;
    use crate::oracle::{assert_close, normal};

    /// Returns a random matrix in which about `percent` percent of the elements are nonzero, both as pixels
    /// and as normalized floats.
    fn matrix(rows: usize, columns: usize, percent: u64) -> (Vec<u8>, Array2<f32>) {
        let mut rng = Rng::new(9, RngPurpose::Delivery);
        let pixel = |_| if rng.below(100) < percent { 1 + rng.below(255) as u8 } else { 0 };
        let pixels: Vec<u8> = (0..rows * columns).map(pixel).collect();
        let values = pixels.iter().map(|&pixel| f32::from(pixel) / 255.0).collect();
        (pixels, Array2::from_shape_vec((rows, columns), values).unwrap())
    }

    fn pattern(matrix: &Array2<f32>) -> SparsityPattern {
        let mut pattern = SparsityPattern::default();
        pattern.index_rows(MatrixElements::Floats(matrix.as_slice().unwrap()), matrix.ncols());
        pattern.index_columns();
        pattern
    }

    /// Computes a matrix product in `f64`, with `start` added to each element.
    fn reference_product(left: ArrayView2<'_, f32>, right: &[f32], width: usize, start: f64) -> Vec<f64> {
        let of = |row: usize, column: usize| {
            let terms = left.row(row).into_iter().zip(right[column..].iter().step_by(width));
            start + terms.map(|(&a, &b)| f64::from(a) * f64::from(b)).sum::<f64>()
        };
        (0..left.nrows())
            .flat_map(|row| (0..width).map(move |column| (row, column)))
            .map(|(r, c)| of(r, c))
            .collect()
    }

    #[test]
    fn products_match_the_reference() {
        for (rows, columns) in [(3, 10), (20, TERMS_PER_BLOCK + 5), (70, 2 * TERMS_PER_BLOCK)] {
            let (pixels, matrix) = matrix(rows, columns, 30);
            let pattern = pattern(&matrix);
            for width in [1, 7, 8, 9, 32, 43, 96, 103, 104, 200, 241] {
                let (right, back) = (normal("right", columns * width), normal("back", rows * width));
                let (all, mut results_by_type) = (0..columns, Vec::new());
                for values in
                    [MatrixElements::Pixels(&pixels), MatrixElements::Floats(matrix.as_slice().unwrap())]
                {
                    let input = SparseMatrix { values, pattern: &pattern };
                    let mut results = vec![f32::NAN; rows * width];
                    multiply(input, &right, width, &mut results);
                    assert_close(&results, &reference_product(matrix.view(), &right, width, 0.0), "sums");
                    let mut transposed = vec![f32::NAN; columns * width];
                    multiply_transposed(input, &all, &back, width, Accumulate::Replace, &mut transposed);
                    assert_close(
                        &transposed,
                        &reference_product(matrix.t(), &back, width, 0.0),
                        "sums of the transpose",
                    );
                    results_by_type.push((results, transposed.clone()));
                    transposed.fill(0.5);
                    multiply_transposed(input, &all, &back, width, Accumulate::Add, &mut transposed);
                    assert_close(
                        &transposed,
                        &reference_product(matrix.t(), &back, width, 0.5),
                        "what is added",
                    );
                }
                assert_eq!(
                    results_by_type[0], results_by_type[1],
                    "pixels and normalized floats give the same results"
                );
            }
        }
    }

    #[test]
    fn split_product_is_bitwise_identical() {
        let (rows, columns, width) = (70, 2 * TERMS_PER_BLOCK + 9, 105);
        let (pixels, matrix) = matrix(rows, columns, 30);
        let pattern = pattern(&matrix);
        let input = SparseMatrix { values: MatrixElements::Pixels(&pixels), pattern: &pattern };
        let (delta, mut whole) = (normal("delta", rows * width), vec![f32::NAN; columns * width]);
        multiply_transposed(input, &(0..columns), &delta, width, Accumulate::Replace, &mut whole);
        let mut in_parts = vec![f32::NAN; whole.len()];
        for part in [0..TERMS_PER_BLOCK, TERMS_PER_BLOCK..columns] {
            let weight_range = part.start * width..part.end * width;
            multiply_transposed(
                input,
                &part,
                &delta,
                width,
                Accumulate::Replace,
                &mut in_parts[weight_range],
            );
        }
        assert_eq!(in_parts, whole);
    }

    #[test]
    fn results_do_not_depend_on_block_width() {
        let (_, matrix) = matrix(9, TERMS_PER_BLOCK + 20, 30);
        let (values, width) = (matrix.as_slice().unwrap(), 241);
        let (pattern, right) = (pattern(&matrix), normal("right", matrix.ncols() * width));
        let (masks, masks_per_row) = pattern.by_row();
        let layout = SparseLayout {
            masks,
            masks_per_row,
            offset: 0,
            row_stride: matrix.ncols(),
            term_stride: 1,
            copy_rows_min: 9,
        };
        let mut all = vec![0.0; 9 * width];
        multiply_blocks::<Fused, f32>(values, layout, &right, width, Accumulate::Replace, &mut all);
        for column in 0..width {
            let alone: Vec<f32> = right[column..].iter().step_by(width).copied().collect();
            let mut one = vec![0.0; 9];
            multiply_blocks::<Fused, f32>(values, layout, &alone, 1, Accumulate::Replace, &mut one);
            assert!(one.iter().eq(all[column..].iter().step_by(width)), "column {column}");
        }
    }
}
