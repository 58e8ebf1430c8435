//! Tracks the ground truth of a simulated study, against which the coordinator's decisions are checked.

mod aggregation;
mod attempts;
mod ending;
mod rounds;
mod validation;

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{Sequence, ShardId, Step, WorkerId};
use windlass_common::plan::{AggregationRule, Mode};
use windlass_common::wire::{CohortEntry, Presence, ShardCommand, Site, SiteCounts, SiteKind, Validation};
use windlass_ps_core::coordinator::Effect;

use super::config::{Config, PARAMETER_COUNT};
use super::update::Update;
use crate::sim::EventCounts;

/// The ground truth of a study, against which the coordinator's decisions are checked.
pub(super) struct Oracle<'a> {
    config: &'a Config,
    /// The planned number of rounds, including those added by resuming.
    rounds: u64,
    /// The validation accuracy at which the study ends early, if any.
    target: Option<f64>,
    /// The indices of the sites that have enrolled, including revoked ones.
    enrolled: BTreeSet<usize>,
    /// The indices of the sites whose access has been revoked.
    revoked: BTreeSet<usize>,
    /// The sites that have reported that they have no epochs left.
    out_of_epochs: BTreeSet<usize>,
    /// The latest update sent by each worker under each sequence number.
    sent_updates: BTreeMap<(WorkerId, Sequence), Update>,
    /// The model that each step starts from.
    models: BTreeMap<Step, Vec<f32>>,
    /// The round or server step that is collecting updates.
    open_step: Step,
    /// For a combiner, the upstream server's models by round. The key `None` holds the final model.
    upstream_models: BTreeMap<Option<u64>, Vec<f32>>,
    /// For a combiner, the mean of each round, and its weight.
    means: BTreeMap<Step, (Vec<f32>, u64)>,
    /// Whether the study has had a reason to end before its last round.
    may_end_early: bool,
    /// Whether sites may have been given the final model.
    has_concluded: bool,
    /// The step of each update in the current model, and whether that update was outsized.
    accepted: Vec<(Step, bool)>,
    /// The state that resets whenever the server starts.
    since_restart: StateSinceRestart,
}

/// The part of the oracle's state that resets whenever the server starts.
#[derive(Default)]
struct StateSinceRestart {
    /// The pushes that the coordinator has commanded the shards to reject.
    rejected: BTreeSet<CohortEntry>,
    /// The latest attempt of the aggregator to finish the open round.
    attempt: Option<attempts::Attempt>,
    /// The count of rejected updates for each site.
    rejections: BTreeMap<WorkerId, u32>,
    /// Whether an update was rejected in the open round.
    is_round_spoiled: bool,
    /// The latest round with an update that was not finite.
    non_finite_round: Option<Step>,
    /// The number of consecutive rounds that were abandoned after an update was rejected.
    spoiled_rounds: u32,
    /// The validation results that sites have reported, by round and site.
    validations: BTreeMap<(u64, WorkerId), Validation>,
    /// The rounds for which the coordinator has reported mean validation metrics.
    summarized: BTreeSet<u64>,
    /// The first round whose model reached the target accuracy.
    last_round: Option<u64>,
}

impl<'a> Oracle<'a> {
    pub(super) fn new(config: &'a Config) -> Self {
        Self {
            config,
            rounds: config.rounds,
            target: config.plan.study.and_then(|study| study.target),
            enrolled: BTreeSet::new(),
            revoked: BTreeSet::new(),
            out_of_epochs: BTreeSet::new(),
            sent_updates: BTreeMap::new(),
            models: BTreeMap::from([(Step(0), vec![0.0; PARAMETER_COUNT])]),
            open_step: Step(0),
            upstream_models: BTreeMap::new(),
            means: BTreeMap::new(),
            may_end_early: false,
            has_concluded: false,
            accepted: Vec::new(),
            since_restart: StateSinceRestart::default(),
        }
    }

    /// Checks one of the coordinator's effects, and updates the oracle's state accordingly.
    pub(super) fn check(&mut self, effect: &Effect, counts: &mut EventCounts) {
        match effect {
            Effect::Aggregate { step, cohort, .. } => self.check_attempt(*step, cohort),
            Effect::StepClosed { step, cohort, .. } => self.check_closed(*step, cohort, counts),
            Effect::Command { shard: ShardId(0), command: ShardCommand::Reject { entry } } => {
                self.check_rejected(*entry, counts)
            }
            Effect::Command { shard: ShardId(0), command: ShardCommand::Install { step, .. } } => {
                self.check_installed(*step, counts)
            }
            Effect::Command { shard: ShardId(0), command: ShardCommand::Conclude } => {
                self.check_concluded(counts)
            }
            Effect::UpdateRejected { worker, step, reason, .. } => {
                if reason.contains("not finite") {
                    self.since_restart.non_finite_round = Some(*step);
                }
                *self.since_restart.rejections.entry(*worker).or_default() += 1;
                self.since_restart.is_round_spoiled = true;
            }
            Effect::SiteValidation { worker, validation } => self.check_validation(*worker, validation),
            Effect::ValidationSummary { mean, sites, has_quorum } => {
                self.check_mean(mean, *sites, *has_quorum)
            }
            _ => {}
        }
    }

