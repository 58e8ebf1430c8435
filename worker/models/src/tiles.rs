//! Multiplies matrices whose rows may overlap, as an image's windows do, in tiles that stay in registers.
//!
//! A library packs both matrices before it multiplies them. The windows of a convolution overlap, so packing
//! writes each pixel many times, and does so again for every image. Here nothing is packed: each value of one
//! matrix is spread over a vector as it is read, and the other matrix is read along its rows.
//!
//! A tile of 14 x 32 sums takes 28 of the 32 registers of AVX-512. With 14 positions it is as wide as the
//! rows of an image of 14 or 28 pixels. A tile of 6 x 16 takes 12 of the 16 registers of AVX2, with two for a
//! row of the other matrix, so that there is less to read than to multiply.
//!
//! Every sum is one chain of fused multiply-adds in the order of its terms, however wide a tile is. So all
//! machines that have them give the same bits.

use std::array::from_fn;

use multiversion::multiversion;
use multiversion::target::match_target;
use windlass_common::kernels::multiply_add::{Fused, MultiplyAdd, Unfused};

use super::unchecked::OperandIter;

/// The sums of a product: `sum[p][o] = start[p][o] + a b`, with the terms of two nested loops.
///
/// For `i` below `outer.count`, and within it `k` below `inner.count`, the term is
/// a[i * outer.a + k * inner.a + p * stride] * b[i * outer.b + k * inner.b + o].
#[derive(Clone, Copy, Debug)]
pub(super) struct ReductionLoops {
    pub(super) outer: StridedLoop,
    pub(super) inner: StridedLoop,
}

impl ReductionLoops {
    /// The terms of the inner loop alone.
    pub(super) fn single(inner: StridedLoop) -> Self {
        Self { outer: StridedLoop { count: 1, a_stride: 0, b_stride: 0 }, inner }
    }
}

/// One of the loops over the terms: its number of turns, and how far each turn moves in either matrix.
#[derive(Clone, Copy, Debug)]
pub(super) struct StridedLoop {
    pub(super) count: usize,
    pub(super) a_stride: usize,
    pub(super) b_stride: usize,
}

/// A block of results: `rows` rows of `columns` values each, which begin `row` values apart in memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutputBlock {
    pub(super) rows: usize,
    pub(super) row_stride: usize,
    pub(super) columns: usize,
}

/// Writes the sums to `results`. Row p reads `a` from p * stride on. A stride that is known at compile time
/// is faster.
#[multiversion(targets("x86_64+avx512f+avx2+fma", "x86_64+avx2+fma"))]
pub(super) fn multiply(
    loops: ReductionLoops,
    stride: usize,
    a: &[f32],
    b: &[f32],
    block: OutputBlock,
    results: &mut [f32],
) {
    match_target! {
        "x86_64+avx512f" => multiply_tiled::<Fused, 14, 32, 16>(loops, stride, a, b, block, results),
        "x86_64+avx2+fma" => multiply_tiled::<Fused, 6, 16, 8>(loops, stride, a, b, block, results),
        "aarch64+neon" => multiply_tiled::<Fused, 14, 8, 4>(loops, stride, a, b, block, results),
        // Few machines have none of these: one kernel for all strides will do.
        _ => compute_tiles::<Unfused, 6, 8, 4, true>(loops, stride, a, b, block, results, store),
    }
}

/// Adds the sums to `results`. Row p reads `a` from its value p on.
#[multiversion(targets("x86_64+avx512f+avx2+fma", "x86_64+avx2+fma"))]
pub(super) fn multiply_add(
    loops: ReductionLoops,
    a: &[f32],
    b: &[f32],
    block: OutputBlock,
    results: &mut [f32],
) {
    match_target! {
        "x86_64+avx512f" => multiply_add_tiled::<Fused, 10, 32, 16>(loops, a, b, block, results),
        "x86_64+avx2+fma" => multiply_add_tiled::<Fused, 6, 16, 8>(loops, a, b, block, results),
        "aarch64+neon" => multiply_add_tiled::<Fused, 10, 8, 4>(loops, a, b, block, results),
        _ => multiply_add_tiled::<Unfused, 6, 8, 4>(loops, a, b, block, results),
    }
}

