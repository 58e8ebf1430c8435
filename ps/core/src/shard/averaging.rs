//! Counts the work of an averaging run, and decides when to signal its workers to evaluate, checkpoint or
//! stop.
//!
//! Chunk 0 of every call in the world group goes to shard 0, so that shard counts the work of the whole run.
//! The other shards receive the counts with each publication.
//!
//! On every shard, `AveragingState` retains the *restart point*: the last publication that included the
//! script's state. A checkpoint contains exactly this restart point, which is freed once training has
//! continued past it.

use windlass_common::ids::{ClientId, Examples, Sequence, ShardId, Stage, Step, Version, WorkerId};
use windlass_common::plan::{Cadence, Plan};
use windlass_common::wire::{CallWork, Outcome, Report, SettledPushRecord, Signals, WorkCounts};

use super::{Effect, ScriptState, Shard, ShardImage};
use crate::Time;
use crate::store::PushedGradient;

/// The state of a shard in an averaging run.
#[derive(Debug)]
pub(super) struct AveragingState {
    /// The work done so far. Between publications, only shard 0 updates these counts.
    pub(super) counts: WorkCounts,
    /// The shard's state at the last publication that included the script's state.
    pub(super) restart_point: ShardImage,
    checkpoint_interval: Cadence,
    /// The step count of the last restart point that became a checkpoint.
    last_checkpoint_step: Step,
    is_checkpoint_requested: bool,
    /// Whether the coordinator has requested an early end of training.
    pub(super) is_stopping: bool,
}

impl AveragingState {
    /// Creates the state for a run that starts from `image`. Returns `None` unless it is an averaging run.
    pub(super) fn new(plan: &Plan, image: impl FnOnce() -> ShardImage) -> Option<Self> {
        let restart_point = plan.is_averaging().then(image)?;
        let state = &restart_point.state;
        let counts = WorkCounts { steps: state.open, examples: state.examples, records: state.pushes };
        Some(Self {
            counts,
            restart_point,
            checkpoint_interval: plan.checkpoints.every,
            last_checkpoint_step: counts.steps,
            is_checkpoint_requested: false,
            is_stopping: false,
        })
    }

    fn wants_checkpoint(&self) -> bool {
        let steps = self.counts.steps.0.saturating_sub(self.last_checkpoint_step.0);
        self.is_checkpoint_requested
            || matches!(self.checkpoint_interval, Cadence::Steps(every) if steps >= every)
    }

    /// Reports the restart point to the coordinator. This satisfies any checkpoint that is requested or due.
    fn report_restart_point(&mut self, out: &mut Vec<Effect>) {
        let is_requested = self.wants_checkpoint();
        if is_requested {
            (self.last_checkpoint_step, self.is_checkpoint_requested) =
                (self.restart_point.state.open, false);
        }
        out.push(Effect::Report(Report::RestartPoint { is_requested }));
    }

    /// Requests a restart point from the workers, or reports the existing one if it still includes all their
    /// work.
    pub(super) fn request_checkpoint(&mut self, out: &mut Vec<Effect>) {
        self.is_checkpoint_requested = true;
        if self.counts.records == self.restart_point.state.pushes {
            self.report_restart_point(out);
        }
    }
}

impl<B: PushedGradient> Shard<B> {
    /// Counts the work that workers report, each with a sequence number. Returns the signals to send to the
    /// workers, and the number of steps so far.
    pub(super) fn count_work(
        &mut self,
        now: Time,
        work: &[(WorkerId, u64, CallWork)],
        out: &mut Vec<Effect>,
    ) -> (Signals, Option<Step>) {
        let Some(before) = self.averaging.as_ref().map(|averaging| averaging.counts) else {
            return Default::default();
        };
        let is_step = work.iter().any(|(.., work)| work.is_step);
        let mut recorded = Vec::from_iter(work.iter().copied().filter(|(.., work)| work.examples > 0));
        if recorded.is_empty() && is_step {
            // The coordinator learns of steps only through records, so every step needs at least one.
            recorded.extend(work.first());
        }
        let examples: u64 = recorded.iter().map(|(.., work)| u64::from(work.examples)).sum();
        let counts = WorkCounts {
            steps: Step(before.steps.0 + u64::from(is_step)),
            examples: Examples(before.examples.0 + examples),
            records: before.records + recorded.len() as u64,
        };
        for (number, work) in (before.records + 1..).zip(recorded) {
            out.push(Effect::Record(self.work_record(now, number, work, (before, counts))));
        }
        let Some(averaging) = &mut self.averaging else { return Default::default() };
        averaging.counts = counts;
        let signals = Signals {
            evaluate: self.snapshots.is_due(counts.examples.0),
            checkpoint: averaging.wants_checkpoint(),
            stop: averaging.is_stopping || counts.examples.0 >= self.goal.total(),
        };
        (signals, Some(counts.steps))
    }

    /// Builds the record of a worker's work, in the same form as the record of a push in sync mode.
    fn work_record(
        &self,
        now: Time,
        number: u64,
        (worker, sequence, work): (WorkerId, u64, CallWork),
        (before, after): (WorkCounts, WorkCounts),
    ) -> SettledPushRecord {
        SettledPushRecord {
            number,
            at_us: self.recorded_time(now).0,
            membership: self.ledger.membership(),
            worker,
            incarnation: self.ledger.incarnation(worker).unwrap_or_default(),
            sequence: Sequence(sequence),
            step: before.steps,
            base: Version(before.steps.0),
            client: ClientId(worker.0),
            examples: work.examples,
            work: work.examples.into(),
            examples_applied: after.examples,
            loss: work.loss,
            outcome: Outcome::Applied { version: Version(after.steps.0), staleness: 0 },
        }
    }

    /// Frees the optimizer state and the parameters of the restart point, and retains only its counts.
    pub(super) fn drop_restart_point(&mut self) {
        let Some(AveragingState { restart_point, .. }) = &mut self.averaging else { return };
        *restart_point =
            ShardImage { state: std::mem::take(&mut restart_point.state), ..ShardImage::default() };
        self.publications.state = ScriptState::default();
    }

    /// Makes the publication that has just been assigned the restart point.
    pub(super) fn set_restart_point(&mut self, out: &mut Vec<Effect>) {
        let mut image = self.image();
        // After a restart, scripts pass all their barriers again.
        image.state.stage = Stage(0);
        let Some(averaging) = &mut self.averaging else { return };
        averaging.restart_point = image;
        if self.shape.shard == ShardId(0) {
            averaging.report_restart_point(out);
        }
    }
}
