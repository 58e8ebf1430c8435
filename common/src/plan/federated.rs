//! Configures federated training: the clients' local training and the rounds.

use serde::{Deserialize, Serialize};

use super::{PlanError, check_range};

/// The maximum number of clients in a run. The coordinator and every shard store a few bytes per client.
pub const CLIENTS_MAX: u32 = 1 << 20;
/// The maximum number of clients sampled in one round. Every shard holds one push from each of them.
pub const COHORT_MAX: u32 = 1 << 14;
/// The maximum number of rounds in a run.
pub const ROUNDS_MAX: u64 = 1 << 32;

/// The settings for a client's local training, between pulling the parameters and pushing its model delta.
///
/// This is `ClientUpdate` in algorithm 1 of McMahan et al. 2017, "Communication-Efficient Learning of Deep
/// Networks from Decentralized Data". The term of a disabled setting is omitted from the arithmetic, instead
/// of being added as zero.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LocalWork {
    /// The number of local epochs over the client's examples (E). It is ignored if `steps` is set.
    pub passes: u32,
    /// A fixed number of local steps, which overrides `passes`. The steps span as many epochs as needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub steps: Option<u64>,
    /// The local batch size (B), or `None` for all of the client's examples (B = infinity).
    ///
    /// The field has its own serde default, so that omitting it means `None` instead of the default batch
    /// size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<u32>,
    /// The learning rate of local steps.
    pub rate: f64,
    /// The factor that multiplies the local learning rate after each round, or after each worker step in
    /// modes without rounds.
    pub rate_decay: f64,
    /// The momentum factor of local steps. A client starts each round with zero velocity.
    pub momentum: f64,
    /// The L2 penalty. Each parameter times this factor is added to its gradient.
    pub weight_decay: f64,
    /// The maximum L2 norm of the gradient, over all parameters. Larger gradients are scaled down to this
    /// norm.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clip_norm: Option<f64>,
    /// The coefficient of the FedProx proximal term (Li et al. 2020, "Federated Optimization in Heterogeneous
    /// Networks", equation 2). The difference from the pulled parameters, times this coefficient, is added to
    /// the gradient.
    pub proximal: f64,
    /// The fraction of a round's clients that complete only 1 to E - 1 epochs (Li et al. 2020, section 5.2).
    /// The seed determines which clients they are.
    pub stragglers: f64,
    /// Whether the stragglers' partial work is used or dropped.
    pub straggler_work: StragglerWork,
}

impl Default for LocalWork {
    fn default() -> Self {
        Self {
            passes: 1,
            steps: None,
            batch: Some(10),
            rate: 0.1,
            rate_decay: 1.0,
            momentum: 0.0,
            weight_decay: 0.0,
            clip_norm: None,
            proximal: 0.0,
            stragglers: 0.0,
            straggler_work: StragglerWork::Kept,
        }
    }
}

/// The policy for the partial work of a client that did not complete all of its local epochs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StragglerWork {
    /// The client pushes its partial update like any other.
    #[default]
    Kept,
    /// The client drops out of the round.
    Dropped,
}

/// The settings for the rounds of federated averaging.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fedavg {
    /// The number of rounds after which training ends.
    pub rounds: u64,
    /// The number of pushes that closes a round.
    pub cohort: u32,
    /// The number of clients sampled per round. It exceeds `cohort` if some clients are expected to fail
    /// (Bonawitz et al. 2019, "Towards Federated Learning at Scale", section 2.2).
    pub asked: u32,
    /// The minimum number of pushes for a round to count if it closes before its cohort is complete. With
    /// fewer, the round is abandoned.
    pub quorum: u32,
    /// The round deadline in milliseconds, after which a round closes with the pushes that have arrived. The
    /// timer of round 0 starts at its first push or dropout, because workers are loading their data until
    /// then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// The strategy for sampling each round's clients.
    #[serde(default)]
    pub sampler: Sampler,
    /// The weight of a client's push in the mean.
    #[serde(default)]
    pub weights: ClientWeighting,
    /// The policy that assigns clients to workers.
    #[serde(default)]
    pub hosting: Hosting,
    /// The settings for each client's local training.
    pub local: LocalWork,
}

/// A strategy for sampling the clients of a round. The sample depends only on the plan and the round number
/// (see [`cohort::sample_cohort`](crate::cohort::sample_cohort)).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Sampler {
    /// Samples clients uniformly, without replacement.
    #[default]
    Uniform,
    /// Samples clients one at a time, without replacement. Each remaining client's probability is
    /// proportional to its number of examples.
    BySize,
    /// Cycles through the clients in order of id.
    RoundRobin,
    /// Uses an explicit list of clients for each round, and starts over after the last list.
    List {
        /// The client ids for each round.
        rounds: Vec<Vec<u32>>,
    },
}

/// The weight of a client's push in the mean.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClientWeighting {
    /// Weights each client by its number of examples.
    #[default]
    Examples,
    /// Weights all clients equally.
    Uniform,
}

/// The policy that decides which worker trains each client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Hosting {
    /// Each round's clients are assigned so that the workers get about the same number of examples. Every
    /// worker has the data of every client.
    #[default]
    Balanced,
    /// Client c always belongs to worker c mod n, and only that worker needs its data.
    Fixed,
}