#[inline(always)]
fn multiply_tiled<M: MultiplyAdd, const P: usize, const W: usize, const V: usize>(
    loops: ReductionLoops,
    stride: usize,
    a: &[f32],
    b: &[f32],
    block: OutputBlock,
    results: &mut [f32],
) {
    // These are the strides of the paper's network, whose filters fill vectors.
    match stride {
        1 => compute_tiles::<M, P, W, V, true>(loops, 1, a, b, block, results, store),
        32 if block.columns.is_multiple_of(V) => {
            compute_tiles::<M, P, W, V, false>(loops, 32, a, b, block, results, store)
        }
        64 if block.columns.is_multiple_of(V) => {
            compute_tiles::<M, P, W, V, false>(loops, 64, a, b, block, results, store)
        }
        _ => compute_tiles::<M, P, W, V, true>(loops, stride, a, b, block, results, store),
    }
}

#[inline(always)]
fn multiply_add_tiled<M: MultiplyAdd, const P: usize, const W: usize, const V: usize>(
    loops: ReductionLoops,
    a: &[f32],
    b: &[f32],
    block: OutputBlock,
    results: &mut [f32],
) {
    // A row of the paper's kernels has 5 x 32 or 5 x 1 values.
    compute_tiles::<M, P, W, V, true>(loops, 1, a, b, block, results, add);
}

#[inline(always)]
fn store(result: &mut f32, sum: f32) {
    *result = sum;
}

#[inline(always)]
fn add(result: &mut f32, sum: f32) {
    *result += sum;
}

/// Cuts the block into tiles of P x W sums, or P x V if no more than V columns are left. Some columns of the
/// last tile of a row may lie beyond the block, unless `ANY` is false, since the columns fill vectors. The
/// sums of such columns are of whatever is there, and are left out.
#[inline(always)]
fn compute_tiles<M: MultiplyAdd, const P: usize, const W: usize, const V: usize, const ANY: bool>(
    loops: ReductionLoops,
    stride: usize,
    a: &[f32],
    b: &[f32],
    block: OutputBlock,
    results: &mut [f32],
    write: impl Fn(&mut f32, f32) + Copy,
) {
    let mut column = 0;
    while column < block.columns {
        let (b, columns) = (&b[column..], block.columns - column);
        let (block, results) = (OutputBlock { columns, ..block }, &mut results[column..]);
        column += match columns {
            _ if columns >= W => {
                compute_tile_column::<M, P, W, false>(loops, stride, a, b, block, results, write)
            }
            // One wide tile reads less than two narrow ones.
            _ if columns > V && const { ANY } => {
                compute_tile_column::<M, P, W, true>(loops, stride, a, b, block, results, write)
            }
            _ if columns == V || const { !ANY } => {
                compute_tile_column::<M, P, V, false>(loops, stride, a, b, block, results, write)
            }
            _ => compute_tile_column::<M, P, V, true>(loops, stride, a, b, block, results, write),
        };
    }
}

/// Computes all rows of W columns, some of which may lie `BEYOND` the block. Returns the number of columns.
#[inline(always)]
fn compute_tile_column<M: MultiplyAdd, const P: usize, const W: usize, const BEYOND: bool>(
    loops: ReductionLoops,
    stride: usize,
    a: &[f32],
    b: &[f32],
    block: OutputBlock,
    results: &mut [f32],
    write: impl Fn(&mut f32, f32) + Copy,
) -> usize {
    let mut row = 0;
    while row < block.rows {
        let (a, results) = (&a[row * stride..], &mut results[row * block.row_stride..]);
        let left = block.rows - row;
        row += match left {
            // Two tiles of four rows take less time than one of six and two single rows.
            8 if const { P == 6 } => {
                compute_tile::<M, 4, W, BEYOND>(loops, stride, a, b, block, results, write)
            }
            _ if left >= P => compute_tile::<M, P, W, BEYOND>(loops, stride, a, b, block, results, write),
            10 | 11 if const { P > 10 } => {
                compute_tile::<M, 10, W, BEYOND>(loops, stride, a, b, block, results, write)
            }
            8.. if const { P > 8 } => {
                compute_tile::<M, 8, W, BEYOND>(loops, stride, a, b, block, results, write)
            }
            5.. if const { P < 14 } => {
                compute_tile::<M, 5, W, BEYOND>(loops, stride, a, b, block, results, write)
            }
            4.. => compute_tile::<M, 4, W, BEYOND>(loops, stride, a, b, block, results, write),
            _ => compute_tile::<M, 1, W, BEYOND>(loops, stride, a, b, block, results, write),
        };
    }
    W
}

