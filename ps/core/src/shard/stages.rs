//! Moves a shard from a training stage into the following idle stage, and from there into the next training
//! stage.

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
            let held = self.take_held();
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

    /// The step for a pull, in modes where each worker counts its own steps. After the first training stage,
    /// all clocks have been aligned, so the worker does not know its step and requests step 0.
    pub(super) fn worker_step(&self, worker: WorkerId, requested: Step) -> Step {
        match self.ledger.next_push(worker) {
            Some(next) if self.stage > Stage(0) => requested.max(next.step),
            _ => requested,
        }
    }
}