    /// The current model.
    pub(super) fn model(&self) -> &[f32] {
        self.model_at(self.open_step)
    }

    pub(super) fn model_at(&self, step: Step) -> &[f32] {
        &self.models[&step]
    }

    pub(super) fn mean_of(&self, round: Step) -> (&[f32], u64) {
        let (mean, weight) = &self.means[&round];
        (mean, *weight)
    }

    pub(super) fn is_enrolled(&self, site: usize) -> bool {
        self.enrolled.contains(&site)
    }

    pub(super) fn roster(&self, is_running: impl Fn(usize) -> bool) -> Vec<Site> {
        let site = |&index: &usize| Site {
            worker: WorkerId(index as u32),
            name: String::new(),
            kind: self.config.sites[index].kind,
            is_revoked: self.revoked.contains(&index),
            presence: if is_running(index) { Presence::Training } else { Presence::Enrolled },
            below: SiteCounts::default(),
        };
        self.enrolled.iter().map(site).collect()
    }

    pub(super) fn enroll(&mut self, site: usize) {
        self.enrolled.insert(site);
        self.note_exhaustion();
    }

    pub(super) fn revoke(&mut self, site: usize) {
        self.revoked.insert(site);
        self.note_exhaustion();
    }

    pub(super) fn ran_out_of_epochs(&mut self, site: usize) {
        self.out_of_epochs.insert(site);
        self.note_exhaustion();
    }

    /// Records that a site has joined, and has not found itself out of epochs since it started.
    pub(super) fn joined_to_train(&mut self, site: usize) {
        self.out_of_epochs.remove(&site);
    }

    /// Whether the server may have decided to end the study. It announces that only after a checkpoint.
    pub(super) fn may_end(&self) -> bool {
        self.may_end_early || self.is_over()
    }

    /// Whether no further round may close.
    fn is_over(&self) -> bool {
        self.has_concluded || self.open_step.0 >= self.rounds
    }

    pub(super) fn record_sent_update(&mut self, worker: WorkerId, sequence: Sequence, update: &Update) {
        self.sent_updates.insert((worker, sequence), update.clone());
    }

    /// Records a model that a combiner received from its upstream server. `round` is `None` for the final
    /// model.
    pub(super) fn record_upstream_model(&mut self, round: Option<u64>, parameters: &[f32]) {
        self.upstream_models.insert(round, parameters.to_vec());
    }

    /// Records that the server has started or resumed at step `open`.
    pub(super) fn server_started(&mut self, open: Step) {
        if self.has_rounds() && !self.config.plan.is_combiner() {
            assert!(
                open.0 + 1 >= self.open_step.0,
                "a restart lost more than one round, from round {} to {open}",
                self.open_step
            );
        }
        self.accepted.retain(|(step, _)| *step < open);
        (self.open_step, self.since_restart) = (open, StateSinceRestart::default());
    }

    pub(super) fn add_rounds(&mut self, count: u64) {
        (self.rounds, self.target) = (self.rounds + count, None);
        (self.may_end_early, self.has_concluded) = (false, false);
        self.out_of_epochs.clear();
    }

    fn has_rounds(&self) -> bool {
        matches!(self.config.plan.mode, Mode::Fedavg(_))
    }

    fn is_trainer(&self, site: usize) -> bool {
        self.config.sites[site].kind == SiteKind::Trainer
    }

    /// Returns the enrolled training sites that have not been revoked.
    fn trainers(&self) -> impl Iterator<Item = usize> {
        self.enrolled.difference(&self.revoked).copied().filter(|&site| self.is_trainer(site))
    }

    /// The number of sites that train, including planned ones that have yet to enroll.
    fn member_count(&self) -> usize {
        let revoked = self.revoked.iter().filter(|&&site| self.is_trainer(site)).count();
        self.trainers().count().max((self.config.plan.cluster.workers as usize).saturating_sub(revoked))
    }

    fn quorum(&self) -> usize {
        let plan = &self.config.plan;
        match (plan.study.and_then(|study| study.quorum), plan.aggregation.rule) {
            (Some(quorum), _) => quorum as usize,
            (None, AggregationRule::Trimmed(count)) => {
                (self.member_count() / 2 + 1).max(2 * count as usize + 1)
            }
            (None, _) if plan.aggregator.secure => (self.member_count() / 2 + 1).max(3),
            (None, _) => self.member_count() / 2 + 1,
        }
    }
}
