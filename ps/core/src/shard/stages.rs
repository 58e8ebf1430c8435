//! Takes a shard from one training into the idle period after it, and from there into the next training.

use windlass_common::ids::{Stage, Step, WorkerId};

use super::{Effect, Shard};
use crate::Time;
use crate::store::PushedGradient;

impl<B: PushedGradient> Shard<B> {
    /// Enters a stage. Every worker waits at the barrier, so no call and no push is in flight.
    pub(super) fn enter_stage(&mut self, now: Time, stage: Stage, out: &mut Vec<Effect>) {
        self.stage = stage;
        self.groups.clear();
        self.ledger.clear_done();
        if stage.is_idle() {
            // The coordinator has applied every push that all shards hold.
            let held = std::mem::take(&mut self.held);
            self.settle_late(now, &held, out);
            self.tasks.clear();
            self.unannounced_tasks.clear();
            self.release_parked(now, out);
        } else if self.averaging.is_none() {
            self.store.reset_optimizer();
            self.ledger.align_clocks();
            self.previous_snapshot = None;
            self.reset_residuals(out);
        }
    }

    /// The step of a worker that counts its own steps. After the first training it does not know its step, since
    /// all clocks have been aligned, and asks for step 0.
    pub(super) fn worker_step(&self, worker: WorkerId, requested: Step) -> Step {
        match self.ledger.next_push(worker) {
            Some(next) if self.stage > Stage(0) => requested.max(next.step),
            _ => requested,
        }
    }
}
