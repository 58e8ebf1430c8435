//! Holds the decoded rows of Parquet files in a temporary file.
//!
//! A stream reads up to 32 places of the data in turns. A Parquet reader at each would need its own page and dictionary
//! of every column, and reopening one decodes those again. One reader therefore passes all places, and saves their rows.
//! If the rows of the launcher's scan fit, it shares them with the workers on its node, which then decode nothing.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use bytemuck::{cast_slice, cast_slice_mut, pod_read_unaligned};
use parking_lot::Mutex;
use windlass_common::plan::{IndexedFile, Plan};
use windlass_models::SparseBatch;
use xxhash_rust::xxh3::xxh3_64;

use super::TrainingFiles;
use super::encoder::{Encoders, FeatureEncoder};
use super::labels::{LabelStatistics, LabelWords};
use crate::DataError;

/// The size of the file. Beyond it, the data takes several passes.
const SPOOL_BYTES: u64 = if cfg!(test) { 1 << 17 } else { 1 << 30 };
const BUFFER_WORDS: usize = 1 << 16;
/// A shared file begins with a hash of all that its rows depend on.
const KEY_BYTES: u64 = 8;
const SHARED_VARIABLE: &str = "WINDLASS_DECODED_ROWS";

/// The rows of this process's latest scan.
static SHARED: Mutex<Option<Arc<File>>> = Mutex::new(None);

/// The environment variable through which a child process finds the rows that this process has decoded.
pub fn shared_rows_variable() -> Option<(&'static str, String)> {
    let descriptor = SHARED.lock().as_ref()?.as_raw_fd();
    Some((SHARED_VARIABLE, format!("/proc/{}/fd/{descriptor}", std::process::id())))
}

fn key(plan: &Plan, files: &[IndexedFile]) -> [u8; KEY_BYTES as usize] {
    let (data, numeric) = (&plan.data, plan.hashed().map(|hashed| Vec::from_iter(hashed.numeric.keys())));
    let inputs = (
        files,
        &data.label_column,
        &data.schema.features,
        numeric,
        data.schema.decimal,
        plan.has_legacy_tables(),
    );
    xxh3_64(format!("{inputs:?}").as_bytes()).to_le_bytes()
}

/// Writes a new file. A row has 32 bits for each number and 64 for each category, and then its label.
#[derive(Debug)]
pub(super) struct SpoolWriter {
    file: File,
    bytes: u64,
    buffer: Vec<u32>,
}

impl SpoolWriter {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { file: tempfile::tempfile()?, bytes: KEY_BYTES, buffer: Vec::new() })
    }

    #[inline]
    pub(super) fn push(&mut self, encoder: &FeatureEncoder, word: u64) {
        match encoder.is_numeric() {
            true => self.buffer.push(word as u32),
            false => self.buffer.extend_from_slice(&[word as u32, (word >> 32) as u32]),
        }
    }

    /// Returns whether the file is still within its limit.
    pub(super) fn finish_row(&mut self, label: LabelWords) -> io::Result<bool> {
        self.buffer.extend_from_slice(cast_slice(&label));
        if self.buffer.len() >= BUFFER_WORDS {
            self.flush()?;
        }
        Ok(self.bytes + 4 * self.buffer.len() as u64 <= SPOOL_BYTES)
    }

    /// Offers the file, which has all rows of these files, to this process and its children.
    pub(super) fn share(mut self, plan: &Plan, files: &[IndexedFile]) {
        let written = self.flush().and_then(|()| self.file.write_all_at(&key(plan, files), 0));
        *SHARED.lock() = written.ok().map(|()| Arc::new(self.file));
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(cast_slice(&self.buffer), self.bytes)?;
        self.bytes += 4 * self.buffer.drain(..).len() as u64;
        Ok(())
    }
}

/// Some ranges of the rows of the training files.
#[derive(Debug, Default)]
pub(super) struct Spool {
    file: Option<Arc<File>>,
    /// The ranges, in the order of the file.
    held: Vec<Range<u64>>,
    words: Vec<u32>,
}

