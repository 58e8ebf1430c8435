//! Adds a product to a sum, rounded once where the processor can do that, and twice elsewhere.

use crate::kernels::sparse::WORD_BITS;

/// Adds a product to a sum. Kernels are compiled for both ways, and the processor decides which is used.
pub trait MultiplyAdd {
    /// `sum + a b`.
    fn add(sum: f32, a: f32, b: f32) -> f32;
}

/// One operation that rounds once. Not every processor has it.
#[derive(Clone, Copy, Debug)]
pub struct Fused;

/// Two operations, each of which rounds.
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

/// Adds `value` times each term to the sum at its place.
#[inline(always)]
fn add_terms<M: MultiplyAdd, const W: usize>(sums: &mut [f32; W], value: f32, terms: &[f32; W]) {
    // Without link-time optimisation each step of a `zip` is a call, for which the sums leave their
    // registers. An index avoids that.
    for i in 0..W {
        sums[i] = M::add(sums[i], value, terms[i]);
    }
}

/// Memory for as many rows as a word has bits. If P is a multiple of 16, each row begins at a cache line, and
/// no vector lies across two.
#[derive(Debug)]
#[repr(align(64))]
pub struct AlignedRows<const P: usize>(pub [[f32; P]; WORD_BITS]);

/// Adds `value` times each value of a row to the sum at its place. The first W and the other V sums are
/// arrays of their own, because the compiler keeps each of them in registers, but not one array of both.
#[inline(always)]
pub fn add_row<M: MultiplyAdd, const W: usize, const V: usize, const B: usize>(
    sums: &mut ([f32; W], [f32; V]),
    value: f32,
    row: &[f32; B],
) {
    const { assert!(W + V == B, "each has its sum") };
    add_terms::<M, W>(&mut sums.0, value, row.first_chunk().expect("it is as long"));
    add_terms::<M, V>(&mut sums.1, value, row.last_chunk().expect("it is as long"));
}
