//! Chooses the rows of a table that are held out, by their contents.
//!
//! A row's *hash* is the wrapping sum of a term for each of its cells, so it does not depend on the order of the columns,
//! the letter case of their names or the format of the file. Its *key* also counts the identical rows before it, so that
//! those are divided like any others. The lowest sixth of all keys is for testing, and the highest keys are for validation.

use std::collections::BinaryHeap;

use rustc_hash::FxHashMap;
use windlass_common::embedding::mix;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Without a test file, one row in this many is held out for testing. MNIST has the same ratio.
pub const TEST_ONE_IN: u64 = 6;
/// The number of distinct rows whose copies are counted. Their table fits into a core's cache. The copies of any later row stay together.
const COUNTED_MAX: usize = 100_000;

/// The id or the term of a category. It has 63 bits, so that it is positive in a saved table.
#[inline(always)]
pub(super) fn category_id(seed: u64, value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, seed) >> 1
}

/// The term of a number, which is NaN if it is missing. `seed` is a hash of its column's name.
#[inline]
pub(super) fn number_term(seed: u64, number: f32) -> u64 {
    // Adding zero turns -0 into 0.
    let bits = if number.is_nan() { u32::MAX } else { (number + 0.0).to_bits() };
    (seed | 1).wrapping_mul(bits.into())
}

/// The term of a label, from its number or NaN, and the hash of its class.
pub(super) fn label_term(number: f32, class: u64) -> u64 {
    if number.is_finite() { number_term(mix(0), number) } else { class }
}

/// Sees each row once, and retains only those that may be held out.
#[derive(Debug, Default)]
pub(super) struct Holdout {
    /// The most test rows, and the number of validation rows.
    counts: [usize; 2],
    /// The key and the number of each candidate. The keys for validation are inverted.
    candidates: [BinaryHeap<(u64, u32)>; 2],
    /// The row that is tested on if no key is low enough.
    lowest: Option<(u64, u32)>,
    copies: FxHashMap<u64, u32>,
    rows: u32,
}

impl Holdout {
    pub(super) fn new(test_max: usize, validation: usize) -> Self {
        Self { counts: [test_max, validation], ..Self::default() }
    }

    pub(super) fn add(&mut self, hash: u64) {
        let copy = match self.copies.len() < COUNTED_MAX {
            true => Some(self.copies.entry(hash).or_default()),
            false => self.copies.get_mut(&hash),
        };
        let (key, row) =
            (mix(mix(hash) ^ copy.map_or(0, |count| std::mem::replace(count, *count + 1)) as u64), self.rows);
        self.rows = row.saturating_add(1);
        self.lowest = Some(self.lowest.map_or((key, row), |lowest| lowest.min((key, row))));
        let keys = [(key < u64::MAX / TEST_ONE_IN).then_some(key), Some(!key)];
        for ((key, heap), count) in keys.into_iter().zip(&mut self.candidates).zip(self.counts) {
            match key {
                Some(key) if heap.len() < count => heap.push((key, row)),
                Some(key) => heap
                    .peek_mut()
                    .filter(|top| key < top.0)
                    .into_iter()
                    .for_each(|mut top| *top = (key, row)),
                None => {}
            }
        }
    }

    /// The ascending numbers of the test rows and of the validation rows. A test set is never empty, and leaves a row
    /// to train on unless there is only one.
    pub(super) fn finish(mut self) -> [Vec<u32>; 2] {
        let test = &mut self.candidates[0];
        if test.len() == self.rows as usize {
            test.pop();
        }
        test.extend(self.lowest.filter(|_| test.is_empty() && self.counts[0] > 0));
        self.candidates.map(|heap| {
            let mut rows = Vec::from_iter(heap.into_iter().map(|(_, row)| row));
            rows.sort_unstable();
            rows
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held_out(hashes: &[u64], test_max: usize) -> [Vec<u64>; 2] {
        let mut holdout = Holdout::new(test_max, 50);
        hashes.iter().for_each(|&hash| holdout.add(hash));
        holdout.finish().map(|rows| rows.into_iter().map(|row| hashes[row as usize]).collect())
    }

    #[test]
    fn a_table_that_has_grown_holds_out_no_row_that_was_trained_on() {
        let (before, after) = (Vec::from_iter(0..6000), Vec::from_iter((0..9000).rev()));
        for (test_max, expected) in [(usize::MAX, 1400..1600), (300, 300..301)] {
            let (before, after) = (held_out(&before, test_max), held_out(&after, test_max));
            assert!(expected.contains(&after[0].len()) && after[1].len() == 50);
            for (before, after) in before.iter().zip(after) {
                assert!(after.iter().all(|row| *row >= 6000 || before.contains(row)));
            }
        }
    }

    #[test]
    fn identical_rows_are_divided_and_no_set_is_empty() {
        let [test, _] = held_out(&[1, 2, 3].repeat(1200), usize::MAX);
        assert!((1..=3).all(|row| (160..240).contains(&test.iter().filter(|&&other| other == row).count())));
        assert!((0..200).all(|row| held_out(&[row, 1000], usize::MAX)[0].len() == 1));
    }
}
