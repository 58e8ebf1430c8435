//! Streams examples with hashed features from text files, in bounded memory.
//!
//! The launcher [`scan`]s the training files once, and puts their index and the held-out rows in the plan. A row's number
//! then decides which worker reads it, and a `ShuffledStream` can begin at any position. Only a
//! partition other than iid needs the examples in memory.

mod clients;
mod encoder;
mod examples;
mod holdout;
mod identity;
mod labels;
mod libsvm;
mod norms;
mod reader;
mod scan;
mod shuffle;
mod spool;
#[cfg(test)]
mod tests;
mod training_files;

use std::cell::RefCell;
use std::path::PathBuf;

use windlass_common::plan::Plan;

use super::{DataError, TableFile};
use crate::rows::Unlabeled;
pub use clients::ClientRows;
use encoder::Encoders;
pub use examples::{ExampleSequence, TrainingExamples};
pub use holdout::Split;
pub use identity::{digest, indexed_copy};
pub use labels::{LabelKind, is_continuous};
pub use norms::SquaredNorms;
use reader::{ExampleReader, FileFormat};
pub use scan::{Scan, scan};
use windlass_models::SparseBatch;

pub use shuffle::{decompression_factor, part_size};
pub use spool::shared_rows_variable;
pub use training_files::TrainingFiles;

/// Examples are passed on once they have this many features, counting the label as one.
const BATCH_FEATURES: usize = 1 << 18;

/// The examples that a model is applied to.
#[derive(Clone, Debug)]
pub enum ExampleSource {
    /// Rows that are held out of the training data at this path.
    HeldOut(PathBuf, Split),
    /// All rows of these files.
    Labeled(Vec<TableFile>),
    /// All rows of these files, which need no labels, with the name or position of a column to carry along.
    Unlabeled(Vec<TableFile>, Option<String>),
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
        let mut make_room = |batch: &mut SparseBatch, cells: &mut Vec<String>| {
            if batch.feature_count() + batch.len() >= BATCH_FEATURES {
                visit(batch, cells);
                batch.clear();
                cells.clear();
            }
            count += 1;
        };
        let (files, mut carried) = match self {
            Self::Labeled(files) => (&files[..], None),
            Self::Unlabeled(files, carried) => (&files[..], Some(carried.clone())),
            Self::HeldOut(path, split) => {
                let files = TrainingFiles::new(plan, path);
                let mut cursor = files.cursor(Vec::new());
                for row in split.rows(plan) {
                    make_room(&mut batch, &mut cells);
                    match files
                        .spool
                        .as_ref()
                        .map(RefCell::borrow_mut)
                        .filter(|spool| spool.offset_of(&(row..row + 1)).is_some())
                    {
                        Some(mut spool) => spool.read(&files, row..row + 1, row..row + 1, &mut batch)?,
                        None => cursor.read(row)?.encode(&mut batch)?,
                    }
                }
                cursor.close()?;
                (&[][..], None)
            }
        };
        let encoders = Encoders::new(plan);
        for file in files {
            let format = FileFormat::detect(file, plan, &encoders, carried.as_ref().map(Option::as_deref))?;
            carried = carried.map(|flag| format.rows.name_of(format.carried).or(flag));
            let mut reader = ExampleReader::at_start(format)?;
            while reader.rows.advance()? {
                make_room(&mut batch, &mut cells);
                cells.extend(reader.format.carried.map(|column| reader.rows.cell(column)));
                reader.encode(&mut batch)?;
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
