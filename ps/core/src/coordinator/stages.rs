//! Decides when the workers pass the barriers between training stages and idle stages.
//!
//! `StageTracker` holds the current stage. Steps, rounds and collective calls no longer wait for a worker
//! that has finished a training stage. The worker's last push may be complete on the shards before the
//! coordinator receives their reports, so a flush precedes any decision that depends on its pushes.
//!
//! When all workers have finished, the run is idle until all of them start the next training stage or leave.

use windlass_common::ids::{ShardId, Stage, WorkerId};
use windlass_common::plan::{Cadence, Mode, Plan};
use windlass_common::wire::{
    Body, ControlRequest, ControlResponse, Phase, Reject, ShardCommand, ShardReport, StageInfo, WaitReason,
    WorkerState,
};

use super::members::Worker;
use super::publishing::PendingPublish;
use super::{Coordinator, Effect};
use crate::shard::REPORTED_WAITS_MAX;
use crate::{SessionId, Time};

/// Tracks the current stage of a run, which alternates between training and idle.
#[derive(Debug)]
pub(super) struct StageTracker {
    stage: Stage,
    /// The members of the world group in this stage, in rank order.
    world: Vec<WorkerId>,
    /// The flush that follows the command to enter the stage. Workers pass the barrier once this flush is
    /// done.
    entry_flush: u64,
    /// Whether an observer has asked the workers to stop training.
    is_stopping: bool,
}

impl StageTracker {
    pub(super) fn new(plan: &Plan, stage: Stage) -> Self {
        Self { stage, world: plan.cluster.worker_ids().collect(), entry_flush: 0, is_stopping: false }
    }

    /// Whether an observer has asked for training to end early.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Whether the run is between two training stages, or past the last one.
    pub(super) fn is_idle(&self) -> bool {
        self.stage.is_idle()
    }

    pub(super) fn info(&self) -> StageInfo {
        StageInfo { stage: self.stage, world: self.world.clone(), is_stopping: self.is_stopping }
    }
}

impl Coordinator {
    pub(super) fn on_worker_request(
        &mut self,
        session: SessionId,
        request: u64,
        question: ControlRequest,
        out: &mut Vec<Effect>,
    ) {
        let Some(id) = self.worker_for_session(session) else { return };
        let Some(worker) = self.workers.get_mut(&id).filter(|worker| worker.pending_admission.is_none())
        else {
            return;
        };
        match question {
            ControlRequest::EndEpoch { epoch, has_pulled } => {
                let answer = ControlResponse::EpochOver(self.end_epoch(id, epoch, has_pulled));
                self.send_answer(id, request, Ok(answer), out);
            }
            ControlRequest::Post { key, value } => {
                let answer = self.post(id, &key, value);
                self.send_answer(id, request, answer, out);
            }
            ControlRequest::Publish { .. } if self.plan.aggregator.privacy.is_some() => {
                let reason = "under `--dp-clip`, no worker may replace the model".into();
                self.send_answer(id, request, Err(Reject::InvalidCall { reason }), out);
            }
            ControlRequest::Publish { upload, has_state, counts, upload_us } => {
                if has_state && self.averaging.is_some() {
                    self.checkpoints.record_upload_time(upload_us);
                }
                worker.pending_publish =
                    Some(PendingPublish { request, upload, has_state, counts, flush: None });
            }
            ControlRequest::Validated { round, examples, metrics, coverage } => {
                self.on_validation(id, round, (examples, metrics, coverage), out);
                self.send_answer(id, request, Ok(ControlResponse::Recorded), out);
            }
            // The shell has logged it, and no decision depends on it.
            ControlRequest::Reached(_) => self.send_answer(id, request, Ok(ControlResponse::Recorded), out),
            ControlRequest::HasReplyArrived => {
                let reason = "only a simulated run has a clock to ask".into();
                self.send_answer(id, request, Err(Reject::InvalidCall { reason }), out);
            }
            ControlRequest::DefineModel(variables) => self.define_model((id, request), variables, out),
            ControlRequest::Barrier { stage, .. } if stage > self.stages.stage => {
                let current = self.stages.stage.training();
                let reason = format!("{id} has skipped ahead of the run, which is at training {current}");
                self.send_answer(id, request, Err(Reject::InvalidCall { reason }), out);
            }
            ControlRequest::Barrier { stage, report } => {
                (worker.barrier, worker.reached_stage) =
                    (Some((request, stage)), worker.reached_stage.max(stage.next()));
                if report.active_us > 0 {
                    worker.report = report;
                }
                if stage == self.stages.stage {
                    self.finish_stage(id, out);
                }
            }
        }
    }

    pub(super) fn send_answer(
        &self,
        id: WorkerId,
        number: u64,
        answer: Result<ControlResponse, Reject>,
        out: &mut Vec<Effect>,
    ) {
        if let Some(session) = self.workers.get(&id).and_then(|worker| worker.session) {
            out.push(Effect::Send { session, body: Body::Answer { number, answer } });
        }
    }

