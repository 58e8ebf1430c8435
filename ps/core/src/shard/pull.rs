//! Answers a pull, or parks it and says what it waits for.

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::wire::{ClientTask, Pull, Reject, WaitReason};

use super::{Effect, ParkedPull, Reply, Shard};
use crate::rules::{self, ApplyRule};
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
            self.shape.check_slice(slice, None)?;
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

    /// Answers a pull, or parks it.
    fn answer_or_park(&mut self, now: Time, worker: WorkerId, parked: ParkedPull, out: &mut Vec<Effect>) {
        let session = parked.session;
        // A finished shard shows them, too: another one may still lack that worker's last push.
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

    /// Whether a worker makes no further push in this stage.
    pub(super) fn has_stopped(&self, worker: WorkerId) -> bool {
        self.ledger.is_done(worker) || self.stage.is_idle()
    }

    /// The step and the values that answer a pull that need not wait.
    fn snapshot_for_step(&mut self, requested_step: Step) -> (Step, Snapshot) {
        match self.apply_rule {
            ApplyRule::Immediate { .. } | ApplyRule::Mix { .. } | ApplyRule::Buffer { .. } => {
                (requested_step, self.snapshot())
            }
            // A worker that was left behind goes on with the step that is open.
            ApplyRule::HoldAll | ApplyRule::Hold { .. } | ApplyRule::Round { .. } => {
                (self.open_step, self.snapshot())
            }
        }
    }

    /// The clients of a worker that are asked in the open round and whose pushes this shard lacks.
    fn pending_clients(&self, worker: WorkerId) -> Vec<ClientId> {
        let is_missing = |t: &&ClientTask| t.worker == worker && !self.has_pushed_for(t.client, worker);
        self.tasks.iter().filter(is_missing).map(|t| t.client).collect()
    }

    /// The values that the step before was computed on, if that is the step asked for and the cohort is
    /// fixed. A worker that was restarted computes its push again with them.
    fn snapshot_for_recompute(&self, requested_step: Step) -> Option<(Step, Snapshot)> {
        let previous = self.previous_snapshot.as_ref().filter(|p| p.step == requested_step)?;
        (self.apply_rule == ApplyRule::HoldAll).then(|| (requested_step, previous.clone()))
    }

    /// Whether a pull has to wait. This does not name the missing workers, which takes much longer if there
    /// are many.
    fn must_wait(&self, worker: WorkerId, step: Step) -> bool {
        self.wait_reason(worker, step, || WaitReason::Close { step: self.open_step }).is_some()
    }

    /// What pulls wait for while pushes for the open step are missing.
    pub(super) fn missing_pushes(&self) -> WaitReason {
        match self.apply_rule {
            ApplyRule::Round { .. } => {
                let is_missing = |t: &&ClientTask| !self.has_pushed_for(t.client, t.worker);
                let mut workers: Vec<WorkerId> =
                    self.tasks.iter().filter(is_missing).map(|t| t.worker).collect();
                workers.sort_unstable();
                workers.dedup();
                rules::wait_for_pushes(workers.into_iter(), self.open_step)
            }
            _ => rules::wait_for_pushes(
                self.ledger.training_members().filter(|&w| !self.has_pushed(w)),
                self.open_step,
            ),
        }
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
        // Most of the time all workers together have not as many, and nobody's need be counted.
        let is_at_limit = |limit: usize| self.held.len() >= limit && self.held_count(worker) >= limit;
        if self.apply_rule.held_max().is_some_and(is_at_limit) {
            return Some(WaitReason::Close { step: self.open_step });
        }
        // A worker that asks for the next round is done with this one, and may have dropped some of its
        // clients. Only tasks that it has not heard of count then.
        let has_task = || match step > self.open_step {
            true => self.unannounced_tasks.iter().any(|t| t.worker == worker),
            false => !self.pending_clients(worker).is_empty(),
        };
        self.release_rule.wait_reason(step, self.open_step, &self.ledger, has_task, missing)
    }
}
