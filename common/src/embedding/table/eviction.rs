//! Removes the records that have expired, and those beyond the row limit.
//!
//! Every access checks for expiry, so the sweep only frees memory, and its timing never affects a result.

use super::Table;
use crate::blob::even_part;
use crate::embedding::record::{self, COUNT_OFFSET, RecordKind};
use crate::embedding::record_map::RecordMap;
use crate::embedding::spec::TableSpec;

/// The number of records that the sweep visits per updated id, in addition to `SWEPT_PER_UPDATE` per update.
/// At this rate, expired records make up less than a fifth of a table whose ids are all new.
const SWEPT_PER_ID: usize = 4;
/// The number of records that the sweep may visit per update, before adding the per-id budget.
const SWEPT_PER_UPDATE: usize = 64;
/// A full bucket evicts an extra `limit / HEADROOM_DIVISOR` records, so that it rarely needs to be scanned.
const HEADROOM_DIVISOR: usize = 16;

/// Decides whether a stored record is live. Expired records and already admitted candidates are dead.
#[derive(Clone, Copy)]
pub(super) struct Liveness {
    /// Whether the records being checked are admission candidates rather than rows.
    is_candidate: bool,
    /// Records whose last step is this one or earlier have expired.
    expired_through: Option<u64>,
}

impl Liveness {
    pub(super) fn new(spec: &TableSpec, kind: RecordKind, step: u64) -> Self {
        let expired_through = spec.expire_after.and_then(|steps| step.checked_sub(steps));
        Self { is_candidate: kind == RecordKind::Candidate, expired_through }
    }

    pub(super) fn is_live(self, stored: &[u32]) -> bool {
        let is_admitted = self.is_candidate && stored[COUNT_OFFSET] == 0;
        !is_admitted && self.expired_through.is_none_or(|step| record::last_step(stored) > step)
    }

    fn is_always_live(self) -> bool {
        !self.is_candidate && self.expired_through.is_none()
    }
}

/// The position of the incremental sweep that frees dead records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SweepCursor {
    /// The next bucket to sweep, as an index into `Table::rows`.
    next: usize,
    /// The number of records that the sweep may still visit.
    budget: usize,
}

impl Table {
    /// Frees the dead records of the next few buckets. `ids` is the number of ids in the upcoming update.
    pub(super) fn sweep(&mut self, ids: usize) {
        if self.spec.expire_after.is_none() && self.spec.admit_after == 1 {
            return;
        }
        let liveness = [RecordKind::Row, RecordKind::Candidate].map(|kind| self.liveness(kind, self.step));
        let (SweepCursor { next, budget }, buckets) = (&mut self.sweep, self.rows.len());
        *budget += SWEPT_PER_UPDATE + SWEPT_PER_ID * ids;
        for _ in 0..buckets {
            let maps = [&mut self.rows[*next], &mut self.candidates[*next]];
            let Some(rest) = budget.checked_sub(1 + maps[0].len() + maps[1].len()) else { return };
            for (map, liveness) in maps.into_iter().zip(liveness) {
                // Rebuilding a map that a snapshot shares would take memory instead of freeing it.
                if !(liveness.is_always_live()
                    || map.is_shared()
                    || map.iter().all(|stored| liveness.is_live(stored)))
                {
                    map.retain(|stored| liveness.is_live(stored));
                }
            }
            (*next, *budget) = ((*next + 1) % buckets, rest);
        }
        *budget = 0;
    }

    /// Enforces the row limit on the buckets of these ids, after their update.
    pub(super) fn evict(&mut self, ids: &[u64]) {
        let Some(max_rows) = self.spec.max_rows else { return };
        let [row_liveness, candidate_liveness] =
            [RecordKind::Row, RecordKind::Candidate].map(|kind| self.liveness(kind, self.step));
        let previous_liveness = self.liveness(RecordKind::Row, self.step - 1);
        for &id in ids {
            let (bucket_index, limit) = (
                self.bucket_index(id),
                even_part(max_rows, self.spec.bucket_count(), self.spec.bucket_of(id)).len(),
            );
            shrink(&mut self.candidates[bucket_index], limit, candidate_liveness, |_| {});
            shrink(&mut self.rows[bucket_index], limit, row_liveness, |row| {
                if let Some(previous) = self.previous.as_mut().filter(|_| previous_liveness.is_live(row)) {
                    previous.records.extend_from_slice(&row[..self.layout.words(RecordKind::Previous)]);
                }
            });
        }
    }
}

/// If more than `limit` records are live, evicts the least recently updated ones. In a tie, the lowest id is
/// evicted first.
fn shrink(map: &mut RecordMap, limit: usize, liveness: Liveness, mut on_removal: impl FnMut(&[u32])) {
    if map.len() <= limit {
        return;
    }
    let recency = |stored: &[u32]| (record::last_step(stored), record::id(stored));
    let mut live = Vec::from_iter(map.iter().filter(|stored| liveness.is_live(stored)).map(recency));
    let oldest_retained = match live.len().saturating_sub(limit) {
        0 => (0, 0),
        excess => *live.select_nth_unstable(excess + limit / HEADROOM_DIVISOR).1,
    };
    map.retain(|stored| {
        let is_retained = liveness.is_live(stored) && recency(stored) >= oldest_retained;
        if !is_retained {
            on_removal(stored);
        }
        is_retained
    });
}
