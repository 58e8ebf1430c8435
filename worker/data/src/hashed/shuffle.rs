//! Divides the training examples into parts, and shuffles a part in bounded memory.
//!
//! The examples are cut into consecutive *stripes*, which are dealt to the parts in turn. Each fill of the shuffle
//! buffer takes the same fraction of every stripe of the part, so it is a sample of the whole data, even if the
//! files are sorted. The examples at a position depend only on the plan, so a stream needs no saved state.

use std::ops::Range;

use windlass_common::plan::Plan;
use windlass_common::rng::{Rng, RngPurpose};

use super::training_files::{RowCursor, TrainingFiles};
use crate::DataError;
use windlass_models::SparseBatch;

/// The number of stripes of all parts together, and the limits for one part. Each has an open file.
const STRIPES: u64 = 256;
const STRIPES_PER_PART: std::ops::RangeInclusive<u64> = 8..=32;
/// How much compressed data all stripes together may skip, unless the data is larger than that anyway.
const SKIPPED_BYTES: u64 = 1 << 30;

/// The bytes in all files, and the mean bytes to decompress before a stripe begins.
fn total_and_skipped_bytes(plan: &Plan) -> (f64, f64) {
    let sizes = plan
        .hashed()
        .into_iter()
        .flat_map(|hashed| &hashed.files)
        .map(|file| (file, file.end().bytes as f64));
    let total: f64 = sizes.clone().map(|(_, bytes)| bytes).sum();
    (
        total,
        sizes
            .filter(|(file, _)| file.sequential)
            .fold(0.0, |sum, (_, bytes)| sum + bytes / total * bytes / 2.0),
    )
}

fn stripe_count(plan: &Plan, parts: u32) -> u64 {
    let (parts, (total, skipped)) = (u64::from(parts), total_and_skipped_bytes(plan));
    let affordable = (total.max(SKIPPED_BYTES as f64) / skipped.max(1.0)) as u64;
    let wanted = (STRIPES / parts).clamp(*STRIPES_PER_PART.start(), *STRIPES_PER_PART.end());
    parts * wanted.min(affordable / parts).max(1)
}

/// How many times the data is decompressed in an epoch, if that is enough to slow a run down.
pub fn decompression_factor(plan: &Plan, parts: u32) -> Option<f64> {
    let (total, skipped) = total_and_skipped_bytes(plan);
    let skipped = skipped * stripe_count(plan, parts) as f64;
    (skipped > 2.0 * total.max(SKIPPED_BYTES as f64)).then_some(1.0 + skipped / total)
}

/// The number of examples in one of so many parts.
pub fn part_size(plan: &Plan, part: u32, parts: u32) -> u64 {
    plan.data.train_examples.saturating_sub(part.into()).div_ceil(parts.into())
}

/// An endless sequence of the examples in some parts, in which each occurs once per epoch.
pub(super) struct ShuffledStream<'a> {
    seed: u64,
    /// Distinguishes the order from that of other streams.
    first_part: u32,
    files: &'a TrainingFiles<'a>,
    /// The examples of each stripe, with its reader.
    stripes: Vec<(Range<u64>, RowCursor<'a>)>,
    /// The number of examples before each fill of an epoch, and finally that of the whole epoch.
    fill_starts: Vec<u64>,
    /// The examples of one fill, their shuffled order, and the epoch and the fill that these belong to.
    buffer: SparseBatch,
    order: Vec<u32>,
    loaded: Option<(u64, usize)>,
}

impl<'a> ShuffledStream<'a> {
    /// The stream of the parts `own`, out of `parts`. Each part must have an example.
    pub(super) fn new(files: &'a TrainingFiles<'a>, own: &[u32], parts: u32) -> Self {
        let plan = files.plan;
        let (count, examples) = (stripe_count(plan, parts), plan.data.train_examples);
        let start = |stripe: u64| stripe * (examples / count) + stripe.min(examples % count);
        let numbers = own.iter().flat_map(|&part| (u64::from(part)..count).step_by(parts as usize));
        let stripes = Vec::from_iter(
            numbers.map(|stripe| (start(stripe)..start(stripe + 1), files.cursor(Vec::new()))),
        );
        let lengths = || stripes.iter().map(|(examples, _)| examples.end - examples.start);
        let fills = lengths().sum::<u64>().div_ceil(plan.hashed().map_or(1, |hashed| hashed.shuffle_rows));
        Self {
            seed: plan.seed,
            first_part: own[0],
            files,
            fill_starts: (0..=fills)
                .map(|fill| lengths().map(|length| length * fill / fills).sum())
                .collect(),
            stripes,
            buffer: SparseBatch::default(),
            order: Vec::new(),
            loaded: None,
        }
    }

    /// The number of examples in one epoch.
    pub(super) fn epoch_len(&self) -> u64 {
        self.fill_starts[self.fill_starts.len() - 1]
    }

    /// Replaces the contents of a batch with the examples at these positions.
    pub(super) fn read(
        &mut self,
        mut positions: Range<u64>,
        batch: &mut SparseBatch,
    ) -> Result<(), DataError> {
        batch.clear();
        while !positions.is_empty() {
            let (epoch, offset) = (positions.start / self.epoch_len(), positions.start % self.epoch_len());
            let fill = self.fill_starts.partition_point(|&start| start <= offset) - 1;
            self.load(epoch, fill)?;
            let rest = &self.order[(offset - self.fill_starts[fill]) as usize..];
            let rows = &rest[..rest.len().min((positions.end - positions.start) as usize)];
            batch.push_rows_of(&self.buffer, rows);
            positions.start += rows.len() as u64;
        }
        Ok(())
    }

    fn load(&mut self, epoch: u64, fill: usize) -> Result<(), DataError> {
        let fills = self.fill_starts.len() as u64 - 1;
        match self.loaded {
            Some(loaded) if loaded == (epoch, fill) => return Ok(()),
            Some((_, loaded)) if loaded == fill => {}
            _ => self.read_fill(fill as u64, fills)?,
        }
        self.order.clear();
        self.order.extend(0..self.buffer.len() as u32);
        let purpose = RngPurpose::Shuffle { worker: self.first_part, pass: epoch * fills + fill as u64 };
        Rng::new(self.seed, purpose).shuffle(&mut self.order);
        self.loaded = Some((epoch, fill));
        Ok(())
    }

    fn read_fill(&mut self, fill: u64, fills: u64) -> Result<(), DataError> {
        self.buffer.clear();
        let piece = |stripe: &Range<u64>| {
            let [start, end] =
                [fill, fill + 1].map(|fill| stripe.start + (stripe.end - stripe.start) * fill / fills);
            start..end
        };
        if let Some(spool) = &self.files.spool {
            let (mut spool, examples) = (spool.borrow_mut(), &self.files.examples);
            let span = |range: &Range<u64>| examples.row(range.start)..examples.row(range.end - 1) + 1;
            let stripes =
                self.stripes.iter().map(|(stripe, _)| stripe).filter(|stripe| !piece(stripe).is_empty());
            spool.load(
                self.files,
                &Vec::from_iter(stripes.clone().map(|stripe| [span(&piece(stripe)), span(stripe)])),
            )?;
            return stripes.map(piece).try_for_each(|piece| {
                spool.read(self.files, span(&piece), examples.rows(piece), &mut self.buffer)
            });
        }
        for (stripe, cursor) in &mut self.stripes {
            self.files
                .examples
                .rows(piece(stripe))
                .try_for_each(|row| cursor.read(row)?.encode(&mut self.buffer))?;
            if fill + 1 == fills {
                cursor.close()?;
            }
        }
        Ok(())
    }
}
