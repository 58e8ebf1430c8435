//! Takes subsets of a dataset, such as the examples held out for validation.

use super::holdout::{Holdout, TEST_ONE_IN};
use super::partition::permutation;
use super::{Data, DataError, Dataset, Features, Groups};

/// The seed for held-out examples. It is fixed, so that the same examples are held out in every run and on
/// every machine.
const HOLD_OUT_SEED: u64 = 0;

/// Returns the ascending indices of the examples that are held out, and of the rest. Those are a test set, or so many
/// for `validation`. Without the `hashes` of a table's rows, they are a prefix of a permutation that depends only on the
/// number of `examples`, which has 32 bits.
pub(super) fn hold_out(examples: usize, hashes: &[u64], validation: Option<usize>) -> (Vec<u32>, Vec<u32>) {
    let mut held = if hashes.is_empty() {
        let count = validation.unwrap_or((examples / TEST_ONE_IN as usize).max(1));
        permutation(HOLD_OUT_SEED, examples as u32)[..count].to_vec()
    } else {
        let mut holdout = validation.map_or(Holdout::new(usize::MAX, 0), |count| Holdout::new(0, count));
        hashes.iter().for_each(|&hash| holdout.add(hash));
        holdout.finish().concat()
    };
    held.sort_unstable();
    let mut skipped = held.iter().peekable();
    let rest = (0..examples as u32).filter(|example| skipped.next_if_eq(&example).is_none()).collect();
    (held, rest)
}

impl Dataset {
    /// Returns the examples at `indices`, in that order, as a dataset with the same classes. Groups that
    /// become empty are dropped.
    ///
    /// # Panics
    /// If `indices` is empty or an index is out of range.
    pub fn subset(&self, indices: &[u32]) -> Self {
        let features = match &self.features {
            Features::Bytes(values) => Features::Bytes(gather_rows(values, self.feature_count, indices)),
            Features::Floats(values) => Features::Floats(gather_rows(values, self.stored_width(), indices)),
        };
        let labels = indices.iter().map(|&index| self.labels[index as usize]).collect();
        let groups = self.groups.as_ref().map(|groups| groups.subset(indices));
        Self {
            groups,
            hashes: indices.iter().filter_map(|&index| self.hashes.get(index as usize).copied()).collect(),
            feature_count: self.feature_count,
            one_hot: self.one_hot.clone(),
            ..Self::new(features, labels, self.classes)
        }
    }

    /// Splits off a test set or so many validation examples, without groups, and returns the rest and those. The rest takes over what
    /// there is to report about the files.
    pub(super) fn split_off_held_out(self, validation: Option<usize>) -> (Self, Self) {
        let (held, rest) = hold_out(self.len(), &self.hashes, validation);
        let (held, rest) = (Self { groups: None, ..self.subset(&held) }, self.subset(&rest));
        (Self { warnings: self.warnings, filled_cells: self.filled_cells, ..rest }, held)
    }
}

impl Groups {
    fn subset(&self, indices: &[u32]) -> Self {
        let of_example: Vec<u32> = indices.iter().map(|&index| self.of_example[index as usize]).collect();
        let mut present = vec![false; self.names.len()];
        for &group in &of_example {
            present[group as usize] = true;
        }
        let counts = present
            .iter()
            .scan(0, |next, &present| Some(std::mem::replace(next, *next + u32::from(present))));
        let renumbered = Vec::from_iter(counts);
        let names = self.names.iter().zip(&present).filter(|&(_, &present)| present);
        Self {
            column: self.column.clone(),
            of_example: of_example.iter().map(|&group| renumbered[group as usize]).collect(),
            names: names.map(|(name, _)| name.clone()).collect(),
        }
    }
}

