//! Combines the validation metrics that sites report for each global model.
//!
//! Each site counts once per round. A study reaches its target only if a quorum of training sites
//! has reported the ranking metric and the weighted mean meets the target.

use std::collections::BTreeMap;

use windlass_common::ids::WorkerId;
use windlass_common::plan::Mode;
use windlass_common::wire::{ShardCommand, Validation};

use crate::coordinator::{Coordinator, Effect};

/// The latest validation result of each site.
pub(super) type Validations = BTreeMap<WorkerId, Validation>;

impl Coordinator {
    /// Records a site's validation result for the model of a round, or for the final model.
    pub(crate) fn on_validation(
        &mut self,
        worker: WorkerId,
        round: Option<u64>,
        (examples, metrics, coverage): (u64, Vec<(String, f64)>, Option<u32>),
        out: &mut Vec<Effect>,
    ) {
        let latest = match self.plan.mode {
            // The coordinator closes no steps, but the worker with the last push has validated the last version.
            Mode::Fedasync { .. } => {
                self.federated.validations.values().map(|known| known.round).chain(round).max().unwrap_or(0)
            }
            _ => self.step_tracker.open_step().0,
        };
        let mut validation = Validation { round: round.unwrap_or(latest), examples, metrics, coverage };
        validation.retain_valid_metrics();
        // A restarted combiner counts rounds from 0 until it receives a model, and its final model has a
        // separate round number.
        let is_renumbered =
            self.plan.is_combiner() && (self.awaits_upstream() || self.completion.is_concluded());
        if is_renumbered && round >= Some(latest) {
            self.federated.upstream.early_validations.insert(worker, validation);
        } else if validation.round <= latest {
            if round.is_none() && self.rounds.is_none() {
                // In fedbuff, the site may have pulled the final version before, compressed or with other local tensors.
                self.federated.validations.remove(&worker);
            }
            self.record_validation(worker, validation, out);
        }
    }

    pub(super) fn record_validation(
        &mut self,
        worker: WorkerId,
        validation: Validation,
        out: &mut Vec<Effect>,
    ) {
        // A site reports again if it rejoins in the same round.
        let is_known =
            self.federated.validations.get(&worker).is_some_and(|known| known.round == validation.round);
        if !is_known && validation.examples > 0 {
            self.federated.validations.insert(worker, validation.clone());
            out.push(Effect::SiteValidation { worker, validation });
        }
    }

    /// Reports the weighted mean of the current model's metrics, just before the model is replaced or
    /// delivered. Returns whether the model has reached the study's target.
    pub(crate) fn summarize_validations(&self, out: &mut Vec<Effect>) -> bool {
        let round = self.step_tracker.open_step().0;
        let current =
            || self.federated.validations.iter().filter(|(_, validation)| validation.round == round);
        let sites = current().count() as u32;
        if sites == 0 {
            return false;
        }
        let trainers = || current().filter(|(id, _)| self.federated.trains(**id));
        let has_quorum = trainers().count() >= self.quorum();
        let metric = self.plan.ranking_metric();
        let value_in = |validation: &Validation| metric.value_in(&validation.to_metrics());
        let values = trainers().filter_map(|(_, validation)| value_in(validation)).count();
        let mut mean = Validation::mean(round, current().map(|(_, validation)| validation));
        mean.coverage = self.plan.is_combiner().then(|| Validation::coverage_of(current()));
        let target = self.plan.study.and_then(|study| study.target).filter(|_| values >= self.quorum());
        let has_reached =
            target.zip(value_in(&mean)).is_some_and(|(target, found)| metric.reaches(found, target));
        out.push(Effect::ValidationSummary { mean, sites, has_quorum });
        if has_quorum && self.plan.study.is_some() && !self.plan.is_combiner() {
            // This model may turn out to be the best one.
            self.broadcast_command(&ShardCommand::Export, out);
        }
        has_reached
    }
}
