//! Chooses the rows that are held out, by arithmetic on their numbers and without a list.

use windlass_common::embedding::mix;
use windlass_common::plan::Plan;

/// A set of rows that is held out of the training files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// The test set of a run without a test file.
    Test,
    /// The rows of `--validation`.
    Validation,
}

/// Divides `rows` into `count` nearly equal ranges, and holds out a pseudorandom row of each.
#[derive(Clone, Copy, Debug)]
struct Holdout {
    rows: u64,
    count: u64,
}

impl Holdout {
    /// The held-out row of a range.
    fn held(self, range: u64) -> u64 {
        let [start, end] = [range, range + 1].map(|range| range * self.rows / self.count);
        start + mix(range ^ self.rows << 32) % (end - start)
    }

    /// The row that has `index` other remaining rows before it.
    fn remaining(self, index: u64) -> u64 {
        if self.count == 0 {
            return index;
        }
        // The first r ranges have floor(r (rows - count) / count) remaining rows.
        let range = ((index + 1) * self.count - 1) / (self.rows - self.count);
        index + range + u64::from(index + range >= self.held(range))
    }
}

/// Maps the examples of the training, validation and test sets to the rows of the training files.
#[derive(Clone, Copy, Debug)]
pub(super) struct Splits {
    test: Holdout,
    /// This applies to the rows that `test` leaves.
    validation: Holdout,
}

impl Splits {
    pub(super) fn of_plan(plan: &Plan) -> Self {
        Self::new(
            plan.data.train_examples,
            plan.data.validation,
            plan.hashed().map_or(0, |hashed| hashed.test_rows),
        )
    }

    fn new(train: u64, validation: u64, test: u64) -> Self {
        Self {
            test: Holdout { rows: train + validation + test, count: test },
            validation: Holdout { rows: train + validation, count: validation },
        }
    }

    pub(super) fn training_row(self, example: u64) -> u64 {
        self.test.remaining(self.validation.remaining(example))
    }

    /// The rows of a split, in ascending order.
    pub(super) fn held_out_rows(self, split: Split) -> impl Iterator<Item = u64> {
        let Self { test, validation } = self;
        (0..if split == Split::Test { test.count } else { validation.count }).map(move |index| match split {
            Split::Test => test.held(index),
            Split::Validation => test.remaining(validation.held(index)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_is_in_exactly_one_set() {
        for (train, validation, test) in (0..8000).map(|n| (1 + n % 40, n / 40 % 20, n / 800)) {
            let splits = Splits::new(train, validation, test);
            let mut rows = Vec::from_iter((0..train).map(|example| splits.training_row(example)));
            assert!(rows.is_sorted());
            rows.extend(splits.held_out_rows(Split::Test).chain(splits.held_out_rows(Split::Validation)));
            rows.sort_unstable();
            assert!(rows.into_iter().eq(0..train + validation + test), "{splits:?}");
        }
    }
}
