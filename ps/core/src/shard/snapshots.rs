//! Keeps the values at evaluation points until an observer has had time to fetch them.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::embedding::Tables;
use windlass_common::plan::{OWN_MODEL, Plan};

use super::{SNAPSHOT_BYTES, WAITING_NOTICE_S};
use crate::shard::event::{Effect, Reply};
use crate::store::Snapshot;
use crate::{SessionId, Time};

/// Fewest evaluation points kept, however large the model.
pub const SNAPSHOTS_MIN: u64 = 2;
/// Most evaluation points kept; the oldest is dropped first. Each costs at most one copy of the values.
pub const SNAPSHOTS_MAX: u64 = 256;
/// Observers that may wait for a point at once.
pub const WAITERS_MAX: usize = 64;

/// The values at evaluation points. Point n is the first version whose position, in examples or rounds, is at
/// least n times `every`.
#[derive(Debug)]
pub(crate) struct Snapshots {
    every: u64,
    most: usize,
    /// The first point that is kept.
    first: u64,
    kept: VecDeque<(u64, Snapshot)>,
    /// The embedding tables at those points, and this shard's share of the memory for them. Only built-in models are
    /// evaluated on their tables, so the others have no share.
    tables: BTreeMap<u64, Tables>,
    table_bytes_max: Option<u64>,
    /// The point that the next snapshot would be kept for.
    next: u64,
    waiters: BTreeMap<SessionId, Waiter>,
    ended: bool,
}

/// An observer that waits for a point.
#[derive(Debug)]
struct Waiter {
    point: u64,
    /// When it was last told that the point has not been reached.
    told: Time,
}

impl Snapshots {
    /// Keeps up to `most` evaluation points, within the limits.
    pub(crate) fn new(plan: &Plan, most: u64) -> Self {
        let (every, first) = (plan.training.evaluate_every, u64::from(!plan.has_snapshots()));
        let most = most.clamp(SNAPSHOTS_MIN, SNAPSHOTS_MAX) as usize;
        Self {
            every,
            most,
            first,
            kept: VecDeque::new(),
            tables: BTreeMap::new(),
            table_bytes_max: (plan.has_tables() && plan.model.name != OWN_MODEL)
                .then(|| SNAPSHOT_BYTES / u64::from(plan.cluster.shards())),
            next: first,
            waiters: BTreeMap::new(),
            ended: false,
        }
    }

    /// Notes that the shard begins with values at this position. The points before it are gone.
    pub(crate) fn go_on_at(&mut self, position: u64) {
        self.kept.clear();
        self.tables.clear();
        self.next = (position / self.every).max(self.first);
    }

    /// The number of evaluation points kept.
    pub(crate) fn len(&self) -> usize {
        self.kept.len()
    }

    /// The retained points after `point`, newest first, with the time at which each was reached.
    pub(crate) fn after(&self, point: u64) -> impl Iterator<Item = (u64, Time)> {
        self.kept
            .iter()
            .rev()
            .map(|(point, snapshot)| (*point, snapshot.made))
            .take_while(move |(p, _)| *p > point)
    }

    /// The embedding tables at a point that is still retained.
    pub(crate) fn tables(&self, point: u64) -> Option<&Tables> {
        self.tables.get(&point)
    }

    /// Whether the next point has been reached.
    pub(crate) fn is_due(&self, position: u64) -> bool {
        !self.ended && position / self.every >= self.next
    }

    /// Keeps the values for the point that they have reached.
    pub(crate) fn keep(&mut self, position: u64, snapshot: Snapshot, tables: &Tables, out: &mut Vec<Effect>) {
        let point = position / self.every;
        if let Some(bytes_max) = self.table_bytes_max {
            self.most = self.most.min((bytes_max / tables.bytes().max(1)).max(SNAPSHOTS_MIN) as usize);
            self.tables.insert(point, tables.snapshot());
        }
        while self.kept.len() >= self.most {
            self.kept.pop_front();
            self.tables.pop_first();
        }
        self.kept.push_back((point, snapshot));
        self.next = point + 1;
        self.answer(out);
    }

    /// Notes that no further point will be reached.
    pub(crate) fn end(&mut self, out: &mut Vec<Effect>) {
        self.ended = true;
        self.answer(out);
    }

    pub(crate) fn ask(&mut self, now: Time, session: SessionId, point: u64, out: &mut Vec<Effect>) {
        if self.waiters.len() >= WAITERS_MAX && !self.waiters.contains_key(&session) {
            out.push(Effect::Reply { session, reply: Reply::NoSnapshot { next: None } });
            return;
        }
        self.waiters.insert(session, Waiter { point, told: now });
        self.answer(out);
    }

    /// Tells the observers that wait, every so often, that the shard is alive and has not reached their
    /// point.
    pub(crate) fn tell_waiters(&mut self, now: Time, position: u64, out: &mut Vec<Effect>) {
        let is_due = |waiter: &Waiter| now.seconds_since(waiter.told) >= WAITING_NOTICE_S;
        for (&session, waiter) in self.waiters.iter_mut().filter(|(_, w)| is_due(w)) {
            waiter.told = now;
            out.push(Effect::Reply { session, reply: Reply::NotReached { point: waiter.point, position } });
        }
    }

    /// Forgets all observers that wait. Their streams are gone.
    pub(crate) fn forget_all(&mut self) {
        self.waiters.clear();
    }

    pub(crate) fn forget(&mut self, session: SessionId) {
        self.waiters.remove(&session);
    }

    fn answer(&mut self, out: &mut Vec<Effect>) {
        let (kept, next, ended) = (&self.kept, self.next, self.ended);
        self.waiters.retain(|&session, &mut Waiter { point, .. }| {
            let reply = match kept.iter().find(|(p, _)| *p == point) {
                Some((_, snapshot)) => Reply::Values {
                    step: snapshot.step,
                    snapshot: snapshot.clone(),
                    have: None,
                    slices: Vec::new(),
                    clients: Vec::new(),
                    in_place: false,
                },
                None if point >= next && !ended => return true,
                None => Reply::NoSnapshot { next: kept.iter().map(|(p, _)| *p).find(|&p| p > point) },
            };
            out.push(Effect::Reply { session, reply });
            false
        });
    }
}
