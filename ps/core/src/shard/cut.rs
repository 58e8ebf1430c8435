//! Captures a shard's part of a checkpoint (`ShardImage`) at a consistent *cut*, which includes the same
//! pushes on every shard.
//!
//! If shards apply pushes independently, the coordinator first makes all of them pause and report their
//! progress. A push that any shard has settled belongs to the checkpoint. It is in flight to the other
//! shards, which settle it too. Later pushes are deferred until then, at most one per worker.
//!
//! If the coordinator closes steps, its checkpoint command arrives between the same two steps on every shard,
//! so no shard has to pause (Chandy and Lamport 1985, with the command streams as the channels).
//!
//! Workers are not involved in the cut: a push that no shard has seen can be placed after it, and a push that
//! some shard has seen is already in flight to the others. Capturing copies no buffers. The next update sees
//! that the optimizer state is shared, and writes the new state into spare buffers in the same pass over
//! memory.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use windlass_common::embedding::Tables;
use windlass_common::ids::{Examples, Lineage, RunId, Sequence, ShardId, Stage, Step, Version, WorkerId};
use windlass_common::plan::{Plan, PlanError};
use windlass_common::wire::{PublicationId, Report};

use super::averaging::AveragingState;
use super::collect_residuals::ResidualCollector;
use super::publications::{Publications, ScriptState};
use super::{Effect, Request, Shard};
use crate::Time;
use crate::ledger::{Ledger, LedgerRow};
use crate::residuals::Residuals;
use crate::rules::{self, ApplyRule};
use crate::store::{PushedGradient, SliceState, UpdateCounters};

/// A shard's part of a checkpoint.
#[derive(Clone, Debug, Default)]
pub struct ShardImage {
    /// The shard's counters and worker records.
    pub state: ShardState,
    /// The shard's slices, in the order of its `ShardShape`.
    pub slices: Vec<SliceState>,
    /// The clients' compression residuals.
    pub residuals: Residuals,
    /// The shard's part of the script's state.
    pub script: ScriptState,
    /// The shard's part of the embedding tables.
    pub tables: Tables,
}

/// A shard's counters and worker records, without its parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardState {
    /// The number of updates that the shard had applied.
    pub version: Version,
    /// The first step that had not been applied.
    pub open: Step,
    /// The number of examples applied.
    pub examples: Examples,
    /// The number of pushes settled.
    pub pushes: u64,
    /// The time of the last parameter update, in microseconds since the Unix epoch.
    pub made_us: u64,
    /// The number of pushes that were applied on other shards but are void on this one.
    pub partial: u64,
    /// The clock of each worker, and the outcomes of its recent pushes.
    pub workers: Vec<LedgerRow>,
    /// The stage of the run.
    #[serde(default)]
    pub stage: Stage,
    /// The last publication.
    #[serde(default)]
    pub publication: PublicationId,
    /// The number of versions that were created by publications instead of optimizer steps.
    #[serde(default)]
    pub assignments: u64,
}

impl ShardState {
    /// The number of optimizer steps.
    pub fn steps(&self) -> u64 {
        self.version.0.saturating_sub(self.assignments)
    }
}

/// A shard's progress toward capturing its part of a checkpoint.
#[derive(Debug, Default)]
pub(super) enum CutState {
    #[default]
    None,
    /// The shard has paused, and does not yet know which pushes the checkpoint includes.
    Paused { checkpoint: u64 },
    /// The shard captures its part once each worker's pushes below its sequence number in `before` have been
    /// settled.
    Draining { checkpoint: u64, before: BTreeMap<WorkerId, Sequence> },
}

impl<B: PushedGradient> Shard<B> {
    /// Restores a shard from a checkpoint, which may come from a run with different numbers of shards and
    /// workers.
    ///
    /// # Errors
    /// If the plan's variables cannot be placed on shards. This cannot happen with a validated plan.
    ///
    /// # Panics
    /// If the image's slices do not match the shard's shape.
    pub fn restored(
        plan: &Plan,
        run: RunId,
        lineage: Lineage,
        id: ShardId,
        image: ShardImage,
    ) -> Result<Self, PlanError> {
        let ShardImage { state, slices, residuals, script, tables } = image;
        let mut shard = Self::with_slices(plan, (run, lineage, id), state.version, slices)?;
        shard.tables.replace(tables);
        shard.ledger = Ledger::restored(rules::outcomes_max(plan), &state.workers);
        shard.residuals = ResidualCollector::new(plan, residuals);
        shard.open_step = state.open;
        shard.counters = UpdateCounters {
            examples: state.examples,
            pushes: state.pushes,
            updated_at: Time(state.made_us),
        };
        shard.partial_pushes = state.partial;
        shard.resume_snapshots();
        shard.stage = state.stage;
        shard.publications = Publications::restored(state.publication, state.assignments, script);
        shard.averaging = AveragingState::new(plan, || shard.image());
        Ok(shard)
    }

