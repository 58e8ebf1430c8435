//! Checks that client-level differential privacy covers a plan.

use super::aggregator::ClientPrivacy;
use super::{
    CLIENTS_MAX, COHORT_MAX, ClientWeighting, Fedavg, Mode, Plan, PlanError, Sampler, UpdateRule, check_range,
};
use crate::privacy::{NOISE_RANGE, PrivacyLoss};

/// How PyTorch, Keras and Flax name a running variance.
const RUNNING_VARIANCES: [&str; 3] = ["running_var", "moving_variance", "['var']"];

impl ClientPrivacy {
    /// The privacy loss of this many noisy results.
    pub fn loss(&self, releases: u64) -> PrivacyLoss {
        PrivacyLoss::of_round(self.sampling_rate, self.noise).times(releases)
    }

    /// Whether the budget suffices for this many noisy results.
    pub fn allows(&self, releases: u64) -> bool {
        self.epsilon_max.is_none_or(|budget| self.loss(releases).epsilon(self.delta) <= budget)
    }

    /// The expected number of clients in a round, qN.
    pub fn expected_cohort(&self) -> f64 {
        self.sampling_rate * f64::from(self.population)
    }

    /// Whether rounds select only some of the clients.
    pub fn is_sampled(&self) -> bool {
        self.sampling_rate < 1.0
    }

    /// A bound that a sample exceeds with a probability below 1e-49, by Chernoff's inequality.
    pub fn cohort_max(&self) -> u32 {
        self.population.min((2.0 * self.expected_cohort()).ceil() as u32 + 128)
    }

    fn check(&self) -> Result<(), PlanError> {
        check_range("--dp-clip", self.clip, 1e-9..=1e9)?;
        check_range("--dp-noise", self.noise, NOISE_RANGE)?;
        check_range("--dp-delta", self.delta, 1e-15..=0.1)?;
        check_range("--clients", self.population, 1..=CLIENTS_MAX)?;
        self.epsilon_max.map_or(Ok(()), |epsilon| check_range("--dp-epsilon", epsilon, 0.001..=1e6))
    }
}

impl Plan {
    /// The privacy settings, if each round selects a secret sample of the clients.
    pub fn private_sampling(&self) -> Option<ClientPrivacy> {
        self.aggregator.privacy.filter(ClientPrivacy::is_sampled)
    }

    /// Under differential privacy, zeroes the pseudo-gradient of the variables that no optimizer trains. Noise would
    /// ruin constant buffers and frozen parameters.
    pub fn clear_fixed_variables(&self, mut gradient: &mut [f32]) {
        let variables = self.model.variables.iter().zip(&self.model.updates);
        for (variable, rule) in variables.filter(|_| self.aggregator.privacy.is_some()) {
            let elements = gradient.split_off_mut(..variable.len() as usize).unwrap_or_default();
            if *rule == UpdateRule::Change {
                elements.fill(0.0);
            }
        }
    }

    pub(super) fn check_privacy(&self) -> Result<(), PlanError> {
        let (Some(privacy), Mode::Fedavg(fedavg)) = (&self.aggregator.privacy, &self.mode) else {
            return Ok(());
        };
        privacy.check()?;
        let problem = self
            .private_model_obstacle()
            .or_else(|| self.private_round_obstacle(privacy, fedavg))
            .or_else(|| self.sampling_obstacle(privacy, fedavg).filter(|_| privacy.is_sampled()));
        problem.map_or(Ok(()), |problem| {
            Err(PlanError::Aggregator { flag: "--dp-clip".into(), problem: problem.into() })
        })
    }

    fn private_model_obstacle(&self) -> Option<&'static str> {
        let schema = &self.data.schema;
        let is_running = |name: &str| RUNNING_VARIANCES.iter().any(|ending| name.ends_with(ending));
        first_of([
            (
                self.hashed().is_some(),
                "does not support logistic, linear or fm, whose intercepts come from the data; hint: use `--model mlp:...`",
            ),
            (
                schema.to_be_pooled || schema.scale.as_ref().is_some_and(|scale| scale.is_fitted()),
                "does not cover the means and deviations of the features; hint: use `--scale none`",
            ),
            (
                schema.missing.is_some(),
                "does not cover the means of `--missing mean`; hint: fill the cells beforehand",
            ),
            (
                self.model.variables.iter().any(|variable| is_running(&variable.name)),
                "cannot add noise to running statistics; hint: replace BatchNorm with GroupNorm or LayerNorm",
            ),
            (
                self.training.share.is_none() && self.model.updates.contains(&UpdateRule::Change),
                "cannot add noise to integer arrays or running statistics; hint: omit them, and replace BatchNorm with GroupNorm or LayerNorm",
            ),
            (
                self.is_process_group(),
                "does not cover the collectives of a process group; hint: use `windlass.torch.join`",
            ),
        ])
    }

    fn private_round_obstacle(&self, privacy: &ClientPrivacy, fedavg: &Fedavg) -> Option<&'static str> {
        let is_consistent = privacy.sampling_rate == f64::from(fedavg.cohort) / f64::from(self.clients.count)
            && (self.study.is_some() || privacy.population == self.clients.count);
        first_of([
            (fedavg.asked != fedavg.cohort, "counts every selected client; hint: remove `--ask`"),
            (fedavg.sampler != Sampler::Uniform, "selects clients independently; hint: remove `--sampler`"),
            (
                fedavg.weights != ClientWeighting::Uniform,
                "gives all clients the same weight; hint: remove `--client-weighting`",
            ),
            (self.aggregation.norm_max.is_some(), "clips large updates instead; hint: remove `--norm-max`"),
            (
                self.study.is_some_and(|study| study.target.is_some()),
                "does not cover the metrics that would choose the last round; hint: remove `--target`",
            ),
            (!is_consistent, "was planned for other clients or another cohort; hint: write the plan again"),
        ])
    }

    /// Sampling amplifies privacy only if one client's selection has no effect on the updates of the others.
    fn sampling_obstacle(&self, privacy: &ClientPrivacy, fedavg: &Fedavg) -> Option<&'static str> {
        first_of([
            (
                self.training.share.is_some(),
                "selects every worker of a script; hint: use `--fraction 1`, or sample with train_clients()",
            ),
            (fedavg.quorum != fedavg.cohort, "has no quorum if it samples clients; hint: remove `--quorum`"),
            (
                fedavg.deadline_ms.is_some(),
                "must not let one sampled client make others late; hint: remove `--round-deadline`, or use `--fraction 1`",
            ),
            (
                self.codecs.push.compresses(),
                "cannot compress the updates of sampled clients; hint: remove `--push-codec`, or use `--fraction 1`",
            ),
            (
                privacy.cohort_max() > COHORT_MAX,
                "may sample too many clients; hint: use at most `--cohort 8000`",
            ),
        ])
    }
}

fn first_of<const N: usize>(problems: [(bool, &'static str); N]) -> Option<&'static str> {
    problems.into_iter().find_map(|(applies, problem)| applies.then_some(problem))
}
