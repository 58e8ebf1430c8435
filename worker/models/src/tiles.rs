//! Multiplies matrices in tiles that fit in registers. Rows may overlap in memory, as the windows of a
//! convolution do.
//!
//! A general matrix library packs both operands before multiplying them. Convolution windows overlap, so
//! packing would copy each pixel many times, for every image. These kernels pack nothing: they broadcast each
//! element of one matrix into a vector, and read the other matrix along its rows. `ReductionLoops` describes
//! the operands' strides, and `OutputBlock` describes the output.
//!
//! A tile of 14 x 32 accumulators uses 28 of the 32 AVX-512 registers, and its 14 positions evenly divide
//! image rows of 14 or 28 pixels. A tile of 6 x 16 uses 12 of the 16 AVX2 registers, plus two for a row of
//! the other matrix, so that there are fewer loads than multiplications.
//!
//! Each output is a single chain of fused multiply-adds in term order, regardless of the tile size. The
//! results are therefore bitwise identical on all CPUs with fused multiply-add.

use std::array::from_fn;

use multiversion::multiversion;
use multiversion::target::match_target;
#[cfg_attr(target_arch = "aarch64", allow(unused_imports, reason = "ARM never needs `Unfused`"))]
use windlass_common::kernels::multiply_add::{Fused, MultiplyAdd, Unfused};

use super::unchecked::OperandIter;

/// The two nested loops over the terms that are summed into each element of a matrix product.
///
/// For each `i` below `outer.count` and, within it, each `k` below `inner.count`, the output in row `p` and
/// column `o` gains the product of `a[i * outer.a_stride + k * inner.a_stride + p * stride]` and `b[i *
/// outer.b_stride + k * inner.b_stride + o]`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReductionLoops {
    pub(super) outer: StridedLoop,
    pub(super) inner: StridedLoop,
}

impl ReductionLoops {
    /// Creates a reduction that has only an inner loop.
    pub(super) fn single(inner: StridedLoop) -> Self {
        Self { outer: StridedLoop { count: 1, a_stride: 0, b_stride: 0 }, inner }
    }
}

/// One reduction loop: its iteration count, and how far each iteration advances in each operand.
#[derive(Clone, Copy, Debug)]
pub(super) struct StridedLoop {
    pub(super) count: usize,
    /// The number of elements by which each iteration advances in the left operand.
    pub(super) a_stride: usize,
    /// The number of elements by which each iteration advances in the right operand.
    pub(super) b_stride: usize,
}

/// The shape of a product's output: `rows` rows of `columns` elements, which start `row_stride` elements
/// apart.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutputBlock {
    pub(super) rows: usize,
    pub(super) row_stride: usize,
    pub(super) columns: usize,
}

/// Writes the product of `a` and `b` to `results`. Output row `p` reads `a` starting at `p * stride`. Strides
/// that are specialized at compile time are faster.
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
        // Few CPUs lack all of these features, so one fallback kernel for all strides is enough.
        _ => compute_tiles::<Unfused, 6, 8, 4, true>(loops, stride, a, b, block, results, store),
    }
}

/// Adds the product of `a` and `b` to `results`. Output row `p` reads `a` starting at element `p`.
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
    // Specialize for the strides of the built-in CNN, whose filter counts are multiples of the vector width.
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
    // A kernel row of the built-in CNN has 5 x 32 or 5 x 1 elements.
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

/// Computes the block in tiles of `P` x `W` outputs, or `P` x `V` when at most `V` columns remain.
///
/// If `ANY` is false, the column count must be a multiple of `V`. Otherwise, the last tile of a row may
/// extend past the block. Its extra columns are computed from unrelated data and discarded.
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
            // One wide tile needs fewer loads than two narrow tiles.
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

/// Computes all rows of `W` columns, and returns `W`. If `BEYOND` is true, some of these columns may be
/// outside the block.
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

/// Adds one term to each accumulator of a tile. `$a` returns the left operand for a row.
///
/// The rows are unrolled, because the compiler would vectorize a loop across rows. They are indexed only by
/// constants, so that the accumulators stay in registers from the first term to the last.
macro_rules! add_terms {
    ($sums:ident, $b:ident, $a:expr) => {
        const { assert!(P <= 14, "only 14 rows are unrolled") };
        add_terms!($sums, $b, $a, 0 1 2 3 4 5 6 7 8 9 10 11 12 13)
    };
    ($sums:ident, $b:ident, $a:expr, $($p:literal)*) => { $(if $p < P {
        let a = $a($p % P);
        for (sum, b) in $sums[$p % P].iter_mut().zip($b) {
            *sum = M::add(*sum, a, b);
        }
    })* };
}

/// Accumulates all terms of one tile.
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
        // The tile can extend past the end of `b` only in the last rows of `b`.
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

/// Loads the first `W` elements, padding with zeros if there are fewer.
#[inline(always)]
fn load_zero_padded<const W: usize>(values: &[f32]) -> [f32; W] {
    values.first_chunk().copied().unwrap_or_else(|| from_fn(|at| values.get(at).copied().unwrap_or(0.0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracle::{assert_close, normal};

    /// Computes the reference product in `f64`.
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

    /// Like [`multiply_tiled`], but with one kernel for all strides, which compiles much faster.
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

    /// The kernels selected for this CPU, followed by those for each supported kind of CPU.
    const KERNELS: [(Multiply, MultiplyAddTo); 5] = [
        (multiply, multiply_add),
        (multiply_any_stride::<Fused, 14, 32, 16>, multiply_add_tiled::<Fused, 10, 32, 16>),
        (multiply_tiled::<Fused, 6, 16, 8>, multiply_add_tiled::<Fused, 6, 16, 8>),
        (multiply_any_stride::<Fused, 14, 8, 4>, multiply_add_tiled::<Fused, 10, 8, 4>),
        (multiply_any_stride::<Unfused, 6, 8, 4>, multiply_add_tiled::<Unfused, 6, 8, 4>),
    ];

    #[test]
    fn products_match_the_reference_and_stay_in_bounds() {
        // The cases cover whole tiles, partial tiles in either dimension, and blocks smaller than a tile,
        // with both specialized and general strides.
        for (rows, columns) in
            [(14, 32), (28, 64), (10, 32), (19, 40), (33, 5), (4, 3), (1, 1), (16, 33), (22, 44), (9, 17)]
        {
            // Test both contiguous and strided terms.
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
