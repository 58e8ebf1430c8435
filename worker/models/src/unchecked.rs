//! Reads two matrices side by side in a loop, after a single check that all of it is there.
//!
//! A turn of the loop is a dozen multiply-adds. A check in each turn takes as long as three of them, and
//! registers that the sums need (docs/internals/optimization-notes.md).

#![allow(unsafe_code, reason = "a check in each turn takes up to a quarter of a product's time")]

use std::marker::PhantomData;

/// In each turn, P values of one matrix, some distance apart, and W consecutive values of the other.
#[derive(Debug)]
pub(super) struct Turns<'a, const P: usize, const W: usize> {
    left: usize,
    a: Column<'a, P>,
    a_step: usize,
    b: *const f32,
    b_step: usize,
}

/// P values of a matrix.
#[derive(Clone, Copy, Debug)]
pub(super) struct Column<'a, const P: usize> {
    first: *const f32,
    stride: usize,
    of: PhantomData<&'a [f32]>,
}

impl<'a, const P: usize, const W: usize> Turns<'a, P, W> {
    /// Makes `count` turns. Turn k reads the values a[k * a_step + p * stride] and b[k * b_step + w].
    ///
    /// # Panics
    /// If the last of these values is not there.
    #[inline(always)]
    pub(super) fn new(
        count: usize,
        (a, a_step, stride): (&'a [f32], usize, usize),
        (b, b_step): (&'a [f32], usize),
    ) -> Self {
        if let Some(last) = count.checked_sub(1) {
            let end = |step: usize, reach: Option<usize>| last.checked_mul(step)?.checked_add(reach?);
            let of_a = end(a_step, (P - 1).checked_mul(stride));
            assert!(of_a.is_some_and(|at| at < a.len()), "all that is read of the one matrix is there");
            assert!(end(b_step, Some(W)).is_some_and(|end| end <= b.len()), "and of the other");
        }
        let a = Column { first: a.as_ptr(), stride, of: PhantomData };
        Self { left: count, a, a_step, b: b.as_ptr(), b_step }
    }
}

impl<'a, const P: usize, const W: usize> Iterator for Turns<'a, P, W> {
    type Item = (Column<'a, P>, [f32; W]);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        // SAFETY: `new` has checked that the last turn's values are in the matrix. Those of the turns before
        // lie before them.
        let b = unsafe { self.b.cast::<[f32; W]>().read() };
        let a = self.a;
        // After the last turn these may point beyond the matrices, where nothing is read any more.
        self.a.first = a.first.wrapping_add(self.a_step);
        self.b = self.b.wrapping_add(self.b_step);
        Some((a, b))
    }
}

impl<const P: usize> Column<'_, P> {
    /// The value for this row of a tile.
    #[inline(always)]
    pub(super) fn of_row(&self, row: usize) -> f32 {
        assert!(row < P, "a tile has {P} rows");
        // SAFETY: as above. `new` has checked the value of the last row in the last turn.
        unsafe { self.first.add(row * self.stride).read() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is read in each turn of three: three values a stride apart, and two that follow each other.
    fn read(a: &[f32], stride: usize, b: &[f32]) -> Vec<([f32; 3], [f32; 2])> {
        let turns = Turns::<3, 2>::new(3, (a, 2, stride), (b, 4));
        turns.map(|(a, b)| ([0, 1, 2].map(|row| a.of_row(row)), b)).collect()
    }

    #[test]
    fn each_turn_reads_its_values() {
        let numbers: Vec<f32> = (0..20).map(|number| number as f32).collect();
        let expected =
            [([0.0, 5.0, 10.0], [0.0, 1.0]), ([2.0, 7.0, 12.0], [4.0, 5.0]), ([4.0, 9.0, 14.0], [8.0, 9.0])];
        // The last value of either is the last that is there.
        assert_eq!(read(&numbers[..15], 5, &numbers[..10]), expected);
        assert_eq!(Turns::<3, 2>::new(0, (&[], 2, 5), (&[], 4)).count(), 0);
    }

    #[test]
    fn what_is_not_there_is_found_before_it_is_read() {
        let numbers = [0.0; 20];
        let fails = |a: usize, stride: usize, b: usize| {
            std::panic::catch_unwind(|| read(&numbers[..a], stride, &numbers[..b])).is_err()
        };
        assert!(!fails(15, 5, 10));
        assert!(fails(14, 5, 10) && fails(15, 5, 9) && fails(15, 6, 10) && fails(0, 5, 10));
        assert!(fails(15, usize::MAX / 2 + 1, 10), "a stride that wraps around");
        let wraps = || Turns::<3, 2>::new(3, (&numbers, usize::MAX / 2 + 1, 1), (&numbers, 0)).count();
        assert!(std::panic::catch_unwind(wraps).is_err());
    }
}
