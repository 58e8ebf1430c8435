//! Assembles the status of the run from worker records and shard reports.
//!
//! `ShardReports` retains each shard's latest report and measures how long requests have been blocked. The
//! coordinator also uses these times to detect stalled workers and stuck steps. The status omits waits
//! shorter than one second.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{Examples, ShardId, Step, WorkerId};
use windlass_common::plan::Goal;
use windlass_common::wire::{
    BlockedPull, METRICS_MAX, ShardReport, ShardStatus, Status, TableStatus, WaitReason, WorkerStatus,
};

use super::rounds::Rounds;
use super::{Coordinator, Effect, explain};
use crate::{SessionId, Time};

/// The latest report from each shard, and the time at which each blocked request started waiting.
#[derive(Debug, Default)]
pub(super) struct ShardReports {
    /// Each shard's latest report, with its arrival time.
    shards: BTreeMap<ShardId, (Time, ShardReport)>,
    /// The start time, step and reason of each wait, by shard and waiting worker.
    blocked: BTreeMap<(ShardId, WorkerId), (Time, Step, WaitReason)>,
    /// The workers that are blocking other workers, each with the start of its current uninterrupted period
    /// of blocking.
    blocking_workers: BTreeMap<WorkerId, Time>,
}

impl ShardReports {
    pub(super) fn record(&mut self, now: Time, shard: ShardId, report: ShardReport) {
        let before: BTreeMap<_, _> =
            self.blocked.extract_if(.., |(reporter, _), _| *reporter == shard).collect();
        for (worker, step, wait) in &report.blocked {
            let key = (shard, *worker);
            let since = match before.get(&key) {
                Some((since, previous_step, previous_wait))
                    if previous_step == step && previous_wait == wait =>
                {
                    *since
                }
                _ => now,
            };
            self.blocked.insert(key, (since, *step, wait.clone()));
        }
        self.shards.insert(shard, (now, report));
        let awaited: BTreeSet<WorkerId> =
            self.blocked.values().flat_map(|(_, _, wait)| wait.workers()).copied().collect();
        self.blocking_workers.retain(|worker, _| awaited.contains(worker));
        for worker in awaited {
            self.blocking_workers.entry(worker).or_insert(now);
        }
    }

    /// The workers that are blocking other workers, each with the time at which the blocking started.
    pub(super) fn blocking_workers(&self) -> impl Iterator<Item = (WorkerId, Time)> {
        self.blocking_workers.iter().map(|(&worker, &since)| (worker, since))
    }

    /// The earliest time since which a pull has been waiting only for the coordinator to close step `open`.
    pub(super) fn awaiting_close_since(&self, open: Step) -> Option<Time> {
        let waits = self.blocked.values().filter(|(_, _, wait)| *wait == WaitReason::Close { step: open });
        waits.map(|(since, ..)| *since).min()
    }

    fn shards(&self, now: Time) -> Vec<ShardStatus> {
        let status = |(&shard, (at, s)): (&ShardId, &(Time, ShardReport))| ShardStatus {
            shard,
            version: s.version,
            open: s.open_step,
            queue: s.queue_length,
            held: s.held,
            parked: s.parked,
            bytes: s.bytes,
            silent_us: now.0.saturating_sub(at.0),
        };
        self.shards.iter().map(status).collect()
    }

    fn tables(&self) -> Vec<TableStatus> {
        let mut parts = self.shards.values().map(|(_, report)| &report.tables);
        let mut tables = parts.next().cloned().unwrap_or_default();
        for shard_tables in parts {
            for (table, part) in tables.iter_mut().zip(shard_tables) {
                (table.rows, table.bytes) = (table.rows + part.rows, table.bytes + part.bytes);
            }
        }
        tables
    }

    fn blocked(&self, now: Time) -> Vec<BlockedPull> {
        let blocked =
            |(&(shard, worker), (since, step, wait)): (&_, &(Time, Step, WaitReason))| BlockedPull {
                shard,
                worker,
                step: *step,
                wait: wait.clone(),
                since_us: now.0.saturating_sub(since.0),
            };
        self.blocked.iter().map(blocked).filter(|b| b.since_us >= 1_000_000).collect()
    }
}

impl Coordinator {
    /// Records the metrics that a worker's script has reported.
    pub(super) fn on_worker_metrics(
        &mut self,
        session: SessionId,
        step: Step,
        local_examples: u64,
        metrics: Vec<(String, f64)>,
        out: &mut Vec<Effect>,
    ) {
        let Some(id) = self.worker_for_session(session) else { return };
        let Some(worker) = self.workers.get_mut(&id) else { return };
        // The status is JSON, which supports only finite numbers.
        worker.metrics.extend(metrics.iter().filter(|(_, value)| value.is_finite()).cloned());
        while worker.metrics.len() > METRICS_MAX {
            worker.metrics.pop_last();
        }
        out.push(Effect::Metrics { worker: id, step, local_examples, metrics });
    }

