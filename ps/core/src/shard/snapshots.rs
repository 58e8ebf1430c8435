//! Keeps the values at evaluation points until an observer has had time to fetch them.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::embedding::Tables;
use windlass_common::plan::{CUSTOM_MODEL, Plan};

use super::{SNAPSHOT_BUDGET_BYTES, WAITING_NOTICE_INTERVAL_S};
use crate::shard::event::{Effect, Reply};
use crate::store::Snapshot;
use crate::{SessionId, Time};

/// Fewest evaluation points kept, however large the model.
pub const SNAPSHOTS_MIN: u64 = 2;
/// Most evaluation points kept; the oldest is dropped first. Each costs at most one copy of the values.
pub const SNAPSHOTS_MAX: u64 = 256;
/// Observers that may wait for a point at once.
pub const SNAPSHOT_WAITERS_MAX: usize = 64;

/// The values at evaluation points. Point n is the first version whose position, in examples or rounds, is at
/// least n times `interval`.
#[derive(Debug)]
pub(crate) struct EvaluationSnapshots {
    interval: u64,
    capacity: usize,
    /// The first point that is kept.
    first_point: u64,
    retained: VecDeque<(u64, Snapshot)>,
    /// The embedding tables at those points, and this shard's share of the memory for them. Only built-in models are
    /// evaluated on their tables, so the others have no share.
    tables: BTreeMap<u64, Tables>,
    table_bytes_max: Option<u64>,
    /// The point that the next snapshot would be kept for.
    next_point: u64,
    waiters: BTreeMap<SessionId, Waiter>,
    has_ended: bool,
}

/// An observer that waits for a point.
#[derive(Debug)]
struct Waiter {
    point: u64,
    /// When it was last told that the point has not been reached.
    notified_at: Time,
}

impl EvaluationSnapshots {
    /// Keeps up to `capacity` evaluation points, within the limits.
    pub(crate) fn new(plan: &Plan, capacity: u64) -> Self {
        let (interval, first_point) = (plan.training.evaluate_every, u64::from(!plan.has_snapshots()));
        let capacity = capacity.clamp(SNAPSHOTS_MIN, SNAPSHOTS_MAX) as usize;
        Self {
            interval,
            capacity,
            first_point,
            retained: VecDeque::new(),
            tables: BTreeMap::new(),
            table_bytes_max: (plan.has_tables() && plan.model.name != CUSTOM_MODEL)
                .then(|| SNAPSHOT_BUDGET_BYTES / u64::from(plan.cluster.shards())),
            next_point: first_point,
            waiters: BTreeMap::new(),
            has_ended: false,
        }
    }

    /// Notes that the shard begins with values at this position. The points before it are gone.
    pub(crate) fn resume_at(&mut self, position: u64) {
        self.retained.clear();
        self.tables.clear();
        self.next_point = (position / self.interval).max(self.first_point);
    }

    /// The number of evaluation points kept.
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

    /// The embedding tables at a point that is still retained.
    pub(crate) fn tables(&self, point: u64) -> Option<&Tables> {
        self.tables.get(&point)
    }

    /// Whether the next point has been reached.
    pub(crate) fn is_due(&self, position: u64) -> bool {
        !self.has_ended && position / self.interval >= self.next_point
    }

    /// Keeps the values for the point that they have reached.
    pub(crate) fn insert(
        &mut self,
        position: u64,
        snapshot: Snapshot,
        tables: &Tables,
        out: &mut Vec<Effect>,
    ) {
        let point = position / self.interval;
        if let Some(bytes_max) = self.table_bytes_max {
            self.capacity =
                self.capacity.min((bytes_max / tables.bytes().max(1)).max(SNAPSHOTS_MIN) as usize);
            self.tables.insert(point, tables.snapshot());
        }
        while self.retained.len() >= self.capacity {
            self.retained.pop_front();
            self.tables.pop_first();
        }
        self.retained.push_back((point, snapshot));
        self.next_point = point + 1;
        self.answer_waiters(out);
    }

    /// Notes that no further point will be reached.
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
        if self.waiters.len() >= SNAPSHOT_WAITERS_MAX && !self.waiters.contains_key(&session) {
            out.push(Effect::Reply { session, reply: Reply::NoSnapshot { next: None } });
            return;
        }
        self.waiters.insert(session, Waiter { point, notified_at: now });
        self.answer_waiters(out);
    }

    /// Tells the observers that wait, every so often, that the shard is alive and has not reached their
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

    /// Forgets all observers that wait. Their streams are gone.
    pub(crate) fn clear_waiters(&mut self) {
        self.waiters.clear();
    }

    pub(crate) fn remove_waiter(&mut self, session: SessionId) {
        self.waiters.remove(&session);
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
            out.push(Effect::Reply { session, reply });
            false
        });
    }
}