/// Computes one tile. Returns its number of rows.
#[inline(always)]
fn compute_tile<M: MultiplyAdd, const P: usize, const W: usize, const BEYOND: bool>(
    loops: ReductionLoops,
    stride: usize,
    a: &[f32],
    b: &[f32],
    block: OutputBlock,
    results: &mut [f32],
    write: impl Fn(&mut f32, f32) + Copy,
) -> usize {
    let sums = tile_sums::<M, P, W, BEYOND>(loops, stride, a, b);
    for (results, sums) in results.chunks_mut(block.row_stride).zip(&sums) {
        let columns = if BEYOND { W.min(block.columns) } else { W };
        for (result, &sum) in results[..columns].iter_mut().zip(sums) {
            write(result, sum);
        }
    }
    P
}

/// Adds a term to each sum of a tile. `$a` gives the term's factor for a row. The rows are written out, since
/// the compiler would make vectors across the rows of a loop. Only constants name them, so that sums stay in
/// registers from the first term to the last.
macro_rules! add_terms {
    ($sums:ident, $b:ident, $a:expr) => {
        const { assert!(P <= 14, "all rows are written out below") };
        add_terms!($sums, $b, $a, 0 1 2 3 4 5 6 7 8 9 10 11 12 13)
    };
    ($sums:ident, $b:ident, $a:expr, $($p:literal)*) => { $(if $p < P {
        let a = $a($p % P);
        for (sum, b) in $sums[$p % P].iter_mut().zip($b) {
            *sum = M::add(*sum, a, b);
        }
    })* };
}

/// The sums of one tile.
#[inline(always)]
fn tile_sums<M: MultiplyAdd, const P: usize, const W: usize, const BEYOND: bool>(
    loops: ReductionLoops,
    stride: usize,
    a: &[f32],
    b: &[f32],
) -> [[f32; W]; P] {
    let ReductionLoops { outer, inner } = loops;
    let mut sums = [[0.0; W]; P];
    for i in 0..outer.count {
        let (a, b) = (&a[i * outer.a_stride..], &b[i * outer.b_stride..]);
        // Only in the last rows of the matrix may `b` end before the tile does.
        let whole = match const { BEYOND } {
            true => inner.count.min((b.len() + inner.b_stride).saturating_sub(W) / inner.b_stride),
            false => inner.count,
        };
        for (a, b) in OperandIter::<P, W>::new(whole, (a, inner.a_stride, stride), (b, inner.b_stride)) {
            add_terms!(sums, b, |p| a.get(p));
        }
        for k in whole..inner.count {
            let b = load_zero_padded::<W>(&b[k * inner.b_stride..]);
            add_terms!(sums, b, |p| a[k * inner.a_stride + p * stride]);
        }
    }
    sums
}