    /// Stops waiting for a worker in this stage.
    pub(super) fn finish_stage(&mut self, id: WorkerId, out: &mut Vec<Effect>) {
        if self.workers.get(&id).is_none_or(Worker::has_finished) {
            return;
        }
        self.step_tracker.mark_done(id);
        self.broadcast_command(&ShardCommand::Finished { worker: id }, out);
        let flush = self.flush(out);
        self.workers.entry(id).and_modify(|worker| worker.finish_flush = Some(flush));
    }

    /// Whether the coordinator has received the reports for all pushes of the workers that have finished.
    pub(super) fn are_finishes_flushed(&self) -> bool {
        self.workers
            .values()
            .filter_map(|worker| worker.finish_flush)
            .all(|flush| self.flushes.is_done(flush))
    }

    /// Whether a worker is between two training stages, or past the last one.
    pub(super) fn is_idle(&self, worker: &Worker) -> bool {
        self.stages.stage.is_idle() && worker.reached_stage >= self.stages.stage
    }

    /// Whether a worker's process may exit without notice, and still count as having finished and left
    /// normally.
    pub(super) fn may_exit(&self, id: WorkerId) -> bool {
        let is_done = |worker: &Worker| self.is_idle(worker) || (worker.is_done && self.averaging.is_some());
        self.phase == Phase::Training && self.workers.get(&id).is_some_and(is_done)
    }

    /// Advances the pending barriers, publications and rollbacks whose conditions are now met.
    pub(super) fn advance(&mut self, now: Time, out: &mut Vec<Effect>) {
        if self.phase != Phase::Training {
            return;
        }
        self.advance_publications(out);
        if self.workers.values().any(Worker::has_finished) {
            self.retire_from_round(now, out);
            self.close_if_due(now, out);
            self.conclude_if_all_done(out);
            self.enter_next_stage_if_due(now, out);
        }
        self.release_barriers(out);
        self.advance_study(now, out);
        if self.averaging.is_some() {
            self.checkpoint_if_due(now, out);
            self.drop_stale_restart_point(out);
        }
        self.roll_back_if_due(now, out);
    }

    /// The workers whose clients must not be selected for a round, in rank order.
    pub(super) fn retired_workers(&self) -> Vec<WorkerId> {
        // If every round selects all sites, an absent site keeps its task, so that it can join the open
        // round.
        let selects_all =
            matches!(&self.plan.mode, Mode::Fedavg(fedavg) if fedavg.asked == self.plan.clients.count);
        // A study selects only the sites that are present, and adds others as they join.
        let has_own_loops = self.plan.training.share.is_some();
        let resamples =
            self.plan.study.is_some() || (has_own_loops && !(self.plan.is_federation() && selects_all));
        let is_retired = |id: WorkerId, worker: &Worker| {
            let has_finished = worker.finish_flush.is_some_and(|flush| self.flushes.is_done(flush));
            // No other worker can take over the client of a script that trains in its own loop.
            let is_away = resamples && (self.is_excluded(id) || (self.is_elastic() && !worker.is_member));
            has_finished || is_away
        };
        self.workers.iter().filter(|(id, worker)| is_retired(**id, worker)).map(|(&id, _)| id).collect()
    }

    pub(super) fn is_excluded(&self, id: WorkerId) -> bool {
        self.rounds.as_ref().is_some_and(|rounds| rounds.is_excluded(id))
    }

    /// Removes the workers that no longer train from the open round. A round that loses all its clients does
    /// not count, and is sampled again.
    pub(super) fn retire_from_round(&mut self, now: Time, out: &mut Vec<Effect>) {
        let retired = self.retired_workers();
        let Some((step, tasks)) = self.rounds.as_mut().and_then(|rounds| rounds.retire(&retired)) else {
            return;
        };
        let is_empty = tasks.is_empty();
        out.push(Effect::TasksReassigned { step, tasks: tasks.clone() });
        self.broadcast_command(&ShardCommand::Open { step, tasks }, out);
        if is_empty {
            self.open_round(now, out);
        }
    }

    /// The workers that the barrier at the end of this stage still waits for.
    fn missing_at_barrier(&self) -> impl Iterator<Item = WorkerId> {
        let is_awaited = |id: WorkerId, worker: &Worker| {
            let is_away = match self.is_elastic() {
                true => !worker.is_member,
                false => self.is_excluded(id) || (self.is_training_complete() && self.is_excused(worker)),
            };
            let has_arrived = worker.reached_stage > self.stages.stage && worker.is_active();
            !is_away && !has_arrived && !worker.has_left()
        };
        self.workers.iter().filter(move |(id, worker)| is_awaited(**id, worker)).map(|(&id, _)| id)
    }

    fn barrier_waiters(&self) -> impl Iterator<Item = (WorkerId, u64)> {
        let waiter = |(&id, worker): (&WorkerId, &Worker)| match worker.barrier {
            Some((request, stage)) if stage == self.stages.stage && worker.is_active() => Some((id, request)),
            _ => None,
        };
        self.workers.iter().filter_map(waiter)
    }

