//! Retains the parameters at evaluation points, so that observers have time to fetch them.
//!
//! `EvaluationSnapshots` holds a bounded number of snapshots and evicts the oldest first, so a slow observer
//! misses points instead of delaying training. A request for a future point waits until the point is reached
//! or training ends.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use windlass_common::embedding::Tables;
use windlass_common::plan::{Plan, Training};

use super::{SNAPSHOT_BUDGET_BYTES, WAITING_NOTICE_INTERVAL_S};
use crate::shard::event::{Effect, Reply};
use crate::store::Snapshot;
use crate::{SessionId, Time};

/// The minimum capacity for evaluation snapshots, regardless of the model's size.
pub const SNAPSHOTS_MIN: u64 = 2;
/// The maximum number of evaluation snapshots retained. The oldest is evicted first. Each costs at most one
/// copy of the parameters.
pub const SNAPSHOTS_MAX: u64 = 256;
/// The maximum number of observers that may wait for an evaluation point at the same time.
pub const SNAPSHOT_WAITERS_MAX: usize = 64;

/// The parameter snapshots at recent evaluation points. A point's snapshot is the first version whose
/// position, in examples or rounds, has reached [that of the point](Training::evaluation_position).
#[derive(Debug)]
pub(crate) struct EvaluationSnapshots {
    training: Training,
    capacity: usize,
    /// The first evaluation point for which a snapshot is taken.
    first_point: u64,
    /// The snapshots with their evaluation points, oldest first.
    retained: VecDeque<(u64, Snapshot)>,
    /// The embedding tables at the retained points. `table_bytes_max` is this shard's memory budget for them.
    tables: BTreeMap<u64, Arc<Tables>>,
    table_bytes_max: Option<u64>,
    /// The point that each observer has pulled last, with its tables. These outlive eviction, or else an
    /// evaluation that is slower than training could never look up all of its rows.
    pinned: BTreeMap<SessionId, (u64, Arc<Tables>)>,
    /// The next evaluation point for which a snapshot is due.
    next_point: u64,
    /// The observers that are waiting for a future evaluation point, by stream.
    waiters: BTreeMap<SessionId, Waiter>,
    /// Whether training has ended, so that no further point will be reached.
    has_ended: bool,
}

/// An observer that is waiting for an evaluation point.
#[derive(Debug)]
struct Waiter {
    /// The number of the requested evaluation point.
    point: u64,
    /// The last time that the observer was notified that the point has not been reached.
    notified_at: Time,
}

impl EvaluationSnapshots {
    /// Creates an empty set with room for `capacity` snapshots, clamped to the range from `SNAPSHOTS_MIN` to
    /// `SNAPSHOTS_MAX`.
    pub(crate) fn new(plan: &Plan, capacity: u64) -> Self {
        let first_point = u64::from(!plan.has_snapshots());
        let capacity = capacity.clamp(SNAPSHOTS_MIN, SNAPSHOTS_MAX) as usize;
        Self {
            training: plan.training,
            capacity,
            first_point,
            retained: VecDeque::new(),
            tables: BTreeMap::new(),
            table_bytes_max: plan
                .has_tables()
                .then(|| SNAPSHOT_BUDGET_BYTES / u64::from(plan.cluster.shards())),
            pinned: BTreeMap::new(),
            next_point: first_point,
            waiters: BTreeMap::new(),
            has_ended: false,
        }
    }

    /// Resets the snapshots for a shard that resumes at `position`. Earlier evaluation points are no longer
    /// available.
    pub(crate) fn resume_at(&mut self, position: u64) {
        self.retained.clear();
        self.tables.clear();
        self.pinned.clear();
        self.next_point = self.training.evaluation_point(position).max(self.first_point);
    }

    /// The number of retained snapshots.
    pub(crate) fn len(&self) -> usize {
        self.retained.len()
    }

    /// The retained points after `point`, newest first, with the time at which each was reached.
    pub(crate) fn points_after(&self, point: u64) -> impl Iterator<Item = (u64, Time)> {
        self.retained
            .iter()
            .rev()
            .map(|(point, snapshot)| (*point, snapshot.updated_at))
            .take_while(move |(p, _)| *p > point)
    }

