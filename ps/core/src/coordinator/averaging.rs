//! Decides when an averaging run takes a checkpoint, and when it rolls back.
//!
//! In an averaging run, the workers hold the optimizer state. A checkpoint therefore needs a *restart point*:
//! a publication from one worker that includes this state. `RestartPointTracker` tracks the latest one. A
//! lost worker can be replaced only by rolling all workers back to such a checkpoint.

use std::collections::BTreeMap;

use windlass_common::ids::{ShardId, Step, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::wire::{Phase, ShardCommand, WorkCounts, WorkerState};

use super::{Coordinator, Effect, RunState};
use crate::Time;

/// A rollback waits at most this many seconds for the checkpoint that is being written.
pub const ROLLBACK_DELAY_MAX_S: u64 = 5;

/// Tracks the latest restart point of an averaging run: the published parameters and optimizer state from
/// which a checkpoint is made.
#[derive(Debug, Default)]
pub(super) struct RestartPointTracker {
    /// The work counts of the latest restart point that the shards were told to assign, and the number of the
    /// flush that follows that command.
    restart_point: (WorkCounts, u64),
    /// Whether shard 0 has been asked for a restart point, and has not reported one yet.
    is_requested: bool,
    /// Whether a restart point is ready to be saved as a checkpoint.
    is_ready: bool,
    /// Whether the shards have been told to free the restart point.
    is_dropped: bool,
}

impl RestartPointTracker {
    /// Creates the tracker for a run that starts from `state`. Returns `None` unless it is an averaging run.
    pub(super) fn new(plan: &Plan, state: &RunState) -> Option<Self> {
        let counts = WorkCounts { steps: Step(state.steps), examples: state.examples, records: 0 };
        plan.is_averaging().then(|| Self { restart_point: (counts, 0), ..Self::default() })
    }

    /// Returns the run state to save in a checkpoint: `state` with the step and example counts of the restart
    /// point.
    pub(super) fn at_restart_point(&self, state: RunState) -> RunState {
        let (WorkCounts { steps, examples, .. }, _) = self.restart_point;
        RunState { steps: steps.0, examples, ..state }
    }
}

impl Coordinator {
    pub(super) fn record_restart_point(&mut self, counts: WorkCounts, flush: u64) {
        if let Some(averaging) = &mut self.averaging {
            (averaging.restart_point, averaging.is_dropped) = ((counts, flush), false);
        }
    }

    pub(super) fn on_restart_point(&mut self, is_wanted: bool) {
        if let Some(averaging) = self.averaging.as_mut().filter(|_| is_wanted) {
            (averaging.is_requested, averaging.is_ready) = (false, true);
            self.checkpoints.clear_request();
        }
    }

    /// Whether a restart point is ready to be saved as a checkpoint.
    pub(super) fn has_unsaved_restart_point(&self) -> bool {
        self.averaging.as_ref().is_some_and(|averaging| averaging.is_ready)
    }

    /// Saves the restart point if one is ready, or else requests one if a checkpoint is due. Must be called
    /// only while no checkpoint is in progress.
    pub(super) fn checkpoint_restart_point(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Some(averaging) = &mut self.averaging else { return };
        // Until the flush is done, the event log may lack records of work that the restart point includes.
        if averaging.is_ready && self.flushes.is_done(averaging.restart_point.1) {
            averaging.is_ready = false;
            self.open_checkpoint(now);
            self.order_cut(BTreeMap::new(), out);
        } else if !averaging.is_ready && !averaging.is_requested && self.checkpoints.is_due(now, 0) {
            // Shard 0 counts the steps between checkpoints itself, so that the checkpoint signal is tied to a
            // specific collective call.
            averaging.is_requested = true;
            out.push(Effect::Command { shard: ShardId(0), command: ShardCommand::RequestCheckpoint });
        }
    }

    /// Commands the shards to free a restart point that can no longer become a checkpoint. Shard 0 offers a
    /// restart point only until it counts another step, and always reports that step after any such offer.
    pub(super) fn drop_stale_restart_point(&mut self, out: &mut Vec<Effect>) {
        let Some(averaging) = self.averaging.as_mut().filter(|own| !own.is_ready && !own.is_dropped) else {
            return;
        };
        let (counts, flush) = averaging.restart_point;
        if self.flushes.is_done(flush) && self.progress.steps() > counts.steps.0 {
            averaging.is_dropped = true;
            self.broadcast_command(&ShardCommand::DropRestartPoint, out);
        }
    }

    /// Whether the run cannot continue without this worker's process.
    pub(super) fn is_irreplaceable(&self, id: WorkerId) -> bool {
        let is_needed = self.workers.get(&id).is_some_and(|worker| worker.state != WorkerState::Left);
        self.plan.restarts_together() && self.phase == Phase::Training && is_needed && !self.may_exit(id)
    }

    /// Rolls the run back, as soon as the checkpoint that is being written is complete.
    pub(super) fn schedule_rollback(&mut self, now: Time, reason: String) {
        self.pending_rollback.get_or_insert((reason, now));
    }

    pub(super) fn is_rolling_back(&self) -> bool {
        self.pending_rollback.is_some()
    }

    pub(super) fn roll_back_if_due(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Some((reason, since)) = &self.pending_rollback else { return };
        let is_saving =
            self.averaging.as_ref().is_some_and(|RestartPointTracker { restart_point, is_ready, .. }| {
                *is_ready || self.checkpoints.is_running() || !self.flushes.is_done(restart_point.1)
            });
        if self.checkpoints.is_shutting_down() {
            // The run is shutting down. Shard 0 gets one second to report that its restart point is still
            // current.
            if !is_saving && now >= since.plus_seconds(1) {
                self.end_without_checkpoint(&reason.clone(), out);
            }
        } else if !is_saving || now >= since.plus_seconds(ROLLBACK_DELAY_MAX_S) {
            self.recover_or_fail(reason.clone(), out);
        }
    }
}