    fn enter_next_stage_if_due(&mut self, now: Time, out: &mut Vec<Effect>) {
        let waiters = Vec::from_iter(self.barrier_waiters());
        let left = self.workers.iter().find(|(_, worker)| worker.has_left()).map(|(&id, _)| id);
        let needs_all = !self.is_elastic() && !self.plan.is_federation();
        if let Some(worker) = left.filter(|_| self.stages.stage.is_idle() && needs_all) {
            for (id, request) in waiters {
                let reason = Reject::Absent { worker, waiting: "to begin the next training".into() };
                self.send_answer(id, request, Err(reason), out);
                self.workers.entry(id).and_modify(|waiter| waiter.barrier = None);
            }
            return;
        }
        let is_settled = self.workers.values().all(|worker| worker.pending_admission.is_none());
        let is_quiet =
            is_settled && self.are_finishes_flushed() && !self.is_cutting() && !self.is_aggregating();
        let is_due = !waiters.is_empty() && is_quiet && self.missing_at_barrier().next().is_none();
        if is_due && !self.fail_if_ending_diverged(out) {
            self.enter_next_stage(now, out);
        }
    }

    fn enter_next_stage(&mut self, now: Time, out: &mut Vec<Effect>) {
        self.apply_trailing_pushes(now, out);
        if self.is_elastic() || self.plan.tolerates_lost_workers() {
            self.stages.world = self.barrier_waiters().map(|(id, _)| id).collect();
        }
        let stage = self.stages.stage.next();
        self.stages.stage = stage;
        self.broadcast_command(&ShardCommand::EnterStage { stage }, out);
        for worker in self.workers.values_mut() {
            (worker.finish_flush, worker.last_step_at) = (None, now);
            // The next training stage continues without a worker that has left, so that worker's departure
            // does not end the run.
            worker.report.finished &= stage.is_idle();
        }
        self.step_tracker.restart(&self.ready_workers());
        self.workers_where(|worker| worker.is_done).into_iter().for_each(|id| self.finish_stage(id, out));
        if let Some(rounds) = &mut self.rounds {
            rounds.pause();
        }
        self.open_round(now, out);
        self.stages.entry_flush = self.flush(out);
        if !stage.is_idle() && self.averaging.is_none() && self.plan.checkpoints.every != Cadence::Never {
            self.checkpoints.request();
            self.checkpoint_if_due(now, out);
        }
    }

    /// Applies the pushes in a partially filled buffer that will receive no more.
    pub(super) fn apply_trailing_pushes(&mut self, now: Time, out: &mut Vec<Effect>) {
        if let Some(cohort) = self.step_tracker.trailing_pushes().filter(|_| !self.is_training_complete()) {
            self.close_step(now, cohort, out);
        }
    }

    /// Responds to the workers that are waiting at the barrier of a stage that has ended.
    fn release_barriers(&mut self, out: &mut Vec<Effect>) {
        if !self.flushes.is_done(self.stages.entry_flush) {
            return;
        }
        for worker in self.workers.values_mut() {
            let passed = worker.barrier.take_if(|(_, stage)| *stage < self.stages.stage);
            if let (Some((number, _)), Some(session)) = (passed, worker.session) {
                let answer = Ok(ControlResponse::BarrierPassed(self.stages.info()));
                out.push(Effect::Send { session, body: Body::Answer { number, answer } });
            }
        }
    }

    /// Adds the workers that are waiting at a barrier to shard 0's report, so that the status shows which
    /// workers are blocking them.
    pub(super) fn with_barrier_waits(&self, shard: ShardId, mut report: ShardReport) -> ShardReport {
        if shard == ShardId(0) {
            let wait = || WaitReason::Result { training: self.missing_at_barrier().collect() };
            let waiters = self.barrier_waiters().take(REPORTED_WAITS_MAX);
            report.blocked.extend(waiters.map(|(id, _)| (id, self.workers[&id].step, wait())));
        }
        report
    }

    /// Asks the workers to stop training and finish normally.
    pub(super) fn stop_training(&mut self, out: &mut Vec<Effect>) {
        self.stages.is_stopping = true;
        if self.averaging.is_some() {
            out.push(Effect::Command { shard: ShardId(0), command: ShardCommand::RequestStop });
        }
        let welcomed = self.workers.values().filter(|worker| worker.pending_admission.is_none());
        let sessions = welcomed.filter_map(|worker| worker.session);
        out.extend(sessions.map(|session| Effect::Send { session, body: Body::Stopping }));
    }
}

impl Worker {
    /// Whether the worker has finished the current stage, and is therefore no longer waited for.
    pub(super) fn has_finished(&self) -> bool {
        self.finish_flush.is_some()
    }

    /// Whether the worker is done or has left, and will therefore reach no further barrier.
    fn has_left(&self) -> bool {
        self.is_done || self.state == WorkerState::Left
    }
}
