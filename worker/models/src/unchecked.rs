//! Iterates over the operands of a matrix product with a single bounds check up front.
//!
//! One iteration performs about a dozen multiply-adds. A bounds check in every iteration would cost as much
//! as three of them, and would occupy registers that the accumulators need
//! (docs/internals/optimization-notes.md).

#![allow(unsafe_code, reason = "a check in each turn takes up to a quarter of a product's time")]

use std::marker::PhantomData;

/// An iterator that yields `P` strided elements of one matrix together with `W` consecutive elements of
/// another.
#[derive(Debug)]
pub(super) struct OperandIter<'a, const P: usize, const W: usize> {
    /// The number of iterations left.
    remaining: usize,
    /// The `P` elements of the left matrix that the next iteration yields.
    a: StridedColumn<'a, P>,
    /// The number of elements by which each iteration advances in the left matrix.
    a_step: usize,
    /// A pointer to the `W` elements of the right matrix that the next iteration yields.
    b: *const f32,
    /// The number of elements by which each iteration advances in the right matrix.
    b_step: usize,
}

/// A view of `P` matrix elements that are `stride` apart.
#[derive(Clone, Copy, Debug)]
pub(super) struct StridedColumn<'a, const P: usize> {
    /// A pointer to the element in row 0.
    first: *const f32,
    stride: usize,
    /// Ties `first` to the borrow of the matrix that it points into.
    lifetime: PhantomData<&'a [f32]>,
}

impl<'a, const P: usize, const W: usize> OperandIter<'a, P, W> {
    /// Creates an iterator with `count` iterations. Iteration `k` reads `a[k * a_step + p * stride]` and
    /// `b[k * b_step + w]`.
    ///
    /// # Panics
    /// If the last of these elements is out of bounds in either matrix.
    #[inline(always)]
    pub(super) fn new(
        count: usize,
        (a, a_step, stride): (&'a [f32], usize, usize),
        (b, b_step): (&'a [f32], usize),
    ) -> Self {
        if let Some(last) = count.checked_sub(1) {
            let end = |step: usize, reach: Option<usize>| last.checked_mul(step)?.checked_add(reach?);
            let last_a_index = end(a_step, (P - 1).checked_mul(stride));
            assert!(
                last_a_index.is_some_and(|at| at < a.len()),
                "all reads of the left matrix must be in bounds"
            );
            assert!(
                end(b_step, Some(W)).is_some_and(|end| end <= b.len()),
                "all reads of the right matrix must be in bounds"
            );
        }
        let a = StridedColumn { first: a.as_ptr(), stride, lifetime: PhantomData };
        Self { remaining: count, a, a_step, b: b.as_ptr(), b_step }
    }
}

impl<'a, const P: usize, const W: usize> Iterator for OperandIter<'a, P, W> {
    type Item = (StridedColumn<'a, P>, [f32; W]);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1)?;
        // SAFETY: `new` checked that the elements of the last iteration are in bounds, and earlier iterations
        // never read at higher offsets.
        let b = unsafe { self.b.cast::<[f32; W]>().read() };
        let a = self.a;
        // After the last iteration these pointers may be out of bounds, but they are not read again.
        self.a.first = a.first.wrapping_add(self.a_step);
        self.b = self.b.wrapping_add(self.b_step);
        Some((a, b))
    }
}

impl<const P: usize> StridedColumn<'_, P> {
    /// Returns the element for the given row of a tile.
    #[inline(always)]
    pub(super) fn get(&self, row: usize) -> f32 {
        assert!(row < P, "a tile has {P} rows");
        // SAFETY: `row` is below `P`, and `OperandIter::new` checked that the highest offset, that of the
        // last row in the last iteration, is in bounds.
        unsafe { self.first.add(row * self.stride).read() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects three iterations, each with three strided elements of `a` and two consecutive elements of
    /// `b`.
    fn read(a: &[f32], stride: usize, b: &[f32]) -> Vec<([f32; 3], [f32; 2])> {
        let operands = OperandIter::<3, 2>::new(3, (a, 2, stride), (b, 4));
        operands.map(|(a, b)| ([0, 1, 2].map(|row| a.get(row)), b)).collect()
    }

    #[test]
    fn each_iteration_reads_its_operands() {
        let numbers: Vec<f32> = (0..20).map(|number| number as f32).collect();
        let expected =
            [([0.0, 5.0, 10.0], [0.0, 1.0]), ([2.0, 7.0, 12.0], [4.0, 5.0]), ([4.0, 9.0, 14.0], [8.0, 9.0])];
        // The last iteration reads the last element of each slice.
        assert_eq!(read(&numbers[..15], 5, &numbers[..10]), expected);
        assert_eq!(OperandIter::<3, 2>::new(0, (&[], 2, 5), (&[], 4)).count(), 0);
    }

    #[test]
    fn out_of_bounds_range_panics_before_reading() {
        let numbers = [0.0; 20];
        let fails = |a: usize, stride: usize, b: usize| {
            std::panic::catch_unwind(|| read(&numbers[..a], stride, &numbers[..b])).is_err()
        };
        assert!(!fails(15, 5, 10));
        assert!(fails(14, 5, 10) && fails(15, 5, 9) && fails(15, 6, 10) && fails(0, 5, 10));
        assert!(fails(15, usize::MAX / 2 + 1, 10), "a stride that wraps around");
        let wraps = || OperandIter::<3, 2>::new(3, (&numbers, usize::MAX / 2 + 1, 1), (&numbers, 0)).count();
        assert!(std::panic::catch_unwind(wraps).is_err());
    }
}
