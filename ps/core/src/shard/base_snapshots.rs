//! Retains the parameters that each worker last pulled, which are the *base* on which its next push is
//! computed.
//!
//! Fedasync (Xie et al., 2019) and delay compensation (Zheng et al., 2017) need the base to apply a push.
//! `BaseSnapshots` holds the last snapshot sent to each worker, or those of its last two steps if it has two
//! gradients in flight. A push with any other base is rejected in fedasync, and applied without correction
//! under delay compensation.
//!
//! With a pull codec, the base is the parameters before encoding, not the worker's decoded copy. If pulls are
//! sent as patches, the base is the reference, which the worker has.
//!
//! Base snapshots are neither checkpointed nor replicated. A standby has answered no pulls, so it receives
//! the corrected gradient instead.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::ids::{Step, Version, WorkerId};

use crate::store::Snapshot;

/// The parameter snapshots most recently sent to each worker, one for each gradient in flight.
#[derive(Debug)]
pub(super) struct BaseSnapshots {
    /// The maximum number of snapshots retained for one worker.
    per_worker_max: usize,
    /// Each worker's snapshots, oldest first, with the step that each was pulled for.
    sent: BTreeMap<WorkerId, VecDeque<(Step, Snapshot)>>,
}

impl BaseSnapshots {
    /// Creates an empty set of snapshots. `in_flight` is the number of gradients that a worker has in flight.
    pub(super) fn new(in_flight: u32) -> Self {
        Self { per_worker_max: in_flight as usize, sent: BTreeMap::new() }
    }

    /// Records that a snapshot is being sent to a worker. It replaces an earlier snapshot for the same step.
    pub(super) fn record_sent(&mut self, worker: WorkerId, step: Step, snapshot: Snapshot) {
        let sent = self.sent.entry(worker).or_insert_with(|| VecDeque::with_capacity(self.per_worker_max));
        if sent.back().is_some_and(|(sent_step, _)| *sent_step == step) {
            sent.pop_back();
        } else if sent.len() == self.per_worker_max {
            sent.pop_front();
        }
        sent.push_back((step, snapshot));
    }

    /// The snapshot most recently sent to a worker.
    pub(super) fn last(&self, worker: WorkerId) -> Option<&Snapshot> {
        self.sent.get(&worker)?.back().map(|(_, snapshot)| snapshot)
    }

    /// The snapshot with this version, if it is still retained for the worker.
    pub(super) fn find(&self, worker: WorkerId, version: Version) -> Option<&Snapshot> {
        let mut sent = self.sent.get(&worker)?.iter().map(|(_, snapshot)| snapshot);
        sent.find(|snapshot| snapshot.version == version)
    }

    /// Drops the snapshots of the workers for which `should_retain` returns false.
    pub(super) fn retain(&mut self, should_retain: impl Fn(WorkerId) -> bool) {
        self.sent.retain(|&worker, _| should_retain(worker));
    }

    /// Rebases the pushes in flight onto the `assigned` parameters. Version numbers are preserved, so
    /// staleness does not change.
    pub(super) fn replace(&mut self, assigned: &Snapshot) {
        for (_, base) in self.sent.values_mut().flatten() {
            base.version = std::mem::replace(base, assigned.clone()).version;
        }
    }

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
            assert_eq!(retained(&bases), replaced, "a repeated pull replaces the snapshot for its step");
            assert_eq!(bases.last(a).map(|s| s.version), Some(Version(5)));
            bases.retain(|worker| worker == b);
            assert!(retained(&bases).is_empty() && bases.last(b).is_some());
        }
    }
}
