//! Describes federated training: the local work of a client, and the rounds.

use serde::{Deserialize, Serialize};

use super::PlanError;

/// Most clients of one run; the coordinator and every shard keep a few bytes for each.
pub const CLIENTS_MAX: u32 = 1 << 20;
/// Most clients asked in one round; each shard holds one push of each.
pub const COHORT_MAX: u32 = 1 << 14;
/// Most rounds of one run.
pub const ROUNDS_MAX: u64 = 1 << 32;

/// The local work of a client: what it does with the values it has pulled, before it pushes how they have
/// changed (McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data",
/// algorithm 1, `ClientUpdate`).
///
/// A setting that is not asked for is left out of the arithmetic, not added as zero.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LocalWork {
    /// Passes over the client's examples (E). Ignored if `steps` is given.
    pub passes: u32,
    /// Steps instead of passes. They take as many passes as needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub steps: Option<u64>,
    /// Examples per step (B); `None` is all of the client's at once (B = infinity). The field has a default
    /// of its own, since a text that leaves it out means `None` and not the default batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<u32>,
    /// Learning rate of a local step.
    pub rate: f64,
    /// What the rate is multiplied by with each round; where there are no rounds, with each step of the
    /// worker.
    pub rate_decay: f64,
    /// Share of the velocity that a local step keeps. A client begins each round without velocity.
    pub momentum: f64,
    /// This many times the value is added to its gradient.
    pub weight_decay: f64,
    /// Longer gradients (L2 norm over all values) are shortened to this length.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clip_norm: Option<f64>,
    /// FedProx (Li et al. 2020, "Federated Optimization in Heterogeneous Networks", equation 2): this many
    /// times the distance from the pulled values is added to the gradient.
    pub proximal: f64,
    /// Share of a round's clients that manage only 1 to E - 1 passes, chosen by the seed (same paper, section
    /// 5.2).
    pub stragglers: f64,
    /// What becomes of their work.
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

/// What becomes of the work of a client that did not manage all of its passes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StragglerWork {
    /// It is pushed like that of others.
    #[default]
    Kept,
    /// The client drops out of the round.
    Dropped,
}

/// Rounds of federated averaging.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fedavg {
    /// The number of rounds after which the training ends.
    pub rounds: u64,
    /// The number of pushes that closes a round.
    pub cohort: u32,
    /// Clients asked in a round: the cohort and, where some are expected to fail, more (Bonawitz et al. 2019,
    /// "Towards Federated Learning at Scale", section 2.2).
    pub asked: u32,
    /// A round that ends before its cohort is complete counts if it has this many pushes. Otherwise it is
    /// abandoned.
    pub quorum: u32,
    /// A round ends after this many milliseconds, whatever has come by then. The time of round 0 begins with
    /// its first push or dropout, since workers load their data before that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// Which clients are asked.
    #[serde(default)]
    pub sampler: Sampler,
    /// The weight of a client's push in the mean.
    #[serde(default)]
    pub weights: ClientWeighting,
    /// The client assignment: which worker trains a client.
    #[serde(default)]
    pub hosting: Hosting,
    /// The local work of a client.
    pub local: LocalWork,
}

/// Which clients take part in a round. A sampler chooses them by plan and round alone, in
/// [`cohort::choose`](crate::cohort::choose).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Sampler {
    /// Each with the same chance, without replacement.
    #[default]
    Uniform,
    /// Drawn one after the other, without replacement. The chance is proportional to the number of examples
    /// among the clients that are left.
    BySize,
    /// One after the other by number, and again from the first.
    RoundRobin,
    /// Listed by round. After the last list the first one follows again.
    List {
        /// The clients asked in each round.
        rounds: Vec<Vec<u32>>,
    },
}

/// The weight of a client's push in the mean.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClientWeighting {
    /// The number of its examples.
    #[default]
    Examples,
    /// The same for all.
    Uniform,
}

/// The client assignment: which worker trains a client.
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
    /// Checks every number against its range.
    ///
    /// # Errors
    /// Names the flag at fault, what was found and what would be right.
    pub fn check(&self) -> Result<(), PlanError> {
        let most = u64::from(super::BATCH_MAX);
        match self.steps {
            Some(steps) => check_integer("--local-steps", steps, 1, most)?,
            None => check_integer("--local-epochs", self.passes.into(), 1, 100_000)?,
        }
        if let Some(batch) = self.batch {
            check_integer("--batch-size", batch.into(), 1, most)?;
        }
        check_float("--local-lr", self.rate, 1e-30..=1e6)?;
        check_float("--local-lr-decay", self.rate_decay, 1e-6..=1.0)?;
        check_float("--local-momentum", self.momentum, 0.0..=0.999_999)?;
        check_float("--local-weight-decay", self.weight_decay, 0.0..=1e6)?;
        check_float("--proximal", self.proximal, 0.0..=1e6)?;
        check_float("--stragglers", self.stragglers, 0.0..=1.0)?;
        if let Some(norm) = self.clip_norm {
            check_float("--clip-norm", norm, 1e-30..=1e30)?;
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

    /// The learning rate in a round.
    pub fn rate_in(&self, round: u64) -> f32 {
        // Beyond 2^31 rounds a decaying rate has long reached 0, and a constant one does not change.
        let times = i32::try_from(round).unwrap_or(i32::MAX);
        (self.rate * libm::pow(self.rate_decay, f64::from(times))) as f32
    }
}

impl Fedavg {
    /// Checks every number against its range and against this many clients.
    ///
    /// # Errors
    /// Names the flag at fault, what was found and what would be right.
    pub fn check(&self, clients: u32) -> Result<(), PlanError> {
        check_integer("--rounds", self.rounds, 1, ROUNDS_MAX)?;
        check_integer("--cohort", self.cohort.into(), 1, clients.min(COHORT_MAX).into())?;
        check_integer("--ask", self.asked.into(), self.cohort.into(), clients.min(COHORT_MAX).into())?;
        check_integer("--quorum", self.quorum.into(), 1, self.cohort.into())?;
        if let Some(ms) = self.deadline_ms {
            check_integer("--round-deadline", ms, 1, 86_400_000)?;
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

pub(super) fn check_integer(flag: &'static str, found: u64, min: u64, max: u64) -> Result<(), PlanError> {
    if (min..=max).contains(&found) {
        return Ok(());
    }
    let hint = format!("use a value from {min} to {max}");
    PlanError::range(flag, found, hint)
}

pub(super) fn check_float(
    flag: &'static str,
    found: f64,
    range: std::ops::RangeInclusive<f64>,
) -> Result<(), PlanError> {
    if range.contains(&found) {
        return Ok(());
    }
    let hint = format!("use a value from {} to {}", range.start(), range.end());
    PlanError::range(flag, found, hint)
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
