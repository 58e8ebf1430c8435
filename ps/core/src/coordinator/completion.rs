//! Detects when training has finished or cannot continue, and collects the final model.
//!
//! A worker that has finished its work may report this and wait for the final parameters. Once all workers
//! have done so, training ends whether or not it has reached its goal, and each worker receives the final
//! parameters.
//!
//! A worker that receives `Finished` leaves, and its clock no longer blocks other workers. When at least one
//! worker has left, and the others have left or are lost but not required, the lost workers' pushes are
//! settled under an unused incarnation, and each shard delivers its final parameters. `Completion` tracks the
//! delivery. A server that is lost before it has delivered is handled in the same way as during training.

use std::collections::BTreeSet;

use windlass_common::ids::{ServerId, ShardId, WorkerId};
use windlass_common::plan::Membership;
use windlass_common::wire::{Phase, ShardCommand, WorkerState};

use super::members::Worker;
use super::{
    Coordinator, Effect, FINISH_CONFIRMATION_TIMEOUT_S, RESULT_SAVE_RETRY_S, RESULT_TIMEOUT_S, TimedError,
};
use crate::{SessionId, Time};

/// Formats the error message for a final model that could not be saved.
pub(super) fn save_error_message(reason: &str) -> String {
    format!("could not write the final model: {reason}")
}

/// The progress of a run from the end of training to its saved model.
#[derive(Debug, Default)]
pub(super) struct Completion {
    /// Whether the shards have been notified that no worker will push again.
    is_concluded: bool,
    /// When the coordinator started waiting for the remaining workers to leave.
    leaving_since: Option<Time>,
    /// When collecting the final parameters began, or last made progress.
    collecting_since: Option<Time>,
    /// The shards that have delivered their final parameters.
    delivered_shards: BTreeSet<ShardId>,
    /// The latest failure to write the final model.
    store_error: Option<TimedError>,
}

impl Completion {
    /// Whether the shards have been told that no worker will push again.
    pub(super) fn is_concluded(&self) -> bool {
        self.is_concluded
    }

    /// Returns the time at which the coordinator started waiting for the workers to leave. The first call
    /// starts the timer.
    pub(super) fn start_leave_timer(&mut self, now: Time) -> Time {
        *self.leaving_since.get_or_insert(now)
    }

    /// Restarts the timeout for the final parameters, which are still arriving.
    pub(super) fn extend_collection(&mut self, now: Time) {
        self.collecting_since = self.collecting_since.map(|_| now);
    }

    /// Why the final model could not be saved.
    pub(super) fn store_error(&self) -> Option<&str> {
        self.store_error.as_ref().map(|error| error.reason.as_str())
    }
}

impl Coordinator {
    /// Whether a shard on this server has yet to deliver its final parameters.
    pub(super) fn awaits_result_from(&self, server: ServerId) -> bool {
        self.missing_results().any(|shard| self.primary(shard) == server)
    }

    /// The shards that have not delivered their final parameters.
    pub(super) fn missing_results(&self) -> impl Iterator<Item = ShardId> {
        (0..self.plan.cluster.shards())
            .map(ShardId)
            .filter(|shard| !self.completion.delivered_shards.contains(shard))
    }

    pub(super) fn on_result_delivered(&mut self, shard: ShardId, out: &mut Vec<Effect>) {
        self.completion.delivered_shards.insert(shard);
        if self.phase == Phase::Finishing && self.missing_results().next().is_none() {
            out.push(Effect::SaveResult);
        }
    }

    /// Ends training, which makes the current parameters final.
    pub(super) fn conclude_training(&mut self, out: &mut Vec<Effect>) {
        self.completion.is_concluded = true;
        self.broadcast_command(&ShardCommand::Conclude, out);
    }

    /// Starts collecting the final parameters once a worker has been told that training reached its goal,
    /// and no worker is active or required.
    pub(super) fn finish_if_all_gone(&mut self, out: &mut Vec<Effect>) {
        if self.phase == Phase::Training
            && self.plan.study.is_none()
            && !self.is_rolling_back()
            && self.first_finished().is_some()
            && self.workers.values().all(|w| self.is_excused(w))
        {
            if self.stages.is_idle() && !self.completion.is_concluded {
                // The workers left without requesting the final parameters, and observers are still waiting
                // for snapshots.
                self.conclude_training(out);
            }
            self.phase = Phase::Finishing;
            self.fence_lost_workers(out);
            self.finalize_if_settled(out);
        }
    }

