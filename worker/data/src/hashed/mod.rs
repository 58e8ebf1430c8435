//! Streams examples with hashed features from text files, in bounded memory.
//!
//! The launcher [`scan`]s the training files once, and puts their index in the plan. A row's number then decides
//! whether it is held out and which worker reads it, and a `ShuffledStream` can begin at any position. Only a
//! partition other than iid needs the examples in memory.

mod clients;
mod encoder;
mod examples;
mod holdout;
mod identity;
mod labels;
mod norms;
mod reader;
mod scan;
mod shuffle;
#[cfg(test)]
mod tests;
mod training_files;

use std::path::PathBuf;

use windlass_common::plan::Plan;

use super::DataError;
use crate::rows::Unlabeled;
pub use clients::ClientRows;
pub use examples::{ExampleSequence, TrainingExamples};
pub use holdout::Split;
use holdout::Splits;
pub use identity::{digest, indexed_copy};
pub use labels::{LabelKind, is_continuous};
pub use norms::SquaredNorms;
use reader::{ExampleReader, FileFormat};
pub use scan::{Scan, scan};
use windlass_models::SparseBatch;

pub use shuffle::{decompression_factor, part_size};
pub use training_files::TrainingFiles;

/// Examples are passed on once they have this many features, counting the label as one.
const BATCH_FEATURES: usize = 1 << 18;

/// The examples that a model is applied to.
#[derive(Clone, Debug)]
pub enum ExampleSource {
    /// Rows that are held out of the training data at this path.
    HeldOut(PathBuf, Split),
    /// All rows of these files.
    Labeled(Vec<PathBuf>),
    /// All rows of these files, which need no labels, with the name or position of a column to carry along.
    Unlabeled(Vec<PathBuf>, Option<String>),
}

impl ExampleSource {
    /// Calls `visit` with consecutive batches, and with their cells of the column that is carried along. Returns
    /// warnings about the rows that were skipped.
    ///
    /// # Errors
    /// If a file is unreadable, has a malformed row, or has no examples.
    pub fn read(
        &self,
        plan: &Plan,
        visit: &mut dyn FnMut(&mut SparseBatch, &[String]),
    ) -> Result<Vec<String>, DataError> {
        let mut unlabeled = Unlabeled::default();
        let (mut batch, mut cells, mut count) = (SparseBatch::default(), Vec::new(), 0);
        let mut add = |reader: &mut ExampleReader, carried: Option<usize>| {
            if batch.feature_count() + batch.len() >= BATCH_FEATURES {
                visit(&mut batch, &cells);
                batch.clear();
                cells.clear();
            }
            count += 1;
            cells.extend(carried.map(|column| reader.rows.cell(column)));
            reader.encode(&mut batch)
        };
        let (files, carried) = match self {
            Self::Labeled(files) => (&files[..], None),
            Self::Unlabeled(files, carried) => (&files[..], carried.as_deref()),
            Self::HeldOut(path, split) => {
                let mut cursor = TrainingFiles::new(plan, path).cursor();
                for row in Splits::of_plan(plan).held_out_rows(*split) {
                    add(cursor.read(row)?, None)?;
                }
                cursor.close()?;
                (&[][..], None)
            }
        };
        for file in files {
            let format = FileFormat::detect(file, plan, matches!(self, Self::Labeled(_)))?;
            let carried = carried.map(|column| format.find_column(column)).transpose()?;
            let mut reader = ExampleReader::at_start(format)?;
            while reader.rows.advance()? {
                add(&mut reader, carried)?;
            }
            unlabeled.add(&reader.rows.unlabeled);
        }
        if count == 0 {
            return Err(unlabeled.no_examples(&files.first().cloned().unwrap_or_default()));
        }
        visit(&mut batch, &cells);
        Ok(Vec::from_iter(unlabeled.warning()))
    }

    /// Returns a random sample of at most `limit` examples, the number of all examples, and the warnings of
    /// [`Self::read`].
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn sample_with_warnings(
        &self,
        plan: &Plan,
        limit: usize,
    ) -> Result<(SparseBatch, u64, Vec<String>), DataError> {
        // Each example has a pseudorandom key, and the sample has those whose key is at most `key_max`.
        let (mut sample, mut keys, mut key_max, mut count) =
            (SparseBatch::default(), Vec::new(), u64::MAX, 0);
        let warnings = self.read(plan, &mut |batch, _| {
            for row in 0..batch.len() {
                let key = windlass_common::embedding::mix(count);
                count += 1;
                if key <= key_max {
                    sample.push_row_of(batch, row);
                    keys.push(key);
                }
            }
            while sample.len() > limit {
                key_max -= key_max / 4;
                let larger = std::mem::take(&mut sample);
                (0..larger.len())
                    .filter(|&row| keys[row] <= key_max)
                    .for_each(|row| sample.push_row_of(&larger, row));
                keys.retain(|&key| key <= key_max);
            }
        })?;
        Ok((sample, count, warnings))
    }
}
