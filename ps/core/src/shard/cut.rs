//! Takes a shard's part of a checkpoint, which holds the same pushes of each worker on every shard.
//!
//! If each shard applies pushes by itself, the coordinator first lets all of them pause and report how far
//! they are. A push that one of them has settled belongs to the checkpoint. It is on its way to the others,
//! and they settle it, too. Later pushes are set aside until then, at most one per worker.
//!
//! If the coordinator closes steps, its order to take the checkpoint comes between the same two steps on
//! every shard, and nothing has to pause (Chandy and Lamport 1985; the streams of orders are the channels).
//!
//! Workers take no part in the cut. A push that no shard has seen can be left to the time after it, and one
//! that some shard has seen is on its way to the others. Nothing is copied: the next update finds the
//! optimizer's state shared, and writes the new one into spare buffers in the same pass over memory.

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
    /// Its state apart from the values.
    pub state: ShardState,
    /// Its slices, in the order of its shape.
    pub slices: Vec<SliceState>,
    /// The residuals of clients.
    pub residuals: Residuals,
    /// Its part of the script's state.
    pub script: ScriptState,
    /// Its part of the embedding tables.
    pub tables: Tables,
}

/// The state of a shard apart from its values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardState {
    /// How often it had applied something.
    pub version: Version,
    /// The first step that had not been applied.
    pub open: Step,
    /// Examples applied.
    pub examples: Examples,
    /// Pushes settled.
    pub pushes: u64,
    /// When the values were made, in microseconds since 1970.
    pub made_us: u64,
    /// Pushes that count on other shards and not on this one.
    pub partial: u64,
    /// The clock of each worker, and the outcomes of its last pushes.
    pub workers: Vec<LedgerRow>,
    /// The stage of the run.
    #[serde(default)]
    pub stage: Stage,
    /// The last publication.
    #[serde(default)]
    pub publication: PublicationId,
    /// The number of versions that are publications and not optimizer steps.
    #[serde(default)]
    pub assignments: u64,
}

impl ShardState {
    /// The number of optimizer steps.
    pub fn steps(&self) -> u64 {
        self.version.0.saturating_sub(self.assignments)
    }
}

/// How far a shard is with a checkpoint.
#[derive(Debug, Default)]
pub(super) enum CutState {
    #[default]
    None,
    /// The shard has paused, and does not know yet what belongs to the checkpoint.
    Paused { checkpoint: u64 },
    /// The checkpoint is taken when all pushes before these have been settled.
    Draining { checkpoint: u64, before: BTreeMap<WorkerId, Sequence> },
}

impl<B: PushedGradient> Shard<B> {
    /// Restores a shard from a checkpoint, of this run or of one with other numbers of shards and workers.
    ///
    /// # Errors
    /// If the plan cannot be placed; a checked plan can.
    ///
    /// # Panics
    /// If the slices are not those of the shard.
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
        shard.snapshots.resume_at(shard.position());
        shard.retain_snapshot_if_due(&mut Vec::new());
        if shard.is_finished() {
            shard.snapshots.end(&mut Vec::new());
        }
        shard.stage = state.stage;
        shard.publications = Publications::restored(state.publication, state.assignments, script);
        shard.averaging = AveragingState::new(plan, || shard.image());
        Ok(shard)
    }

    /// What a checkpoint would hold of this shard now.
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

    /// The state of the shard apart from its values.
    pub fn state(&self) -> ShardState {
        // Pushes that were held for the open step alone are made for it again.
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

    /// Whether a push is set aside because it does not belong to the checkpoint that is being taken. Only a
    /// worker's next push is: any other has no effect, and is answered at once.
    pub(super) fn must_defer(&self, worker: WorkerId, sequence: Sequence) -> bool {
        let next = self.ledger.next_push(worker).unwrap_or_default().sequence;
        sequence == next && !self.is_before_cut(worker, sequence)
    }

    /// Whether a push may take effect before the checkpoint that is being taken, if there is one.
    pub(super) fn is_before_cut(&self, worker: WorkerId, sequence: Sequence) -> bool {
        match &self.cut {
            CutState::None => true,
            CutState::Paused { .. } => false,
            CutState::Draining { before, .. } => before.get(&worker).is_some_and(|before| sequence < *before),
        }
    }

    /// Takes a checkpoint of an averaging run, which holds the last restart point.
    pub(super) fn cut_at_restart_point(&self, checkpoint: u64, out: &mut Vec<Effect>) {
        let Some(averaging) = &self.averaging else { return };
        out.push(Effect::SaveImage { checkpoint, image: Box::new(averaging.restart_point.clone()) });
        out.push(Effect::Report(Report::CheckpointTaken { checkpoint }));
    }

    /// Takes the checkpoint if all pushes that belong to it are settled here.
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

    /// Handles the requests that were set aside. Those that still have to wait are set aside again.
    fn replay_deferred(&mut self, now: Time, out: &mut Vec<Effect>) {
        for (_, request) in std::mem::take(&mut self.deferred_requests) {
            self.handle_request(now, request, out);
        }
        // The last one that was missing may have done its part meanwhile.
        self.close_if_all_have_pushed(now, out);
    }

    /// Sets a request aside. Each worker has one at a time. A request of an earlier incarnation came over a
    /// stream that is gone, and a second one of the same incarnation is a copy.
    pub(super) fn defer(&mut self, request: Request<B>) {
        let waiting = self.deferred_requests.get(&request.worker);
        if waiting.is_none_or(|waiting| waiting.incarnation < request.incarnation) {
            self.deferred_requests.insert(request.worker, request);
        }
    }
}
