//! Keeps a run with fixed membership from training or finishing without one of its workers.
//!
//! Steps and rounds wait for a lost worker by themselves. In the other modes, the remaining workers would use
//! up the run's examples on their own data, so the shards answer no pulls while a worker is missing.
//!
//! A short run can end before the lease of a killed worker expires. A worker is therefore pinged once the
//! others have applied a fraction of the run's examples since its last sign of life, and is missing until it
//! answers.

use std::collections::BTreeMap;

use windlass_common::ids::{Examples, WorkerId};
use windlass_common::wire::{Body, Phase, ShardCommand, WorkerState};

use super::members::Worker;
use super::{Coordinator, Effect};
use crate::Time;
use crate::rules::{self, ReleaseRule};

/// A worker is pinged at most this many times in a run, because each ping needs that fraction of the examples.
const PINGS_MAX: u64 = 50;
/// The time that a worker has to answer a ping, in addition to two round trips.
const PING_TIMEOUT_US: u64 = 200_000;

/// The workers' signs of life, and the workers that the shards wait for.
#[derive(Debug, Default)]
pub(super) struct Attendance {
    /// The examples that the run had applied at each worker's last sign of life.
    seen_at: BTreeMap<WorkerId, Examples>,
    /// The time by which each unanswered ping is due.
    ping_deadlines: BTreeMap<WorkerId, Time>,
    /// The workers in the latest [`ShardCommand::Await`].
    awaited: Vec<WorkerId>,
}

impl Attendance {
    /// Whether the shards answer no pulls.
    pub(super) fn is_waiting(&self) -> bool {
        !self.awaited.is_empty()
    }
}

impl Coordinator {
    /// Whether the run cannot finish without this worker, because it may have training left.
    pub(super) fn is_required(&self, worker: &Worker) -> bool {
        self.plan.needs_every_worker()
            && worker.state != WorkerState::Left
            && !worker.is_done
            && !self.is_idle(worker)
    }

    /// Whether a worker is absent, and the run may finish without it.
    pub(super) fn is_excused(&self, worker: &Worker) -> bool {
        !worker.is_active() && !self.is_required(worker)
    }

    pub(super) fn record_sign_of_life(&mut self, id: WorkerId) {
        self.attendance.seen_at.insert(id, self.progress.examples());
        self.attendance.ping_deadlines.remove(&id);
    }

    /// Asks for a heartbeat from each worker that has missed too many examples.
    pub(super) fn ping_quiet_workers(&mut self, now: Time, out: &mut Vec<Effect>) {
        if !self.could_train_without_a_worker() || self.is_training_complete() {
            return;
        }
        let (examples, missed_max) = (self.progress.examples().0, self.plan.examples_target().0 / PINGS_MAX);
        for (&id, worker) in &self.workers {
            let seen_at = self.attendance.seen_at.get(&id).copied().unwrap_or_default();
            if let Some(session) = worker.session
                && examples.saturating_sub(seen_at.0) > missed_max
                && !self.attendance.ping_deadlines.contains_key(&id)
                && worker.is_ready()
                && self.is_required(worker)
            {
                let round_trip_us = worker.traffic.map_or(0, |traffic| traffic.round_trip_us);
                let timeout_us = round_trip_us.saturating_mul(2).saturating_add(PING_TIMEOUT_US);
                self.attendance.ping_deadlines.insert(id, Time(now.0.saturating_add(timeout_us)));
                out.push(Effect::Send { session, body: Body::Ping });
            }
        }
    }

    /// Notifies the shards if the set of missing workers has changed.
    pub(super) fn await_missing_workers(&mut self, now: Time, out: &mut Vec<Effect>) {
        if !self.could_train_without_a_worker() {
            return;
        }
        let is_missing = |(id, worker): &(&WorkerId, &Worker)| {
            let is_overdue = self.attendance.ping_deadlines.get(id).is_some_and(|&deadline| now >= deadline);
            let is_absent = !worker.is_ready() || worker.is_loading || is_overdue;
            is_absent && !worker.has_finished() && self.is_required(worker)
        };
        let workers = Vec::from_iter(self.workers.iter().filter(is_missing).map(|(&id, _)| id));
        if workers != self.attendance.awaited {
            self.attendance.awaited.clone_from(&workers);
            self.broadcast_command(&ShardCommand::Await { workers }, out);
        }
    }

    /// Whether the run is training in a mode in which a pull does not wait for the next push of every worker.
    fn could_train_without_a_worker(&self) -> bool {
        let release_rule = rules::mode_rules(&self.plan).1;
        // The clock of a simulated run waits for every worker by itself.
        self.phase == Phase::Training
            && !self.plan.is_simulated()
            && matches!(release_rule, ReleaseRule::Immediate | ReleaseRule::SlowestClock { .. })
    }
}
