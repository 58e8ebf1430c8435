//! Looks up and updates the rows in a range of one table's hash buckets.

mod copy;
mod eviction;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::record::{self, COUNT_OFFSET, RecordKind, RecordLayout};
use super::record_map::{PREFETCH_IDS, RecordMap, prefetch};
use super::spec::TableSpec;
use eviction::{Liveness, SweepCursor};

/// An embedding table, or one shard's part of it. A clone shares the rows, and does not see later updates.
#[derive(Clone, Debug)]
pub struct Table {
    spec: Arc<TableSpec>,
    /// The lengths of the parts of each record, derived from `spec`.
    layout: RecordLayout,
    /// The seed from which new rows are initialized.
    seed: u64,
    /// The number of updates so far.
    step: u64,
    /// The range of hash buckets that this part of the table owns.
    buckets: Range<u32>,
    /// The weights and optimizer state of the admitted ids, in one map per owned bucket.
    rows: Vec<RecordMap>,
    /// The occurrence counts of the ids that are waiting for a row, in one map per owned bucket.
    candidates: Vec<RecordMap>,
    /// The undo log from which `lookup_previous` reads rows as they were before an update.
    previous: Option<PreviousRows>,
    /// The progress of the incremental scan that frees expired records and admitted candidates.
    sweep: SweepCursor,
}

/// An undo log for looking up rows as they were at an earlier step.
#[derive(Clone, Debug, Default)]
struct PreviousRows {
    /// The table's update count when this log was started.
    step: u64,
    /// The old weights of the rows that were changed or evicted after `step`. If an id occurs twice, its
    /// first record is used.
    records: Vec<u32>,
}

impl Table {
    /// Creates an empty table that owns `buckets`, with its update count set to `step`.
    pub fn new(spec: TableSpec, buckets: Range<u32>, seed: u64, step: u64) -> Self {
        let layout = spec.layout();
        let maps = |kind| vec![RecordMap::new(layout.words(kind)); buckets.len()];
        let (rows, candidates) = (maps(RecordKind::Row), maps(RecordKind::Candidate));
        Self {
            spec: Arc::new(spec),
            layout,
            seed,
            step,
            buckets,
            rows,
            candidates,
            previous: None,
            sweep: SweepCursor::default(),
        }
    }

    /// Creates an empty table that owns all hash buckets.
    pub fn unsharded(spec: TableSpec, seed: u64, step: u64) -> Self {
        let buckets = 0..spec.bucket_count();
        Self::new(spec, buckets, seed, step)
    }

    /// The table's settings.
    pub fn spec(&self) -> &TableSpec {
        &self.spec
    }

    /// The seed of the initial rows.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// The number of updates so far.
    pub fn step(&self) -> u64 {
        self.step
    }

    /// The hash buckets that this part of the table owns.
    pub fn buckets(&self) -> Range<u32> {
        self.buckets.clone()
    }

    /// Whether an id belongs to this part of the table.
    pub fn owns(&self, id: u64) -> bool {
        self.buckets.contains(&self.spec.bucket_of(id))
    }

    /// The number of rows in memory, including expired ones that have not been freed yet.
    pub fn stored_rows(&self) -> u64 {
        self.rows.iter().map(|rows| rows.len() as u64).sum()
    }

    /// Returns the number of bytes allocated for rows, optimizer state, candidates and indexes.
    pub fn bytes(&self) -> u64 {
        self.rows.iter().chain(&self.candidates).map(|map| (size_of_val(map) + map.bytes()) as u64).sum()
    }

    /// Returns the rows of `ids`, concatenated.
    ///
    /// # Panics
    /// Panics if an id does not belong to this part of the table.
    pub fn lookup(&self, ids: &[u64]) -> Vec<f32> {
        self.lookup_at(ids, self.step)
    }

    /// Like [`lookup`](Self::lookup), but returns the rows as they were at the last call to
    /// [`retain_previous`](Self::retain_previous).
    pub fn lookup_previous(&self, ids: &[u64]) -> Vec<f32> {
        let Some(PreviousRows { step, records }) = &self.previous else { return self.lookup(ids) };
        let mut changed = BTreeMap::new();
        for old in records.chunks_exact(self.layout.words(RecordKind::Previous)) {
            changed.entry(record::id(old)).or_insert(self.layout.weights(old));
        }
        let mut rows = self.lookup_at(ids, *step);
        for (id, row) in ids.iter().zip(rows.chunks_exact_mut(self.layout.dim)) {
            changed.get(id).inspect(|old| row.copy_from_slice(old));
        }
        rows
    }

