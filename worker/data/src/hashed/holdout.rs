//! Maps the examples of the training, validation and test sets to the rows of the training files.

use std::ops::Range;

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

/// The rows that are not held out.
#[derive(Debug)]
pub(super) struct RemainingRows {
    /// The number of remaining rows before each held-out one.
    before: Vec<u64>,
}

impl RemainingRows {
    pub(super) fn for_training(plan: &Plan) -> Self {
        let mut held = [Split::Test, Split::Validation].map(|split| split.rows(plan)).concat();
        held.sort_unstable();
        Self::without(held)
    }

    fn without(held: Vec<u64>) -> Self {
        Self { before: held.into_iter().zip(0..).map(|(row, earlier)| row.saturating_sub(earlier)).collect() }
    }

    /// The row that has `index` other remaining rows before it.
    pub(super) fn row(&self, index: u64) -> u64 {
        index + self.before.partition_point(|&before| before <= index) as u64
    }

    /// The same for consecutive indices.
    pub(super) fn rows(&self, indices: Range<u64>) -> impl Iterator<Item = u64> {
        let mut skipped = self.row(indices.start) - indices.start;
        indices.map(move |index| {
            skipped +=
                self.before[skipped as usize..].iter().take_while(|&&before| before <= index).count() as u64;
            index + skipped
        })
    }
}

impl Split {
    /// Its rows, in ascending order.
    pub(super) fn rows(self, plan: &Plan) -> Vec<u64> {
        let Some(hashed) = plan.hashed() else { return Vec::new() };
        if !plan.has_legacy_tables() {
            let rows = if self == Self::Test { &hashed.test_set } else { &hashed.validation_set };
            return rows.0.iter().copied().map(u64::from).collect();
        }
        let (validation, others) = (plan.data.validation, plan.data.train_examples + plan.data.validation);
        let test = by_position(others + hashed.test_rows, hashed.test_rows);
        if self == Self::Test {
            return test;
        }
        let remaining = RemainingRows::without(test);
        by_position(others, validation).into_iter().map(|index| remaining.row(index)).collect()
    }
}

/// Divides `rows` into `count` nearly equal ranges, and returns a pseudorandom row of each.
fn by_position(rows: u64, count: u64) -> Vec<u64> {
    let pick = |range: u64| {
        let [start, end] = [range, range + 1].map(|range| range * rows / count);
        start + mix(range ^ rows << 32) % (end - start)
    };
    (0..count).map(pick).collect()
}
