//! Makes the rounds of a combiner follow those of the server above it.

use windlass_common::ids::{ShardId, Step};
use windlass_common::slice_map::SliceMap;
use windlass_common::wire::{Phase, ShardCommand};

use super::validation::Validations;
use crate::Time;
use crate::coordinator::rounds::Rounds;
use crate::coordinator::{Coordinator, Effect};

/// Whether a combiner can contribute to the rounds above it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CombinerReadiness {
    /// It lacks a quorum of its own sites.
    #[default]
    Waiting,
    /// It can complete a round.
    Ready,
    /// Its sites have run out of epochs.
    Finished,
}

/// A model from the server above.
#[derive(Clone, Debug, PartialEq)]
pub struct GlobalModel {
    /// The round to train it in; `None` if it is the final model.
    pub round: Option<Step>,
    /// All variables, end to end.
    pub parameters: Vec<f32>,
    /// The opaque state that scripts fetch with the parameters.
    pub state: Vec<u8>,
}

/// What a combiner has told and been told by the server above.
#[derive(Debug, Default)]
pub(super) struct UpstreamState {
    readiness: CombinerReadiness,
    /// The round whose model the shards have.
    installed_round: Option<Step>,
    /// What the sites have reported before a restarted combiner knows its round again.
    pub(super) early_validations: Validations,
}

impl Coordinator {
    /// Whether this is a combiner that lacks the model for its next round.
    pub(crate) fn awaits_upstream(&self) -> bool {
        self.plan.is_combiner()
            && self.federated.upstream.installed_round != Some(self.step_tracker.open_step())
    }

    pub(super) fn report_readiness(&mut self, out: &mut Vec<Effect>) {
        if !self.are_finishes_flushed() {
            // A site that has just finished would count as missing.
            return;
        }
        let readiness = match (self.is_study_exhausted(), self.lacks_quorum()) {
            (true, _) => CombinerReadiness::Finished,
            (false, true) => CombinerReadiness::Waiting,
            (false, false) => CombinerReadiness::Ready,
        };
        if std::mem::replace(&mut self.federated.upstream.readiness, readiness) != readiness {
            out.push(Effect::Readiness(readiness));
        }
    }

    /// Gives the shards a global model, and opens its round. A round that is still open is dropped.
    pub(crate) fn install_global_model(&mut self, now: Time, model: &GlobalModel, out: &mut Vec<Effect>) {
        // The final model must not share its number with one that the sites have validated.
        let unused = if self.awaits_upstream() {
            self.step_tracker.open_step()
        } else {
            self.step_tracker.open_step().next()
        };
        let step = model.round.unwrap_or(unused);
        let is_installed = self.federated.upstream.installed_round == Some(step);
        if self.phase != Phase::Training
            || self.completion.is_concluded()
            || is_installed
            || step < self.step_tracker.open_step()
        {
            return;
        }
        let (Ok(layout), Ok(placement)) = (self.plan.layout(), self.plan.placement()) else { return };
        let slices = SliceMap::new(&layout, &placement);
        for shard in (0..placement.shards()).map(ShardId) {
            let parts = slices.shard_slices(shard.index()).iter();
            let parts = parts.map(|slice| model.parameters[slice.flat.clone()].to_vec()).collect();
            let order = ShardCommand::Install { step, slices: parts, state: model.state.clone() };
            out.push(Effect::Order { shard, order });
        }
        self.rounds.iter_mut().for_each(|rounds| Rounds::skip_to(rounds, step));
        self.step_tracker.skip_to(step);
        self.federated.guard.retain(|_| false);
        if self.federated.upstream.installed_round.replace(step).is_none() {
            self.broadcast_order(&ShardCommand::Start, out);
        }
        for (worker, result) in std::mem::take(&mut self.federated.upstream.early_validations) {
            if model.round == Some(Step(result.round)) {
                self.record_validation(worker, result, out);
            }
        }
        match model.round {
            Some(_) => self.open_round(now, out),
            None => self.end_training(out),
        }
    }
}