    fn lookup_at(&self, ids: &[u64], step: u64) -> Vec<f32> {
        let (liveness, dim) = (self.liveness(RecordKind::Row, step), self.layout.dim);
        let mut rows = vec![0.0; ids.len() * dim];
        for (ids, rows) in ids.chunks(PREFETCH_IDS).zip(rows.chunks_mut(PREFETCH_IDS * dim)) {
            self.prefetch(ids);
            for (&id, row) in ids.iter().zip(rows.chunks_exact_mut(dim)) {
                match self.rows[self.bucket_index(id)].get(id).filter(|stored| liveness.is_live(stored)) {
                    Some(stored) => row.copy_from_slice(self.layout.weights(stored)),
                    None => self.spec.fill_initial(self.seed, id, row),
                }
            }
        }
        rows
    }

    /// Keeps the current rows readable through [`lookup_previous`](Self::lookup_previous), for one update.
    pub fn retain_previous(&mut self) {
        let previous = self.previous.get_or_insert_default();
        previous.step = self.step;
        previous.records.clear();
    }

    /// Takes one optimizer step. `ids` must be distinct, and `gradients` has a row for each.
    ///
    /// # Panics
    /// If an id does not belong to this part.
    pub fn update(&mut self, ids: &[u64], gradients: &[f32], learning_rate: f32) {
        self.sweep(ids.len());
        let dim = self.layout.dim;
        let mut scratch = vec![0.0; dim];
        for (ids, gradients) in ids.chunks(PREFETCH_IDS).zip(gradients.chunks(PREFETCH_IDS * dim)) {
            self.prefetch(ids);
            for (&id, gradient) in ids.iter().zip(gradients.chunks_exact(dim)) {
                if self.admit(id) {
                    self.update_row(id, gradient, learning_rate, &mut scratch);
                }
            }
        }
        self.step += 1;
        self.evict(ids);
    }

    /// Counts a step that contains this id. Returns whether the id has a row or now gets one.
    fn admit(&mut self, id: u64) -> bool {
        let bucket_index = self.bucket_index(id);
        let [row_liveness, candidate_liveness] =
            [RecordKind::Row, RecordKind::Candidate].map(|kind| self.liveness(kind, self.step));
        if self.spec.admit_after == 1
            || self.rows[bucket_index].get(id).is_some_and(|row| row_liveness.is_live(row))
        {
            return true;
        }
        let (candidate, _) = self.candidates[bucket_index].entry(id);
        let count =
            if candidate_liveness.is_live(candidate) { candidate[COUNT_OFFSET].saturating_add(1) } else { 1 };
        let is_admitted = count >= self.spec.admit_after;
        candidate[COUNT_OFFSET] = if is_admitted { 0 } else { count };
        record::set_last_step(candidate, self.step + 1);
        is_admitted
    }

    fn update_row(&mut self, id: u64, gradient: &[f32], learning_rate: f32, scratch: &mut [f32]) {
        let (bucket_index, liveness) = (self.bucket_index(id), self.liveness(RecordKind::Row, self.step));
        let (row, is_new) = self.rows[bucket_index].entry(id);
        if is_new || !liveness.is_live(row) {
            let (weights, state) = self.layout.floats_mut(row);
            self.spec.fill_initial(self.seed, id, weights);
            state.fill(0.0);
        }
        if let Some(previous) = &mut self.previous {
            previous.records.extend_from_slice(&row[..self.layout.words(RecordKind::Previous)]);
        }
        let (weights, state) = self.layout.floats_mut(row);
        scratch.copy_from_slice(weights);
        self.spec.optimizer.step(scratch, weights, state, gradient, learning_rate);
        if self.layout.has_step {
            record::set_last_step(row, self.step + 1);
        }
    }

    /// Returns the index of an id's bucket in `rows` and `candidates`.
    fn bucket_index(&self, id: u64) -> usize {
        (self.spec.bucket_of(id) - self.buckets.start) as usize
    }

    fn liveness(&self, kind: RecordKind, step: u64) -> Liveness {
        Liveness::new(&self.spec, kind, step)
    }

    fn prefetch(&self, ids: &[u64]) {
        prefetch(ids, |id| &self.rows[self.bucket_index(id)]);
    }
}