    /// The embedding tables at a point that is still retained, or that this observer has pulled last.
    pub(crate) fn tables(&self, session: SessionId, point: u64) -> Option<&Tables> {
        match self.pinned.get(&session) {
            Some((pinned, tables)) if *pinned == point => Some(tables),
            _ => self.tables.get(&point).map(Arc::as_ref),
        }
    }

    /// Whether the next evaluation point has been reached.
    pub(crate) fn is_due(&self, position: u64) -> bool {
        !self.has_ended && self.training.evaluation_point(position) >= self.next_point
    }

    /// Retains a snapshot for the evaluation point that `position` has reached.
    pub(crate) fn insert(
        &mut self,
        position: u64,
        snapshot: Snapshot,
        tables: &Tables,
        out: &mut Vec<Effect>,
    ) {
        let point = self.training.evaluation_point(position);
        if let Some(bytes_max) = self.table_bytes_max {
            self.capacity =
                self.capacity.min((bytes_max / tables.bytes().max(1)).max(SNAPSHOTS_MIN) as usize);
            self.tables.insert(point, Arc::new(tables.snapshot()));
        }
        while self.retained.len() >= self.capacity {
            self.retained.pop_front();
            self.tables.pop_first();
        }
        self.retained.push_back((point, snapshot));
        self.next_point = point + 1;
        self.answer_waiters(out);
    }

    /// Records that no further evaluation point will be reached.
    pub(crate) fn end(&mut self, out: &mut Vec<Effect>) {
        self.has_ended = true;
        self.answer_waiters(out);
    }

    pub(crate) fn handle_request(
        &mut self,
        now: Time,
        session: SessionId,
        point: u64,
        out: &mut Vec<Effect>,
    ) {
        self.pinned.remove(&session);
        if self.waiters.len() >= SNAPSHOT_WAITERS_MAX && !self.waiters.contains_key(&session) {
            out.push(Effect::Reply { session, reply: Reply::NoSnapshot { next: None } });
            return;
        }
        self.waiters.insert(session, Waiter { point, notified_at: now });
        self.answer_waiters(out);
    }

    /// Periodically notifies waiting observers that the shard is alive but has not reached their evaluation
    /// point.
    pub(crate) fn notify_waiters(&mut self, now: Time, position: u64, out: &mut Vec<Effect>) {
        let is_due = |waiter: &Waiter| now.seconds_since(waiter.notified_at) >= WAITING_NOTICE_INTERVAL_S;
        for (&session, waiter) in self.waiters.iter_mut().filter(|(_, w)| is_due(w)) {
            waiter.notified_at = now;
            out.push(Effect::Reply {
                session,
                reply: Reply::SnapshotPending { point: waiter.point, position },
            });
        }
    }

    /// Removes all waiting observers, because their streams have closed.
    pub(crate) fn clear_waiters(&mut self) {
        self.waiters.clear();
        self.pinned.clear();
    }

    pub(crate) fn remove_waiter(&mut self, session: SessionId) {
        self.waiters.remove(&session);
        self.pinned.remove(&session);
    }

    fn answer_waiters(&mut self, out: &mut Vec<Effect>) {
        let (retained, next, ended) = (&self.retained, self.next_point, self.has_ended);
        self.waiters.retain(|&session, &mut Waiter { point, .. }| {
            let reply = match retained.iter().find(|(p, _)| *p == point) {
                Some((_, snapshot)) => Reply::Parameters {
                    step: snapshot.step,
                    snapshot: snapshot.clone(),
                    have: None,
                    slices: Vec::new(),
                    clients: Vec::new(),
                    in_place: false,
                },
                None if point >= next && !ended => return true,
                None => Reply::NoSnapshot { next: retained.iter().map(|(p, _)| *p).find(|&p| p > point) },
            };
            if let Some(tables) = self.tables.get(&point) {
                self.pinned.insert(session, (point, Arc::clone(tables)));
            }
            out.push(Effect::Reply { session, reply });
            false
        });
    }
}