    /// Handles a worker's report that it will not push again. Training ends once all workers have reported
    /// this.
    pub(super) fn on_worker_done(&mut self, now: Time, session: SessionId, out: &mut Vec<Effect>) {
        let Some(id) = self.worker_for_session(session) else { return };
        let Some(worker) = self.workers.get_mut(&id) else { return };
        if std::mem::replace(&mut worker.is_done, true) {
            return;
        }
        self.record_finish(id, out);
        self.step_tracker.mark_done(id);
        self.broadcast_command(&ShardCommand::Done { worker: id }, out);
        // Only a flush shows whether a worker's last update was a rejected one.
        if self.plan.training.share.is_some() || self.plan.study.is_some() || self.has_rejection_streak(id) {
            self.finish_stage(id, out);
        }
        self.conclude_if_all_done(out);
        if self.phase == Phase::Training {
            self.close_if_due(now, out);
        }
    }

    /// Ends training once every participating worker is done. If the goal has been reached, this waits
    /// only for those lost workers that are required.
    pub(super) fn conclude_if_all_done(&mut self, out: &mut Vec<Effect>) {
        let is_training_complete = self.is_training_complete();
        let members = self.workers.iter().filter(|(id, w)| {
            (w.is_member || !self.is_elastic()) && (w.is_active() || !self.is_excluded(**id))
        });
        let mut members = members.map(|(_, worker)| worker);
        let has_ended = |w: &Worker| {
            w.is_done || w.state == WorkerState::Left || is_training_complete && self.is_excused(w)
        };
        let is_result_requested = self.plan.study.is_none() && self.workers.values().any(|w| w.is_done);
        let is_result_requested = is_result_requested && self.are_finishes_flushed();
        if self.phase == Phase::Training
            && !self.completion.is_concluded
            && !self.is_aggregating()
            && is_result_requested
            && members.all(has_ended)
        {
            if self.fail_if_ending_diverged(out) {
                return;
            }
            if self.plan.training.share.is_some() {
                self.apply_trailing_pushes(self.now, out);
            }
            self.conclude_training(out);
        }
    }

    /// The lowest-ranked worker that left after training reached its goal.
    pub(super) fn first_finished(&self) -> Option<WorkerId> {
        let has_finished = |w: &Worker| w.state == WorkerState::Left && w.report.finished;
        self.workers.iter().find(|(_, w)| has_finished(w)).map(|(&id, _)| id)
    }

    pub(super) fn finalize_if_settled(&self, out: &mut Vec<Effect>) {
        if self.workers.values().all(|w| w.pending_admission.is_none()) {
            self.summarize_validations(out);
            self.broadcast_command(&ShardCommand::Finalize, out);
        }
    }

    /// Records that the final model could not be written. The write is retried indefinitely, because the
    /// trained parameters are not saved anywhere else.
    pub(super) fn on_result_save_failed(&mut self, now: Time, reason: String) {
        if self.phase == Phase::Finishing {
            self.completion.store_error = Some(TimedError { at: now, reason });
        }
    }

    /// Enforces the timeouts for collecting the final model, and retries a failed write.
    pub(super) fn tick_finishing(&mut self, now: Time, out: &mut Vec<Effect>) {
        if let Some(TimedError { at, .. }) = &mut self.completion.store_error {
            if now >= at.plus_seconds(RESULT_SAVE_RETRY_S) {
                *at = now;
                out.push(Effect::SaveResult);
            }
            return;
        }
        self.check_shutdown_deadline(now, out);
        let since = *self.completion.collecting_since.get_or_insert(now);
        if now >= since.plus_seconds(RESULT_TIMEOUT_S) {
            let reason = format!("{} for {RESULT_TIMEOUT_S} s", self.status().waiting);
            self.fail(reason, out);
        }
    }