/// The first W values, or all there are and zeros.
#[inline(always)]
fn load_zero_padded<const W: usize>(values: &[f32]) -> [f32; W] {
    values.first_chunk().copied().unwrap_or_else(|| from_fn(|at| values.get(at).copied().unwrap_or(0.0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracle::{assert_close, normal};

    /// The sums of all terms in 64-bit arithmetic.
    fn expected(
        loops: ReductionLoops,
        stride: usize,
        a: &[f32],
        b: &[f32],
        block: OutputBlock,
        start: f64,
    ) -> Vec<f64> {
        let mut sums = vec![start; block.rows * block.columns];
        for (at, sum) in sums.iter_mut().enumerate() {
            let (row, column) = (at / block.columns, at % block.columns);
            for i in 0..loops.outer.count {
                for k in 0..loops.inner.count {
                    let from = i * loops.outer.a_stride + k * loops.inner.a_stride + row * stride;
                    let with = i * loops.outer.b_stride + k * loops.inner.b_stride + column;
                    *sum += f64::from(a[from]) * f64::from(b[with]);
                }
            }
        }
        sums
    }

    type Multiply = fn(ReductionLoops, usize, &[f32], &[f32], OutputBlock, &mut [f32]);
    type MultiplyAddTo = fn(ReductionLoops, &[f32], &[f32], OutputBlock, &mut [f32]);

    /// As [`multiply_tiled`], with one kernel for all strides, which is built in a fraction of the time.
    fn multiply_any_stride<M: MultiplyAdd, const P: usize, const W: usize, const V: usize>(
        loops: ReductionLoops,
        stride: usize,
        a: &[f32],
        b: &[f32],
        block: OutputBlock,
        results: &mut [f32],
    ) {
        compute_tiles::<M, P, W, V, true>(loops, stride, a, b, block, results, store);
    }

    /// The kernels that this machine chooses, and those that others choose.
    const KERNELS: [(Multiply, MultiplyAddTo); 5] = [
        (multiply, multiply_add),
        (multiply_any_stride::<Fused, 14, 32, 16>, multiply_add_tiled::<Fused, 10, 32, 16>),
        (multiply_tiled::<Fused, 6, 16, 8>, multiply_add_tiled::<Fused, 6, 16, 8>),
        (multiply_any_stride::<Fused, 14, 8, 4>, multiply_add_tiled::<Fused, 10, 8, 4>),
        (multiply_any_stride::<Unfused, 6, 8, 4>, multiply_add_tiled::<Unfused, 6, 8, 4>),
    ];

    #[test]
    fn products_match_the_reference_and_stay_in_bounds() {
        // Whole tiles, parts of them in either direction, and less than one; strides known and unknown
        // beforehand.
        for (rows, columns) in
            [(14, 32), (28, 64), (10, 32), (19, 40), (33, 5), (4, 3), (1, 1), (16, 33), (22, 44), (9, 17)]
        {
            // Terms that follow each other, and others.
            let strides = [(1, 1), (32, 2), (64, 1), (3, 2), (3, 1)];
            for ((stride, step), (multiply, multiply_add)) in
                strides.into_iter().flat_map(|walk| KERNELS.map(|kernels| (walk, kernels)))
            {
                let loops = ReductionLoops {
                    outer: StridedLoop { count: 3, a_stride: 7, b_stride: 11 * (columns + 2) },
                    inner: StridedLoop { count: 11, a_stride: step, b_stride: columns + 2 },
                };
                let block = OutputBlock { rows, row_stride: columns + 3, columns };
                let a = normal("a", 14 + 20 + (rows - 1) * stride + 1);
                let b = normal("b", 33 * (columns + 2));
                let inside = |at: usize| at % block.row_stride < columns && at / block.row_stride < rows;
                let check = |results: &[f32], stride, start| {
                    let found = (0..results.len()).filter(|&at| inside(at)).map(|at| results[at]);
                    let found: Vec<f32> = found.collect();
                    assert_close(&found, &expected(loops, stride, &a, &b, block, start), "sums");
                    assert!((0..results.len()).all(|at| inside(at) || results[at] == 0.5));
                };
                let mut results = vec![0.5; (rows + 1) * block.row_stride];
                multiply(loops, stride, &a, &b, block, &mut results);
                check(&results, stride, 0.0);
                let mut results = vec![0.5; (rows + 1) * block.row_stride];
                multiply_add(loops, &a, &b, block, &mut results);
                check(&results, 1, 0.5);
            }
        }
    }

    #[test]
    fn results_do_not_depend_on_tile_size() {
        let loops = ReductionLoops {
            outer: StridedLoop { count: 5, a_stride: 9, b_stride: 1280 },
            inner: StridedLoop { count: 20, a_stride: 1, b_stride: 64 },
        };
        let (a, b) = (normal("a", 200), normal("b", 5 * 1280));
        let block = OutputBlock { rows: 14, row_stride: 64, columns: 64 };
        let [mut wide, mut narrow] = [vec![0.0; 14 * 64], vec![0.0; 14 * 64]];
        multiply_any_stride::<Fused, 14, 32, 16>(loops, 1, &a, &b, block, &mut wide);
        multiply_tiled::<Fused, 6, 16, 8>(loops, 1, &a, &b, block, &mut narrow);
        assert_eq!(wide, narrow);
        for (row, column) in [(0, 0), (3, 31), (13, 63), (7, 40)] {
            let mut one = [0.0];
            let block = OutputBlock { rows: 1, row_stride: 1, columns: 1 };
            multiply_tiled::<Fused, 6, 16, 8>(loops, 1, &a[row..], &b[column..], block, &mut one);
            assert_eq!(one[0], wide[row * 64 + column]);
        }
    }
}
