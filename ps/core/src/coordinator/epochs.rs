//! Decides how long a script's worker waits for the others at the end of an epoch.

use windlass_common::ids::{Incarnation, Stage, WorkerId};
use windlass_common::wire::WorkerState;

use super::Coordinator;
use super::members::Worker;
use crate::Time;
use crate::shard::SHARD_REPORT_INTERVAL_S;

/// The latest epoch that a worker has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct EpochEnd {
    stage: Stage,
    epoch: u64,
    at: Time,
    /// The incarnation that has ended the epoch, until it has pulled.
    pulling: Option<Incarnation>,
    is_waiting: bool,
}

impl Coordinator {
    /// Records that a worker has ended this epoch of the current stage, and returns whether it may continue.
    pub(super) fn end_epoch(&mut self, id: WorkerId, epoch: u64, has_pulled: bool) -> bool {
        let stages = self.stages.info();
        let new = EpochEnd { stage: stages.stage, epoch, at: self.now, pulling: None, is_waiting: true };
        let earlier = self.workers.get(&id).and_then(|worker| worker.epoch_end);
        let mut end = earlier.filter(|end| (end.stage, end.epoch) == (new.stage, epoch)).unwrap_or(new);
        end.pulling = self.workers.get(&id).map(|worker| worker.incarnation).filter(|_| !has_pulled);
        // A worker with more batches may be waiting for this one, at the staleness bound or in a collective call. An
        // earlier report of a shard would not prove that.
        let is_blocking = self.now >= end.at.plus_seconds(2 * SHARD_REPORT_INTERVAL_S)
            && self.shard_reports.blocking_workers().any(|(blocking, _)| blocking == id);
        let is_over = is_blocking || stages.is_stopping || self.is_past_training();
        let mut others = self.workers.iter().filter(|(other, _)| **other != id).map(|(_, worker)| worker);
        let are_all_ended = !others.clone().any(|worker| self.is_awaited(worker, end));
        // If this worker has stopped waiting early, the others do not pull until it has continued.
        let must_wait = match has_pulled {
            true => are_all_ended && others.any(|worker| is_about_to_pull(worker, end)),
            false => !are_all_ended,
        };
        end.is_waiting = must_wait && !is_over;
        self.workers.entry(id).and_modify(|worker| worker.epoch_end = Some(end));
        !end.is_waiting
    }

    /// The workers that hold up the end of an epoch, each with the time since which they have.
    pub(super) fn awaited_at_epoch_end(&self) -> impl Iterator<Item = (WorkerId, Time)> {
        let ends =
            self.workers.values().filter(|worker| worker.is_active()).filter_map(|worker| worker.epoch_end);
        let first = ends.filter(|end| end.is_waiting).min_by_key(|end| end.at);
        self.workers
            .iter()
            .filter_map(move |(&id, it)| Some((id, first.filter(|&end| self.is_awaited(it, end))?.at)))
    }

    fn is_awaited(&self, worker: &Worker, end: EpochEnd) -> bool {
        let ended = worker.epoch_end.filter(|own| own.stage == end.stage).map(|own| own.epoch);
        if worker.has_finished()
            || worker.is_done
            || worker.barrier.is_some()
            || worker.state == WorkerState::Left
        {
            return false;
        }
        match self.is_elastic() {
            // A worker that has joined late would otherwise train all of its missing epochs alone.
            true => worker.is_member && ended.is_none_or(|epoch| end.epoch.checked_sub(1) == Some(epoch)),
            false => ended.is_none_or(|epoch| epoch < end.epoch),
        }
    }
}

/// Whether the worker has ended the same epoch, and can be expected to report its pull.
fn is_about_to_pull(worker: &Worker, end: EpochEnd) -> bool {
    let own = worker.epoch_end.filter(|own| (own.stage, own.epoch) == (end.stage, end.epoch));
    let is_training = worker.is_active() && !worker.is_done && worker.barrier.is_none();
    is_training && own.is_some_and(|own| own.pulling == Some(worker.incarnation))
}
