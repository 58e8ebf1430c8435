//! Lists the messages of a study: its sites, their validation results, and the requests to its registry.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize};

use super::status::{Status, WorkerState, by_name, from_names};
use crate::ids::WorkerId;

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
    /// The certificate as PEM, the seconds for which it is valid, and the study's plan.
    Enrolled { certificate: String, lifetime_s: u64, plan: String },
    /// Asks whether the study is complete.
    Poll { activity: SiteActivity },
    /// The state of the study. If `is_complete` is set, the final model can be fetched.
    State { is_complete: bool },
    /// Asks for the final model.
    FetchModel,
    /// The contents of the model file follow.
    Model { payload_bytes: u64 },
    /// The site has stored the final model. The response is [`RegistryMessage::State`].
    HasModel,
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
        Self { round, examples, metrics }
    }
}
