//! Provides multiply-add operations that are fused on CPUs with FMA, and unfused elsewhere.

use crate::kernels::sparse::WORD_BITS;

/// A multiply-add implementation. Kernels are compiled for both implementations, and the CPU's features
/// determine which one runs.
pub trait MultiplyAdd {
    /// Returns `sum + a * b`.
    fn add(sum: f32, a: f32, b: f32) -> f32;
}

/// Fused multiply-add (FMA), which rounds once. Not every CPU supports it.
#[derive(Clone, Copy, Debug)]
pub struct Fused;

/// A separate multiplication and addition, each of which rounds.
#[derive(Clone, Copy, Debug)]
pub struct Unfused;

impl MultiplyAdd for Fused {
    #[inline(always)]
    fn add(sum: f32, a: f32, b: f32) -> f32 {
        a.mul_add(b, sum)
    }
}

impl MultiplyAdd for Unfused {
    #[inline(always)]
    fn add(sum: f32, a: f32, b: f32) -> f32 {
        sum + a * b
    }
}

/// Adds `value` times each term to the corresponding sum.
#[inline(always)]
fn add_terms<M: MultiplyAdd, const W: usize>(sums: &mut [f32; W], value: f32, terms: &[f32; W]) {
    // Use an index instead of `zip`. Without link-time optimization, each step of a `zip` is a function call,
    // which spills the sums from their registers.
    for i in 0..W {
        sums[i] = M::add(sums[i], value, terms[i]);
    }
}

/// Aligned storage for `WORD_BITS` rows of `P` floats. If `P` is a multiple of 16, each row starts on a cache
/// line boundary, so no vector straddles two lines.
#[derive(Debug)]
#[repr(align(64))]
pub struct AlignedRows<const P: usize>(pub [[f32; P]; WORD_BITS]);

/// Adds `value` times each element of `row` to the corresponding sum.
///
/// The first `W` sums and the remaining `V` sums are separate arrays, because the compiler keeps those in
/// registers but would not do so for one combined array.
#[inline(always)]
pub fn add_row<M: MultiplyAdd, const W: usize, const V: usize, const B: usize>(
    sums: &mut ([f32; W], [f32; V]),
    value: f32,
    row: &[f32; B],
) {
    const { assert!(W + V == B, "there must be one sum per element of the row") };
    add_terms::<M, W>(&mut sums.0, value, row.first_chunk().expect("it is as long"));
    add_terms::<M, V>(&mut sums.1, value, row.last_chunk().expect("it is as long"));
}