    /// The status of the run at the time of the last event.
    pub fn status(&self) -> Status {
        let (now, plan) = (self.now, &self.plan);
        let clients = self.client_assignment.by_worker();
        let workers = self.workers.iter().map(|(&worker, w)| WorkerStatus {
            worker,
            state: w.state,
            incarnation: w.incarnation,
            member: w.is_member,
            clock: self.progress.clock(worker),
            step: w.step,
            silent_us: w.last_heartbeat_at.map(|heard| now.0.saturating_sub(heard.0)),
            staleness: self.progress.staleness(worker),
            bytes_up: w.traffic.map_or(0, |traffic| traffic.bytes_up),
            bytes_down: w.traffic.map_or(0, |traffic| traffic.bytes_down),
            round_trip_us: w.traffic.map(|traffic| traffic.round_trip_us),
            packet_loss: w.traffic.map(|traffic| traffic.packet_loss),
            clients: clients.get(worker.index()).map_or(0, |assigned| assigned.len() as u32),
        });
        let buffers = if plan.study.is_some() { self.step_tracker.open_step().0 } else { 0 };
        let mut metrics = BTreeMap::<&String, Vec<f64>>::new();
        for (name, value) in self.workers.values().flat_map(|worker| &worker.metrics) {
            metrics.entry(name).or_default().push(*value);
        }
        let mean = |values: Vec<f64>| values.iter().sum::<f64>() / values.len() as f64;
        let mut status = Status {
            phase: self.phase,
            membership: self.membership,
            examples: self.progress.examples(),
            examples_target: if plan.is_open() { Examples(0) } else { plan.examples_target() },
            rounds: self.rounds.as_ref().map_or(buffers, Rounds::closed_count),
            rounds_target: match plan.goal() {
                _ if plan.is_combiner() => 0,
                _ if let Some(steps) = plan.study.and_then(|study| study.steps) => steps,
                Goal::Rounds(total) if !plan.is_open() => total,
                Goal::Rounds(_) | Goal::Examples(_) => 0,
            },
            steps: self.progress.steps(),
            pushes: self.progress.pushes,
            loss: self.progress.loss.filter(|loss| loss.is_finite()),
            first_applied_us: self.progress.first_applied_us,
            meter: self.progress.total_meter(),
            metrics: metrics.into_iter().map(|(name, values)| (name.clone(), mean(values))).collect(),
            workers: workers.collect(),
            sites: self.site_statuses(),
            study: self.study_progress(),
            rejected_updates: self.federated.guard.rejected_count(),
            shards: self.shard_reports.shards(now),
            tables: self.shard_reports.tables(),
            blocked: self.shard_reports.blocked(now),
            checkpoints: self.checkpoints.status(),
            placement: self.replica_statuses(),
            repeats: self.is_failure_permanent,
            unwritten: explain::write_error_message(self),
            waiting: explain::wait_reason(self),
            advice: Vec::new(),
        };
        status.advice = explain::advice(self, &status);
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(missing: &[u32], step: u64) -> ShardReport {
        let missing = missing.iter().copied().map(WorkerId).collect();
        let wait = WaitReason::Pushes { step: Step(step), missing };
        ShardReport {
            blocked: vec![(WorkerId(0), Step(step + 1), wait)],
            parked: 1,
            ..ShardReport::default()
        }
    }

    #[test]
    fn blocking_workers_are_tracked_with_start_time() {
        let second = |n: u64| Time(n * 1_000_000);
        let mut shard_reports = ShardReports::default();
        let holding = |s: &ShardReports| {
            s.blocking_workers().map(|(w, at)| (w.0, at.0 / 1_000_000)).collect::<Vec<_>>()
        };
        shard_reports.record(second(1), ShardId(0), report(&[1, 2], 5));
        shard_reports.record(second(2), ShardId(1), report(&[2], 5));
        assert_eq!(holding(&shard_reports), [(1, 1), (2, 1)]);
        assert!(
            shard_reports.blocked(second(1)).is_empty(),
            "waits shorter than one second are not reported"
        );
        shard_reports.record(second(3), ShardId(0), report(&[2], 5));
        assert_eq!(holding(&shard_reports), [(2, 1)]);
        let blocked = shard_reports.blocked(second(5));
        assert_eq!(blocked.iter().map(|b| b.since_us).collect::<Vec<_>>(), [2_000_000, 3_000_000]);
        shard_reports.record(second(6), ShardId(1), ShardReport::default());
        shard_reports.record(second(6), ShardId(0), ShardReport::default());
        assert_eq!(holding(&shard_reports), []);
        assert_eq!(
            shard_reports.shards(second(8)).iter().map(|s| s.silent_us).collect::<Vec<_>>(),
            [2_000_000; 2]
        );
    }
}
