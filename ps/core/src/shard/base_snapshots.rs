//! Keeps the values that each worker was sent last, since its next push is computed on them.
//!
//! Fedasync and delay compensation need the values that a push was computed on. A shard refers to the
//! snapshot that it sent each worker last; with two gradients in flight, to those for its last two steps. A
//! push on other values is refused in fedasync. With delay compensation it counts uncorrected.
//!
//! The references are part of no checkpoint and no copy. With a pull codec the base is what the shard
//! encoded, not what the worker decoded. If values are sent as patches it is the reference, which the worker
//! has. A standby has sent nobody anything, so it is told the corrected gradient.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::ids::{Step, Version, WorkerId};

use crate::store::Snapshot;

/// The values that each worker was sent: those for one step for each of its gradients in flight.
#[derive(Debug)]
pub(super) struct BaseSnapshots {
    per_worker_max: usize,
    sent: BTreeMap<WorkerId, VecDeque<(Step, Snapshot)>>,
}

impl BaseSnapshots {
    /// Nothing has been sent yet. `in_flight` is the number of gradients that a worker has in flight.
    pub(super) fn new(in_flight: u32) -> Self {
        Self { per_worker_max: in_flight as usize, sent: BTreeMap::new() }
    }

    /// Notes that a worker is sent these values. They replace earlier ones for the same step.
    pub(super) fn record_sent(&mut self, worker: WorkerId, step: Step, snapshot: Snapshot) {
        let sent = self.sent.entry(worker).or_insert_with(|| VecDeque::with_capacity(self.per_worker_max));
        if sent.back().is_some_and(|(sent_step, _)| *sent_step == step) {
            sent.pop_back();
        } else if sent.len() == self.per_worker_max {
            sent.pop_front();
        }
        sent.push_back((step, snapshot));
    }

    /// The values that a worker was sent last.
    pub(super) fn last(&self, worker: WorkerId) -> Option<&Snapshot> {
        self.sent.get(&worker)?.back().map(|(_, snapshot)| snapshot)
    }

    /// The values of a version, if they are kept for this worker.
    pub(super) fn find(&self, worker: WorkerId, version: Version) -> Option<&Snapshot> {
        let mut sent = self.sent.get(&worker)?.iter().map(|(_, snapshot)| snapshot);
        sent.find(|snapshot| snapshot.version == version)
    }

    /// Keeps the values of these workers alone.
    pub(super) fn retain(&mut self, should_retain: impl Fn(WorkerId) -> bool) {
        self.sent.retain(|&worker, _| should_retain(worker));
    }

    /// Makes the pushes in progress count from these parameters. Their staleness stays the same.
    pub(super) fn replace(&mut self, assigned: &Snapshot) {
        for (_, base) in self.sent.values_mut().flatten() {
            base.version = std::mem::replace(base, assigned.clone()).version;
        }
    }

    /// Keeps no values.
    pub(super) fn clear(&mut self) {
        self.sent.clear();
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{Lineage, RunId, ShardId};
    use windlass_common::plan::{Mode, StalenessScaling};

    use super::*;
    use crate::fixtures;
    use crate::shard::Shard;

    fn snapshot(version: u64) -> Snapshot {
        let mode = Mode::Async { scaling: StalenessScaling::None, compensation: None, in_flight: 1 };
        let plan = fixtures::plan(mode, 1, 2);
        let shard = Shard::<Vec<f32>>::new(&plan, RunId(1), Lineage(0), ShardId(0));
        let mut snapshot = shard.unwrap().snapshot();
        snapshot.version = Version(version);
        snapshot
    }

    #[test]
    fn retains_one_snapshot_per_gradient_in_flight() {
        let [a, b] = [WorkerId(0), WorkerId(1)];
        for (in_flight, oldest) in [(1, 3), (2, 2)] {
            let mut bases = BaseSnapshots::new(in_flight);
            for (step, version) in [(1, 0), (2, 2), (3, 3)] {
                bases.record_sent(a, Step(step), snapshot(version));
            }
            bases.record_sent(b, Step(1), snapshot(7));
            let retained = |bases: &BaseSnapshots| {
                (0..9).filter(|&v| bases.find(a, Version(v)).is_some()).collect::<Vec<_>>()
            };
            assert_eq!(retained(&bases), (oldest..=3).collect::<Vec<_>>());
            bases.record_sent(a, Step(3), snapshot(5));
            let replaced: Vec<u64> = (oldest..3).chain([5]).collect();
            assert_eq!(
                retained(&bases),
                replaced,
                "who asks for a step again goes on with the answer to that"
            );
            assert_eq!(bases.last(a).map(|s| s.version), Some(Version(5)));
            bases.retain(|worker| worker == b);
            assert!(retained(&bases).is_empty() && bases.last(b).is_some());
        }
    }
}