impl Data {
    /// Replaces the test set with `examples` examples that are removed from the training set.
    ///
    /// Both sets stay in file order. The data's fingerprint changes.
    ///
    /// # Errors
    /// If `examples` is 0, or would leave no training examples.
    pub fn hold_out_validation(self, examples: u64) -> Result<Self, DataError> {
        let found = self.train.len();
        if examples == 0 || examples >= found as u64 {
            return Err(DataError::Validation { sought: examples, found, source_path: self.source });
        }
        let (train, test) = self.train.split_off_held_out(Some(examples as usize));
        Ok(Self { train, test, ..self })
    }
}

fn gather_rows<T: Copy>(values: &[T], width: usize, indices: &[u32]) -> Vec<T> {
    let mut rows = Vec::with_capacity(indices.len() * width);
    for &index in indices {
        rows.extend_from_slice(&values[index as usize * width..][..width]);
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::path::PathBuf;

    fn data(examples: u32) -> Data {
        let features = (0..examples).flat_map(|i| [i as f32, -(i as f32)]).collect();
        let train = Dataset::new(Features::Floats(features), (0..examples).map(|i| i % 3).collect(), 3);
        let test = Dataset::new(Features::Floats(vec![9.0, 9.0]), vec![0], 3);
        Data { train, test, source: PathBuf::from("some/folder"), names: Default::default() }
    }

    proptest! {
        #[test]
        fn validation_examples_come_out_of_the_training_set(examples in 2_u32..200, held in 1_u64..200) {
            prop_assume!(held < u64::from(examples));
            let whole = data(examples);
            let cut = whole.clone().hold_out_validation(held).unwrap();
            prop_assert_eq!((cut.train.len(), cut.test.len() as u64), ((examples - held as u32) as usize, held));
            let mut numbers = vec![];
            for part in [&cut.train, &cut.test] {
                let Features::Floats(values) = &part.features else { unreachable!() };
                let first: Vec<u32> = values.iter().step_by(2).map(|&value| value as u32).collect();
                prop_assert!(first.is_sorted());
                prop_assert_eq!(&whole.train.subset(&first), part);
                numbers.extend(first);
            }
            numbers.sort_unstable();
            prop_assert_eq!(numbers, (0..examples).collect::<Vec<_>>());
        }
    }

    #[test]
    fn smaller_validation_set_is_subset_of_larger() {
        let (few, _) = hold_out(1000, &[], Some(100));
        let (many, _) = hold_out(1000, &[], Some(300));
        assert!(few.iter().all(|example| many.contains(example)));
        assert_ne!(few, (0..100).collect::<Vec<_>>());
    }

    #[test]
    fn invalid_holdout_size_is_reported() {
        let error = |held| data(10).hold_out_validation(held).unwrap_err().to_string();
        assert_eq!(
            error(10),
            "cannot hold out 10 examples for validation: some/folder has 10 training examples; hint: hold out 1 to 9"
        );
        assert!(error(0).starts_with("cannot hold out 0 examples"));
        let error = data(1).hold_out_validation(1).unwrap_err().to_string();
        assert!(
            error.ends_with("has 1 training examples; hint: provide at least 2 training examples"),
            "{error}"
        );
        assert!(data(10).hold_out_validation(9).is_ok());
    }

    #[test]
    fn a_subset_of_bytes_keeps_its_bytes_and_drops_empty_groups() {
        let whole =
            Dataset::new(Features::Bytes((0..8).collect()), vec![0, 1, 2, 1], 3).with_groups(Groups {
                column: "writer".into(),
                of_example: vec![2, 0, 1, 2],
                names: vec!["a".into(), "b".into(), "c".into()],
            });
        let part = whole.subset(&[3, 1]);
        assert_eq!(part.features, Features::Bytes(vec![6, 7, 2, 3]));
        assert_eq!((part.labels(), part.classes()), (&[1, 1][..], 3));
        let groups = part.groups().unwrap();
        assert_eq!((&groups.of_example[..], &groups.names[..]), (&[1, 0][..], &["a".into(), "c".into()][..]));
    }
}
