//! Answers a pull, or parks it and says what it waits for.

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::wire::{Pull, Reject, Task, Wait};

use super::{Effect, Parked, Reply, Shard};
use crate::rules::{self, Apply};
use crate::store::{PushedGradient, Snapshot};
use crate::{SessionId, Time};

impl<B: PushedGradient> Shard<B> {
    pub(super) fn release_parked(&mut self, now: Time, out: &mut Vec<Effect>) {
        for (worker, parked) in std::mem::take(&mut self.parked) {
            self.answer(now, worker, parked, out);
        }
    }

    pub(super) fn pull(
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
        let pull = Pull { have: pull.have.filter(|_| self.averaging.is_none()), ..pull };
        let pull = match self.apply {
            Apply::HoldAll | Apply::Hold { .. } | Apply::Round { .. } => pull,
            _ => Pull { step: self.own_step(worker, pull.step), ..pull },
        };
        self.answer(now, worker, Parked { session, pull, told: now }, out);
        Ok(())
    }

    /// Answers a pull, or parks it.
    fn answer(&mut self, now: Time, worker: WorkerId, parked: Parked, out: &mut Vec<Effect>) {
        let session = parked.session;
        // A finished shard shows them, too: another one may still lack that worker's last push.
        let again = self.values_again(parked.pull.step);
        let is_for_result = parked.pull.step == Step::RESULT;
        let has_end = self.is_finished() && again.is_none() || self.has_stopped(worker);
        // A restored shard may be finished before all workers have joined again.
        if self.started && has_end && !is_for_result {
            out.push(Effect::Reply { session, reply: Reply::Finished { examples: self.made.examples } });
            return;
        }
        if self.must_wait(worker, parked.pull.step) {
            debug_assert!(parked.told <= now);
            self.parked.insert(worker, parked);
            return;
        }
        let Pull { step: asked, have, slices, in_place, .. } = parked.pull;
        let (step, snapshot) = again.unwrap_or_else(|| self.values_for(asked));
        if self.apply.keeps_bases() {
            self.bases.send(worker, step, snapshot.clone().as_pulled().values_alone());
        }
        let clients = self.remaining(worker);
        self.recall(worker, session, &clients, out);
        self.anew.retain(|task| task.worker != worker);
        let reply = Reply::Values { step, snapshot, have, slices, clients, in_place };
        out.push(Effect::Reply { session, reply });
    }

    /// Whether a worker makes no further push in this stage.
    pub(super) fn has_stopped(&self, worker: WorkerId) -> bool {
        self.ledger.is_done(worker) || self.stage.is_idle()
    }

    /// The step and the values that answer a pull that need not wait.
    fn values_for(&mut self, asked: Step) -> (Step, Snapshot) {
        match self.apply {
            Apply::Immediate { .. } | Apply::Mix { .. } | Apply::Buffer { .. } => (asked, self.snapshot()),
            // A worker that was left behind goes on with the step that is open.
            Apply::HoldAll | Apply::Hold { .. } | Apply::Round { .. } => (self.open, self.snapshot()),
        }
    }

    /// The clients of a worker that are asked in the open round and whose pushes this shard lacks.
    fn remaining(&self, worker: WorkerId) -> Vec<ClientId> {
        let lacks = |t: &&Task| t.worker == worker && !self.has_pushed_for(t.client, worker);
        self.tasks.iter().filter(lacks).map(|t| t.client).collect()
    }

    /// The values that the step before was computed on, if that is the step asked for and the cohort is
    /// fixed. A worker that was restarted computes its push again with them.
    fn values_again(&self, asked: Step) -> Option<(Step, Snapshot)> {
        let previous = self.previous.as_ref().filter(|p| p.step == asked)?;
        (self.apply == Apply::HoldAll).then(|| (asked, previous.clone()))
    }

    /// Whether a pull has to wait. This does not name the missing workers, which takes much longer if there
    /// are many.
    fn must_wait(&self, worker: WorkerId, step: Step) -> bool {
        self.wait(worker, step, || Wait::Close { step: self.open }).is_some()
    }

    /// What pulls wait for while pushes for the open step are missing.
    pub(super) fn missing(&self) -> Wait {
        match self.apply {
            Apply::Round { .. } => {
                let lacks = |t: &&Task| !self.has_pushed_for(t.client, t.worker);
                let mut workers: Vec<WorkerId> = self.tasks.iter().filter(lacks).map(|t| t.worker).collect();
                workers.sort_unstable();
                workers.dedup();
                rules::missing(workers.into_iter(), self.open)
            }
            _ => rules::missing(self.ledger.training().filter(|&w| !self.has_pushed(w)), self.open),
        }
    }

    pub(super) fn wait(&self, worker: WorkerId, step: Step, missing: impl FnOnce() -> Wait) -> Option<Wait> {
        if !self.started {
            return Some(Wait::Start);
        }
        if step == Step::RESULT {
            return (!self.concluded).then(|| Wait::Result { training: self.ledger.training().collect() });
        }
        // Most of the time all workers together have not as many, and nobody's need be counted.
        let has_all = |most: usize| self.held.len() >= most && self.held_of(worker) >= most;
        if self.apply.held_max().is_some_and(has_all) {
            return Some(Wait::Close { step: self.open });
        }
        // A worker that asks for the next round is done with this one, and may have dropped some of its
        // clients. Only tasks that it has not heard of count then.
        let has_task = || match step > self.open {
            true => self.anew.iter().any(|t| t.worker == worker),
            false => !self.remaining(worker).is_empty(),
        };
        self.release.wait(step, self.open, &self.ledger, has_task, missing)
    }
}