    /// Stops waiting for workers that have been absent for too long, both during and after training.
    pub(super) fn check_worker_timeouts(&mut self, now: Time, out: &mut Vec<Effect>) {
        self.conclude_if_all_done(out);
        let timeout_s = self.plan.cluster.rejoin_deadline_s;
        match self.plan.cluster.membership {
            _ if self.plan.is_federation() => self.check_site_timeouts(now, out),
            Membership::Fixed => self.expire_lost_workers(now, timeout_s, out),
            Membership::Elastic { .. } => self.fail_if_no_workers(now, timeout_s, out),
        }
        let (Some(left), Phase::Training, None) = (self.first_finished(), self.phase, self.plan.study) else {
            return;
        };
        if self.stages.is_idle() && !self.completion.is_concluded {
            // Idle workers have no timeout.
            return;
        }
        let since = self.completion.start_leave_timer(now);
        let transferred = self.workers.values().map(|worker| worker.last_transfer_at).fold(since, Time::max);
        let is_finished = self.is_training_complete();
        if !is_finished && now >= since.plus_seconds(FINISH_CONFIRMATION_TIMEOUT_S) {
            self.fail(format!("{left} left before training finished"), out);
        } else if self.workers.values().any(|w| self.is_required(w)) {
            self.fail_if_end_is_stalled(now, since, out);
        } else if now >= transferred.plus_seconds(timeout_s.max(FINISH_CONFIRMATION_TIMEOUT_S)) {
            // These workers are still connected but have not left. The final model can be collected without
            // them.
            for (id, worker) in self.workers.iter_mut().filter(|(_, w)| w.is_active()) {
                worker.state = WorkerState::Dead;
                worker.session = None;
                worker.lost_at = now;
                worker.lost_reason = "it did not leave at the end".into();
                let description = "dead: it did not leave at the end".into();
                out.push(Effect::WorkerEvent { worker: *id, description });
            }
            self.finish_if_all_gone(out);
        }
    }

    /// Fails the run if a required worker is connected, but has neither left nor made progress for too long
    /// since the first worker left.
    fn fail_if_end_is_stalled(&mut self, now: Time, since: Time, out: &mut Vec<Effect>) {
        let timeout_s = self.plan.cluster.stall_deadline_s;
        let is_stalled = |w: &Worker| {
            let progressed_at = w.last_step_at.max(w.last_transfer_at).max(since);
            w.is_active() && self.is_required(w) && now >= progressed_at.plus_seconds(timeout_s)
        };
        if let Some((id, worker)) = self.workers.iter().find(|(_, w)| is_stalled(w)) {
            let step = worker.step;
            self.fail(format!("{id} has blocked the end of the run at step {step} for {timeout_s} s"), out);
        }
    }

    /// Whether training has reached its planned rounds or examples, or has concluded because no worker will
    /// push again.
    pub(super) fn is_training_complete(&self) -> bool {
        match &self.rounds {
            _ if self.completion.is_concluded => true,
            Some(rounds) => rounds.is_finished(),
            None => self.progress.leading_shard_examples() >= self.plan.examples_target(),
        }
    }

    pub(super) fn expire_lost_workers(&mut self, now: Time, timeout_s: u64, out: &mut Vec<Effect>) {
        let is_overdue = |w: &Worker| w.is_lost() && now >= w.awaited_since().plus_seconds(timeout_s);
        let has_active_worker = self.workers.values().any(Worker::is_active);
        if let Some(rounds) =
            self.rounds.as_mut().filter(|_| has_active_worker && self.plan.tolerates_lost_workers())
        {
            for (&id, _) in self.workers.iter().filter(|(_, w)| is_overdue(w)) {
                rounds.exclude(id);
            }
        } else if let Some((id, worker)) = self.workers.iter().find(|(_, w)| is_overdue(w)) {
            let reason = &worker.lost_reason;
            self.fail(format!("{id} was lost ({reason}) and did not rejoin within {timeout_s} s"), out);
        }
    }

    /// Fails an elastic run that has no workers if none joins within the timeout.
    fn fail_if_no_workers(&mut self, now: Time, timeout_s: u64, out: &mut Vec<Effect>) {
        if self.workers.values().any(|w| w.is_member) || self.first_finished().is_some() {
            return;
        }
        if self.is_training_complete() {
            // Workers that were removed at the end of training could not report that they had finished.
            self.phase = Phase::Finishing;
            self.finalize_if_settled(out);
            return;
        }
        let last =
            self.workers.iter().filter(|(_, w)| !w.lost_reason.is_empty()).max_by_key(|(_, w)| w.lost_at);
        let since = self.workers.values().map(Worker::awaited_since).max().unwrap_or(now);
        if now >= since.plus_seconds(timeout_s) {
            let last =
                last.map_or_else(String::new, |(id, w)| format!(" ({id} was the last: {})", w.lost_reason));
            self.fail(format!("no workers remain{last}, and none joined within {timeout_s} s"), out);
        }
    }
}
