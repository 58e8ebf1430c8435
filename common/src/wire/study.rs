//! Lists the messages of a study: its sites, their validation results, and the requests to its registry.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use std::collections::{BTreeMap, BTreeSet};

use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use super::setup::{SetupAnswer, SetupCall, SumReply};
use super::status::{Status, WorkerState, by_name, from_names};
use crate::ids::WorkerId;
use crate::metric::{ACCURACY, AUC, Direction, LOSS, Metric};
use crate::records::Metrics;

/// The reason that a study's server gives for denying training connections once it has the final model.
pub const STUDY_COMPLETE: &str = "the study is complete";

/// A site or a combiner that has been invited.
#[derive(Clone, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Site {
    /// The worker slot that the site occupies.
    pub worker: WorkerId,
    pub name: String,
    /// Whether the member trains, only evaluates, or combines the updates of other sites.
    pub kind: SiteKind,
    pub is_revoked: bool,
    /// Whether the member is only invited, has enrolled, or is training.
    #[serde(default)]
    pub presence: Presence,
    /// For a combiner, the number of connected sites that it reports.
    pub below: SiteCounts,
}

/// The enrollment state of a study's member, as known to the registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Presence {
    /// The member has not used its invitation yet.
    Invited,
    #[default]
    Enrolled,
    /// The member has recently reported that it [is training](SiteActivity::is_training).
    Training,
}

/// The activity that a study's member reports to the registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SiteActivity {
    /// Whether the member will send another request to the coordinator. Only then does it notice a restart of
    /// the server.
    pub is_training: bool,
    /// For a combiner, the number of sites connected to it.
    pub child_sites: SiteCounts,
}

/// The role of a member of a study.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SiteKind {
    Trainer,
    /// A site that only evaluates the global model, and does not count toward the quorum.
    Validator,
    Combiner,
}

/// The number of sites connected to a server, by role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct SiteCounts {
    pub trainers: u32,
    /// The sites that evaluate the global model, whether or not they also train.
    pub validators: u32,
}

/// The metrics of a global model on the held-out data of one site, or of several.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Validation {
    /// The model's version: the number of rounds before it.
    pub round: u64,
    /// The number of held-out examples that the metrics were computed on.
    pub examples: u64,
    #[serde(serialize_with = "by_name", deserialize_with = "from_names")]
    pub metrics: Vec<(String, f64)>,
    /// For a combiner's mean, a hash of the sites that it covers. Means with different hashes are not comparable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<u32>,
}

/// A site in the status of its study.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct SiteStatus {
    #[serde(flatten)]
    pub site: Site,
    /// The site's latest evaluation of the global model on its held-out data.
    pub validation: Option<Validation>,
}

/// A request to the registry of a study, or its response. Each request uses a separate stream.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum RegistryMessage {
    /// Requests a certificate for this P-256 public key. The first request uses an invitation, and later
    /// requests are renewals.
    Enroll { public_key: Vec<u8>, validates_only: bool },
    /// A certificate for the current run as PEM, the seconds for which it is valid, and that run's plan.
    Enrolled { certificate: String, lifetime_s: u64, plan: String, state: RunState },
    /// Reports the member's activity in a run, and asks for the state of the current run.
    Poll { run: String, activity: SiteActivity },
    /// Asks for the result of the setup call at this position. It replaces polling until training begins.
    Setup {
        run: String,
        index: u32,
        call: Option<SetupCall>,
        reply: Option<SumReply>,
        activity: SiteActivity,
    },
    /// The response to that.
    SetupResult(SetupAnswer),
    /// The response to every request that has no other.
    State(RunState),
    /// Asks for a model of the result with this [id](RunResult::id).
    FetchModel { result: String, model: ModelChoice },
    /// The contents of the model file follow.
    Model { payload_bytes: u64 },
    /// The site has evaluated the models of this result after the end of the run.
    Evaluated { result: String, validations: Vec<Validation> },
    /// The site has stored the models of this result.
    HasModel { result: String },
}

/// The run that a study's server is serving, as one member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RunState {
    /// The name of the run.
    pub run: String,
    /// The past rounds whose models can still become the best one. This can lag behind the training.
    pub best_rounds: Vec<u64>,
    /// The result, once the run is complete.
    pub result: Option<RunResult>,
    /// Whether the server has this member's validation of each model of the result.
    pub has_validated: bool,
    /// Whether the server has recorded that this member has the result.
    pub has_confirmed: bool,
    /// Whether this member has enrolled to train.
    pub is_trainer: bool,
}

