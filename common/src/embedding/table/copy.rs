//! Copies a table in blocks of records, for checkpoints, standbys and exports.

use std::ops::Range;

use bytemuck::cast_slice;
use xxhash_rust::xxh3::xxh3_64;

use super::{PreviousRows, Table};
use crate::embedding::record::{self, RecordKind};
use crate::embedding::record_map::RecordMap;
use crate::embedding::spec::TableSpec;
use crate::wire::TableBlock;

/// The number of buckets that one digest covers.
const DIGEST_BUCKETS: usize = 8;

impl Table {
    /// Returns a snapshot of the table, without the rows retained from the previous step. This copies no
    /// rows.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        self.snapshot_buckets(self.buckets())
    }

    /// Returns a snapshot of a range of buckets.
    ///
    /// # Panics
    /// Panics if this part of the table does not own all of `buckets`.
    #[must_use]
    pub fn snapshot_buckets(&self, buckets: Range<u32>) -> Self {
        let clone_buckets = |maps: &[RecordMap]| {
            maps[(buckets.start - self.buckets.start) as usize..][..buckets.len()].to_vec()
        };
        let (rows, candidates) = (clone_buckets(&self.rows), clone_buckets(&self.candidates));
        Self {
            spec: self.spec.clone(),
            buckets,
            rows,
            candidates,
            previous: None,
            sweep: Default::default(),
            ..*self
        }
    }

    fn maps(&self, kind: RecordKind) -> &[RecordMap] {
        match kind {
            RecordKind::Row => &self.rows,
            RecordKind::Candidate => &self.candidates,
            RecordKind::Previous => &[],
        }
    }

    /// The number of live rows or candidates. With expiry, this reads all of them.
    pub fn count(&self, kind: RecordKind) -> u64 {
        if kind == RecordKind::Row && self.spec.expire_after.is_none() {
            return self.stored_rows();
        }
        let liveness = self.liveness(kind, self.step);
        self.maps(kind).iter().flat_map(RecordMap::iter).filter(|stored| liveness.is_live(stored)).count()
            as u64
    }

    /// Whether no live row contains NaN or infinity.
    pub fn is_finite(&self) -> bool {
        let liveness = self.liveness(RecordKind::Row, self.step);
        let mut live = self.rows.iter().flat_map(RecordMap::iter).filter(|stored| liveness.is_live(stored));
        live.all(|stored| self.layout.weights(stored).iter().all(|weight| weight.is_finite()))
    }

    /// The live rows or candidates in blocks, ordered by bucket and then by id.
    pub fn records(&self, kind: RecordKind) -> impl Iterator<Item = Vec<u32>> + Send {
        self.records_at(kind, self.step)
    }

    fn records_at(&self, kind: RecordKind, step: u64) -> impl Iterator<Item = Vec<u32>> + Send {
        let liveness = self.liveness(kind, step);
        let mut sorted = self.maps(kind).iter().flat_map(move |map| {
            let live = map.iter().filter(|stored| liveness.is_live(stored));
            let mut live = Vec::from_iter(live.map(|stored| (record::id(stored), stored)));
            live.sort_unstable_by_key(|&(id, _)| id);
            live
        });
        std::iter::from_fn(move || {
            let block = sorted.by_ref().take(self.layout.block_records(kind)).map(|(_, stored)| stored);
            Some(Vec::from_iter(block).concat()).filter(|words| !words.is_empty())
        })
    }

    /// Returns the blocks from which [`TableAssembler`](crate::embedding::TableAssembler) rebuilds this part
    /// of the table.
    pub fn blocks(&self) -> Box<dyn Iterator<Item = TableBlock> + Send + '_> {
        let previous_step = self.previous.as_ref().map(|previous| previous.step);
        let block = |kind| move |words| TableBlock::Records { kind, words };
        // A row that has just expired is still part of the previous step.
        let rows = self.records_at(RecordKind::Row, previous_step.unwrap_or(self.step));
        let previous_words =
            self.layout.block_records(RecordKind::Previous) * self.layout.words(RecordKind::Previous);
        let previous = self.previous.iter().flat_map(move |previous| previous.records.chunks(previous_words));
        Box::new(
            std::iter::once(TableBlock::Begin { seed: self.seed, step: self.step, previous_step })
                .chain(rows.map(block(RecordKind::Row)))
                .chain(self.records(RecordKind::Candidate).map(block(RecordKind::Candidate)))
                .chain(previous.map(<[u32]>::to_vec).map(block(RecordKind::Previous))),
        )
    }

    /// The empty table that the first of the [`blocks`](Self::blocks) describes.
    pub(in crate::embedding) fn begin_copy(
        spec: TableSpec,
        buckets: Range<u32>,
        seed: u64,
        step: u64,
        previous_step: Option<u64>,
    ) -> Self {
        let previous = previous_step.map(|step| PreviousRows { step, records: Vec::new() });
        Self { previous, ..Self::new(spec, buckets, seed, step) }
    }

    /// Inserts the records that belong to this part of the table, and skips the rest. A row or candidate
    /// replaces any earlier one with the same id.
    pub fn insert(&mut self, kind: RecordKind, words: &[u32]) {
        for stored in words.chunks_exact(self.layout.words(kind)) {
            let id = record::id(stored);
            if !self.owns(id) {
                continue;
            }
            let bucket_index = self.bucket_index(id);
            match kind {
                RecordKind::Row => self.rows[bucket_index].entry(id).0.copy_from_slice(stored),
                RecordKind::Candidate => self.candidates[bucket_index].entry(id).0.copy_from_slice(stored),
                RecordKind::Previous => {
                    self.previous.iter_mut().for_each(|previous| previous.records.extend(stored))
                }
            }
        }
    }

    /// Hashes the live records in a few buckets, selected by `turn`. Consecutive turns cycle through the
    /// whole table.
    pub fn digest(&self, turn: u64) -> u64 {
        let groups = self.rows.len().div_ceil(DIGEST_BUCKETS).max(1);
        let live_records = |kind| {
            let liveness = self.liveness(kind, self.step);
            let maps = self.maps(kind).chunks(DIGEST_BUCKETS).nth(turn as usize % groups).unwrap_or_default();
            maps.iter().flat_map(RecordMap::iter).filter(move |stored| liveness.is_live(stored))
        };
        let hashes = live_records(RecordKind::Row)
            .chain(live_records(RecordKind::Candidate))
            .map(|stored| xxh3_64(cast_slice(stored)));
        hashes.fold(self.seed ^ self.step, u64::wrapping_add)
    }
}
