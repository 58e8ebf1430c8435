//! Answers a pull with parameters, or parks it until the mode's `ReleaseRule` allows an answer.
//!
//! Parked pulls are checked again after each update, and after commands that may unblock them. `wait_reason`
//! both decides whether a pull must wait and supplies the reason that appears in notices and status reports.

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::wire::{ClientTask, Pull, Reject, WaitReason};

use super::{Effect, ParkedPull, Reply, Shard};
use crate::rules::ApplyRule;
use crate::store::{PushedGradient, Snapshot};
use crate::{SessionId, Time};

impl<B: PushedGradient> Shard<B> {
    pub(super) fn release_parked(&mut self, now: Time, out: &mut Vec<Effect>) {
        for (worker, parked) in std::mem::take(&mut self.parked) {
            self.answer_or_park(now, worker, parked, out);
        }
    }

    pub(super) fn handle_pull(
        &mut self,
        now: Time,
        session: SessionId,
        worker: WorkerId,
        pull: Pull,
        out: &mut Vec<Effect>,
    ) -> Result<(), Reject> {
        for &slice in pull.slices.iter().filter(|&&slice| slice != Pull::NO_SLICE) {
            self.shape.slice_index(slice)?;
        }
        // In an averaging run several publications may have the same version.
        let pull = Pull { cached_version: pull.cached_version.filter(|_| self.averaging.is_none()), ..pull };
        let pull = match self.apply_rule {
            ApplyRule::HoldAll | ApplyRule::Hold { .. } | ApplyRule::Round { .. } => pull,
            _ => Pull { step: self.worker_step(worker, pull.step), ..pull },
        };
        self.answer_or_park(now, worker, ParkedPull { session, pull, notified_at: now }, out);
        Ok(())
    }

    fn answer_or_park(&mut self, now: Time, worker: WorkerId, parked: ParkedPull, out: &mut Vec<Effect>) {
        let session = parked.session;
        // Even a finished shard serves the previous step's parameters, because another shard may still lack
        // this worker's last push.
        let previous = self.snapshot_for_recompute(parked.pull.step);
        let is_for_result = parked.pull.step == Step::RESULT;
        let has_ended = self.is_finished() && previous.is_none() || self.has_stopped(worker);
        // A restored shard may be finished before all workers have joined again.
        if self.has_started && has_ended && !is_for_result {
            out.push(Effect::Reply { session, reply: Reply::Finished { examples: self.counters.examples } });
            return;
        }
        if self.must_wait(worker, parked.pull.step) {
            debug_assert!(parked.notified_at <= now);
            self.parked.insert(worker, parked);
            return;
        }
        let Pull { step: requested_step, cached_version, slices, in_place, .. } = parked.pull;
        let (step, snapshot) = previous.unwrap_or_else(|| self.snapshot_for_step(requested_step));
        if self.apply_rule.needs_base_snapshots() {
            self.base_snapshots.record_sent(worker, step, snapshot.clone().as_pulled().parameters_only());
        }
        let clients = self.pending_clients(worker);
        self.restore_residuals(worker, session, &clients, out);
        self.unannounced_tasks.retain(|task| task.worker != worker);
        let reply = Reply::Parameters { step, snapshot, have: cached_version, slices, clients, in_place };
        out.push(Effect::Reply { session, reply });
    }

    /// Whether a worker will not push again in this stage.
    pub(super) fn has_stopped(&self, worker: WorkerId) -> bool {
        self.ledger.is_done(worker) || self.stage.is_idle()
    }

    /// The step and the parameters with which to answer a pull that does not need to wait.
    fn snapshot_for_step(&mut self, requested_step: Step) -> (Step, Snapshot) {
        match self.apply_rule {
            ApplyRule::Immediate { .. } | ApplyRule::Mix { .. } | ApplyRule::Buffer { .. } => {
                (requested_step, self.snapshot())
            }
            // A worker that has fallen behind skips ahead to the open step.
            ApplyRule::HoldAll | ApplyRule::Hold { .. } | ApplyRule::Round { .. } => {
                (self.open_step, self.snapshot())
            }
        }
    }

    /// The worker's clients that are selected for the open round, and whose pushes this shard has not
    /// received.
    fn pending_clients(&self, worker: WorkerId) -> Vec<ClientId> {
        let is_missing = |t: &&ClientTask| t.worker == worker && !self.has_pushed_for(t.client, worker);
        self.tasks.iter().filter(is_missing).map(|t| t.client).collect()
    }

    /// The parameters that the previous step was computed on, if that is the requested step and the cohort is
    /// fixed. A restarted worker uses them to recompute its push.
    fn snapshot_for_recompute(&self, requested_step: Step) -> Option<(Step, Snapshot)> {
        let previous = self.previous_snapshot.as_ref().filter(|p| p.step == requested_step)?;
        (self.apply_rule == ApplyRule::HoldAll).then(|| (requested_step, previous.clone()))
    }

    /// Whether a pull must wait. This avoids listing the missing workers, which is much slower when there are
    /// many.
    fn must_wait(&self, worker: WorkerId, step: Step) -> bool {
        self.wait_reason(worker, step, || WaitReason::Close { step: self.open_step }).is_some()
    }

    /// The wait reason for pulls that are blocked by missing pushes for the open step. If none is missing, they
    /// are waiting for the command to close the step.
    pub(super) fn missing_pushes(&self) -> WaitReason {
        let step = self.open_step;
        let missing: Vec<WorkerId> = match self.apply_rule {
            ApplyRule::Round { .. } => {
                let is_missing = |t: &&ClientTask| !self.has_pushed_for(t.client, t.worker);
                let mut workers: Vec<WorkerId> =
                    self.tasks.iter().filter(is_missing).map(|t| t.worker).collect();
                workers.sort_unstable();
                workers.dedup();
                workers
            }
            _ => self.ledger.training_members().filter(|&w| !self.has_pushed(w)).collect(),
        };
        if missing.is_empty() { WaitReason::Close { step } } else { WaitReason::Pushes { step, missing } }
    }

    pub(super) fn wait_reason(
        &self,
        worker: WorkerId,
        step: Step,
        missing: impl FnOnce() -> WaitReason,
    ) -> Option<WaitReason> {
        if !self.has_started {
            return Some(WaitReason::Start);
        }
        if step == Step::RESULT {
            return (!self.is_concluded)
                .then(|| WaitReason::Result { training: self.ledger.training_members().collect() });
        }
        if !self.awaited_workers.is_empty() {
            return Some(WaitReason::Pushes { step, missing: self.awaited_workers.clone() });
        }
        // The total number of held pushes is usually below the limit, which avoids counting this worker's
        // pushes.
        let is_at_limit = |limit: usize| self.held.len() >= limit && self.held_count(worker) >= limit;
        if self.apply_rule.held_max().is_some_and(is_at_limit) {
            return Some(WaitReason::Close { step: self.open_step });
        }
        // A worker that requests the next round has finished this one, and may have dropped some of its
        // clients. In that case, only tasks that have not been announced to it count.
        let has_task = || match step > self.open_step {
            true => self.unannounced_tasks.iter().any(|t| t.worker == worker),
            false => !self.pending_clients(worker).is_empty(),
        };
        self.release_rule.wait_reason(step, self.open_step, &self.ledger, has_task, missing)
    }
}