/// The models that a complete run offers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct RunResult {
    /// Distinguishes this result from those of other runs, and from that of this run with more rounds.
    pub id: String,
    /// The number of rounds before the final model.
    pub final_round: u64,
    /// The number of rounds before the best model, unless that is the final one.
    pub best_round: Option<u64>,
}

/// One of the models of a [`RunResult`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ModelChoice {
    Best,
    Final,
}

impl RunResult {
    /// Each model with its round. The final model comes last.
    pub fn models(&self) -> impl Iterator<Item = (ModelChoice, u64)> + use<> {
        let best = self.best_round.map(|round| (ModelChoice::Best, round));
        best.into_iter().chain([(ModelChoice::Final, self.final_round)])
    }
}

impl ModelChoice {
    /// The name of the model's file in a run directory.
    pub const fn file_name(self) -> &'static str {
        match self {
            Self::Best => "best.safetensors",
            Self::Final => "model.safetensors",
        }
    }
}

impl Site {
    /// Whether the site's updates count toward the global model.
    pub fn trains(&self) -> bool {
        self.kind != SiteKind::Validator && !self.is_revoked
    }
}

impl Status {
    /// Counts the sites that are connected to this server, excluding combiners.
    pub fn site_counts(&self) -> SiteCounts {
        let is_active =
            |id| self.workers.iter().any(|status| status.worker == id && status.state == WorkerState::Active);
        let active = || {
            self.sites
                .iter()
                .filter(|status| status.site.kind != SiteKind::Combiner && is_active(status.site.worker))
        };
        SiteCounts {
            trainers: active().filter(|status| status.site.kind == SiteKind::Trainer).count() as u32,
            validators: active()
                .filter(|status| status.site.kind == SiteKind::Validator || status.validation.is_some())
                .count() as u32,
        }
    }
}

impl Validation {
    /// The value of one metric.
    pub fn metric(&self, name: &str) -> Option<f64> {
        self.metrics.iter().find(|(found, _)| found == name).map(|(_, value)| *value)
    }

    /// The metrics in the form that evaluations have.
    pub fn to_metrics(&self) -> Metrics {
        let mut metrics = BTreeMap::from_iter(self.metrics.iter().cloned());
        Metrics { accuracy: metrics.remove(ACCURACY), loss: metrics.remove(LOSS), metrics }
    }

    /// The metric that ranks models unless the organizer chooses one: the accuracy, the AUC, another score, the
    /// loss, or another error, in that order. Names that imply no direction are skipped.
    pub fn default_metric(&self) -> Option<Metric> {
        let known = self.metrics.iter().filter_map(|(name, _)| name.parse::<Metric>().ok());
        known.min_by_key(|Metric { name, direction }| {
            (*direction == Direction::Min, name != ACCURACY, name != AUC, name != LOSS, name.clone())
        })
    }

    /// Removes metrics that cannot be used. Logs are JSON, which has only finite numbers, and an accuracy in
    /// percent would exceed any target.
    pub fn retain_valid_metrics(&mut self) {
        self.metrics
            .retain(|(name, value)| value.is_finite() && (name != ACCURACY || (0.0..=1.0).contains(value)));
    }

    /// The [`coverage`](Self::coverage) of the mean of these sites' results.
    pub fn coverage_of<'a>(results: impl Iterator<Item = (&'a WorkerId, &'a Self)>) -> u32 {
        let mut hasher = Xxh3::new();
        for (site, result) in results {
            hasher.update(&site.0.to_le_bytes());
            hasher.update(&result.coverage.unwrap_or(0).to_le_bytes());
            for name in BTreeSet::from_iter(result.metrics.iter().map(|(name, _)| name)) {
                hasher.update(name.as_bytes());
            }
        }
        hasher.digest() as u32
    }

    /// The mean of each metric over the results that have it, weighted by their examples.
    pub fn mean<'a>(round: u64, results: impl IntoIterator<Item = &'a Self>) -> Self {
        let (mut examples, mut sums) = (0_u64, BTreeMap::<&str, (f64, f64)>::new());
        for result in results {
            examples = examples.saturating_add(result.examples);
            for (name, value) in &result.metrics {
                let (sum, weight) = sums.entry(name).or_default();
                (*sum, *weight) = (*sum + value * result.examples as f64, *weight + result.examples as f64);
            }
        }
        let means = sums.into_iter().map(|(name, (sum, weight))| (name.to_owned(), sum / weight));
        let metrics = means.filter(|(_, mean)| mean.is_finite()).take(super::METRICS_MAX).collect();
        Self { round, examples, metrics, coverage: None }
    }
}