    /// Captures the shard's current contents, as a checkpoint would store them.
    pub fn image(&self) -> ShardImage {
        let residuals =
            self.residuals.as_ref().map(|collector| collector.table.snapshot()).unwrap_or_default();
        let script = self.publications.state.clone();
        ShardImage {
            state: self.state(),
            slices: self.store.slices(),
            residuals,
            script,
            tables: self.tables.snapshot(),
        }
    }

    /// The shard's current counters and worker records.
    pub fn state(&self) -> ShardState {
        // Held pushes that are valid only for the open step will be recomputed for that step.
        let held = |worker| match self.apply_rule {
            ApplyRule::Buffer { .. } => None,
            _ => self.held.iter().find(|(e, _)| e.worker == worker).map(|(_, h)| h.push.step),
        };
        ShardState {
            version: self.store.version(),
            open: self.open_step,
            examples: self.counters.examples,
            pushes: self.counters.pushes,
            made_us: self.counters.updated_at.0,
            partial: self.partial_pushes,
            workers: self.ledger.rows(held),
            stage: self.stage,
            publication: self.publications.last,
            assignments: self.publications.assignments,
        }
    }

    pub(super) fn pause(&mut self, checkpoint: u64, out: &mut Vec<Effect>) {
        self.cut = CutState::Paused { checkpoint };
        let next = self.ledger.first_unsettled().collect();
        out.push(Effect::Report(Report::Paused { checkpoint, next }));
    }

    pub(super) fn begin_cut(
        &mut self,
        now: Time,
        checkpoint: u64,
        before: &[(WorkerId, Sequence)],
        out: &mut Vec<Effect>,
    ) {
        self.cut = CutState::Draining { checkpoint, before: before.iter().copied().collect() };
        self.replay_deferred(now, out);
        self.take_cut_if_due(now, out);
    }

    pub(super) fn cancel_checkpoint(&mut self, now: Time, canceled: u64, out: &mut Vec<Effect>) {
        if let CutState::Paused { checkpoint } | CutState::Draining { checkpoint, .. } = self.cut
            && checkpoint == canceled
        {
            self.cut = CutState::None;
            self.replay_deferred(now, out);
        }
        self.cancel_collection_for(canceled);
    }

    /// Whether a push must be deferred because it comes after the cut of the checkpoint in progress. Only a
    /// worker's next expected push is deferred. Any other push has no effect, and is answered immediately.
    pub(super) fn must_defer(&self, worker: WorkerId, sequence: Sequence) -> bool {
        let next = self.ledger.next_push(worker).unwrap_or_default().sequence;
        sequence == next && !self.is_before_cut(worker, sequence)
    }

    /// Whether a push may take effect before the checkpoint in progress is captured. Always true if there is
    /// no such checkpoint.
    pub(super) fn is_before_cut(&self, worker: WorkerId, sequence: Sequence) -> bool {
        match &self.cut {
            CutState::None => true,
            CutState::Paused { .. } => false,
            CutState::Draining { before, .. } => before.get(&worker).is_some_and(|before| sequence < *before),
        }
    }

    /// Saves the latest restart point as this shard's checkpoint part in an averaging run.
    pub(super) fn cut_at_restart_point(&self, checkpoint: u64, out: &mut Vec<Effect>) {
        let Some(averaging) = &self.averaging else { return };
        out.push(Effect::SaveImage { checkpoint, image: Box::new(averaging.restart_point.clone()) });
        out.push(Effect::Report(Report::CheckpointTaken { checkpoint }));
    }

    /// Captures this shard's checkpoint part if all pushes before the cut have been settled on this shard.
    pub(super) fn take_cut_if_due(&mut self, now: Time, out: &mut Vec<Effect>) {
        let CutState::Draining { checkpoint, before } = &self.cut else { return };
        let settled: BTreeMap<WorkerId, Sequence> = self.ledger.first_unsettled().collect();
        let is_settled = |(w, s): (&WorkerId, &Sequence)| settled.get(w).is_some_and(|next| next >= s);
        if !before.iter().all(is_settled) {
            return;
        }
        let checkpoint = *checkpoint;
        self.cut = CutState::None;
        let image = Box::new(self.image());
        self.start_residual_collection(now, checkpoint, image, out);
        out.push(Effect::Report(Report::CheckpointTaken { checkpoint }));
        self.replay_deferred(now, out);
    }

    /// Handles the deferred requests. Any that must still wait are deferred again.
    fn replay_deferred(&mut self, now: Time, out: &mut Vec<Effect>) {
        for (_, request) in std::mem::take(&mut self.deferred_requests) {
            self.handle_request(now, request, out);
        }
        // The last worker whose push was missing may have finished training in the meantime.
        self.close_if_all_have_pushed(now, out);
    }

    /// Defers a request until the cut allows it.
    ///
    /// A worker has one request at a time, so only one is stored. A request from an earlier incarnation
    /// arrived on a stream that has closed, and a second request from the same incarnation is a duplicate.
    pub(super) fn defer(&mut self, request: Request<B>) {
        let waiting = self.deferred_requests.get(&request.worker);
        if waiting.is_none_or(|waiting| waiting.incarnation < request.incarnation) {
            self.deferred_requests.insert(request.worker, request);
        }
    }
}