impl Spool {
    /// The shared file if it has the plan's rows, and otherwise an empty spool.
    pub(super) fn new(plan: &Plan) -> Self {
        let inherited = || {
            let path = std::env::var_os(SHARED_VARIABLE).map(PathBuf::from).filter(|path| path.is_file())?;
            File::open(path).ok().map(Arc::new)
        };
        let (Some(hashed), Some(file)) = (plan.hashed(), SHARED.lock().clone().or_else(inherited)) else {
            return Self::default();
        };
        let mut found = [0; KEY_BYTES as usize];
        match file.read_exact_at(&mut found, 0).is_ok() && found == key(plan, &hashed.files) {
            true => Self { file: Some(file), held: Vec::from([0..hashed.rows(); 1]), words: Vec::new() },
            false => Self::default(),
        }
    }

    /// The number of rows before these in the file, if it has them.
    pub(super) fn offset_of(&self, rows: &Range<u64>) -> Option<u64> {
        let index = self.held.iter().position(|held| held.start <= rows.start && rows.end <= held.end)?;
        Some(
            self.held[..index].iter().map(|held| held.end - held.start).sum::<u64>() + rows.start
                - self.held[index].start,
        )
    }

    /// Appends ascending rows to a batch. They are within `span`, which the file must have.
    pub(super) fn read(
        &mut self,
        files: &TrainingFiles<'_>,
        span: Range<u64>,
        rows: impl Iterator<Item = u64>,
        batch: &mut SparseBatch,
    ) -> Result<(), DataError> {
        let (file, offset) =
            self.file.as_ref().zip(self.offset_of(&span)).expect("the rows have been loaded");
        let (encoders, width) = (&files.encoders, row_words(&files.encoders));
        self.words.resize((span.end - span.start) as usize * width, 0);
        file.read_exact_at(cast_slice_mut(&mut self.words), KEY_BYTES + offset * 4 * width as u64)
            .map_err(failed)?;
        for row in rows {
            let mut words = &self.words[(row - span.start) as usize * width..][..width];
            for encoder in &encoders.features {
                let high = if encoder.is_numeric() { 0 } else { u64::from(words[1]) << 32 };
                encoder.push(high | u64::from(words[0]), batch);
                words = &words[if encoder.is_numeric() { 1 } else { 2 }..];
            }
            let unknown = || {
                DataError::invalid(
                    &files.path,
                    None,
                    "a label does not fit the plan",
                    "run `windlass plan` again",
                )
            };
            batch.finish_row(
                encoders.labels.decode(pod_read_unaligned(cast_slice(words))).ok_or_else(unknown)?,
            );
        }
        Ok(())
    }

    /// Makes the file have some rows of each stripe, and as many as fit of those that will be needed next. `pieces` has
    /// those rows, and the whole stripe.
    pub(super) fn load(
        &mut self,
        files: &TrainingFiles<'_>,
        pieces: &[[Range<u64>; 2]],
    ) -> Result<(), DataError> {
        if pieces.iter().all(|[piece, _]| self.offset_of(piece).is_some()) {
            return Ok(());
        }
        let capacity = SPOOL_BYTES / (4 * row_words(&files.encoders) as u64);
        let (share, rows) =
            (capacity / pieces.len() as u64, files.plan.hashed().map_or(0, |hashed| hashed.rows()));
        let mut ranges =
            Vec::from_iter(pieces.iter().map(|[piece, stripe]| match stripe.end - stripe.start <= share {
                true => stripe.clone(),
                false => piece.start..(piece.start + share).clamp(piece.end, stripe.end),
            }));
        ranges.sort_unstable_by_key(|range| range.start);
        // A worker that needs other stripes than its first ones trains one client after another.
        if !self.held.is_empty() && rows <= capacity {
            ranges = Vec::from([0..rows; 1]);
        }
        *self = Self::default();
        let (mut writer, mut labels) = (SpoolWriter::new().map_err(failed)?, LabelStatistics::default());
        let mut cursor = files.cursor(ranges.clone());
        for row in ranges.iter().cloned().flatten() {
            let reader = cursor.read(row)?;
            reader.read_words(|encoder, word| writer.push(encoder, word))?;
            writer.finish_row(labels.add(reader)?).map_err(failed)?;
        }
        cursor.close()?;
        writer.flush().map_err(failed)?;
        (self.file, self.held) = (Some(Arc::new(writer.file)), ranges);
        Ok(())
    }
}

fn row_words(encoders: &Encoders) -> usize {
    let features = encoders.features.iter().map(|encoder| if encoder.is_numeric() { 1 } else { 2 });
    features.sum::<usize>() + size_of::<LabelWords>() / 4
}

fn failed(source: io::Error) -> DataError {
    DataError::Spool { source }
}