impl LocalWork {
    /// Checks that every setting is in range.
    ///
    /// # Errors
    /// Reports the invalid flag, with its value and a hint on what is allowed.
    pub fn check(&self) -> Result<(), PlanError> {
        let most = super::BATCH_MAX;
        match self.steps {
            Some(steps) => check_range("--local-steps", steps, 1..=u64::from(most))?,
            None => check_range("--local-epochs", self.passes, 1..=100_000)?,
        }
        if let Some(batch) = self.batch {
            check_range("--batch-size", batch, 1..=most)?;
        }
        check_range("--local-lr", self.rate, 1e-30..=1e6)?;
        check_range("--local-lr-decay", self.rate_decay, 1e-6..=1.0)?;
        check_range("--local-momentum", self.momentum, 0.0..=0.999_999)?;
        check_range("--local-weight-decay", self.weight_decay, 0.0..=1e6)?;
        check_range("--proximal", self.proximal, 0.0..=1e6)?;
        check_range("--stragglers", self.stragglers, 0.0..=1.0)?;
        if let Some(norm) = self.clip_norm {
            check_range("--clip-norm", norm, 1e-30..=1e30)?;
        }
        if self.stragglers > 0.0 && (self.steps.is_some() || self.passes < 2) {
            return PlanError::range(
                "--stragglers",
                self.stragglers,
                "stragglers run fewer epochs, so use `--local-epochs 2` or more",
            );
        }
        Ok(())
    }

    /// Returns the local learning rate for `round`, after decay.
    pub fn rate_in(&self, round: u64) -> f32 {
        // Capping the exponent is harmless. After 2^31 rounds, a decaying learning rate has long since
        // reached 0, and a constant one does not change.
        let times = i32::try_from(round).unwrap_or(i32::MAX);
        (self.rate * libm::pow(self.rate_decay, f64::from(times))) as f32
    }
}

impl Fedavg {
    /// Checks that every setting is in range for a run with `clients` clients.
    ///
    /// # Errors
    /// Reports the invalid flag, with its value and a hint on what is allowed.
    pub fn check(&self, clients: u32) -> Result<(), PlanError> {
        check_range("--rounds", self.rounds, 1..=ROUNDS_MAX)?;
        check_range("--cohort", self.cohort, 1..=clients.min(COHORT_MAX))?;
        check_range("--ask", self.asked, self.cohort..=clients.min(COHORT_MAX))?;
        check_range("--quorum", self.quorum, 1..=self.cohort)?;
        if let Some(ms) = self.deadline_ms {
            check_range("--round-deadline", ms, 1..=86_400_000)?;
        }
        if let Sampler::List { rounds } = &self.sampler {
            let is_valid = |list: &Vec<u32>| {
                let mut sorted = list.clone();
                sorted.sort_unstable();
                sorted.dedup();
                sorted.len() == list.len()
                    && list.len() == self.asked as usize
                    && sorted.last().is_some_and(|&last| last < clients)
            };
            if rounds.is_empty() || !rounds.iter().all(is_valid) {
                return PlanError::range(
                    "--sampler",
                    "this list",
                    format!("list {} distinct clients from 0 to {} for each round", self.asked, clients - 1),
                );
            }
        }
        self.local.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fedavg() -> Fedavg {
        Fedavg {
            rounds: 100,
            cohort: 10,
            asked: 12,
            quorum: 5,
            deadline_ms: None,
            sampler: Sampler::Uniform,
            weights: ClientWeighting::Examples,
            hosting: Hosting::Balanced,
            local: LocalWork::default(),
        }
    }

    #[test]
    fn invalid_settings_have_descriptive_errors() {
        assert_eq!(fedavg().check(100), Ok(()));
        let error_message = |fedavg: Fedavg, clients| fedavg.check(clients).unwrap_err().to_string();
        assert_eq!(
            error_message(Fedavg { quorum: 11, ..fedavg() }, 100),
            "`--quorum` cannot be 11; hint: use a value from 1 to 10"
        );
        assert_eq!(error_message(fedavg(), 11), "`--ask` cannot be 12; hint: use a value from 10 to 11");
        assert_eq!(error_message(fedavg(), 9), "`--cohort` cannot be 10; hint: use a value from 1 to 9");
        let rounds = vec![vec![0; 12]];
        let twice = error_message(Fedavg { sampler: Sampler::List { rounds }, ..fedavg() }, 100);
        assert!(twice.contains("12 distinct clients from 0 to 99"), "{twice}");
        let local = LocalWork { stragglers: 0.5, ..LocalWork::default() };
        assert!(error_message(Fedavg { local, ..fedavg() }, 100).contains("`--local-epochs 2` or more"));
    }

    #[test]
    fn missing_batch_size_means_full_batch() {
        for batch in [None, Some(10), Some(600)] {
            let local = LocalWork { batch, ..LocalWork::default() };
            let text = toml::to_string(&local).unwrap();
            assert_eq!(toml::from_str::<LocalWork>(&text), Ok(local), "{text}");
        }
    }

    #[test]
    fn learning_rate_decays_each_round() {
        let local = LocalWork { rate: 0.5, rate_decay: 0.5, ..LocalWork::default() };
        assert_eq!([local.rate_in(0), local.rate_in(1), local.rate_in(3)], [0.5, 0.25, 0.0625]);
        assert_eq!(LocalWork::default().rate_in(u64::MAX), 0.1);
    }
}
