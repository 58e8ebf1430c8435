//! Configures the aggregator, which finishes the rounds of fedavg outside the shards.

use serde::{Deserialize, Serialize};

use super::{AggregationRule, Mode, Plan, PlanError};

/// Selects an aggregator. By default there is none, and the shards combine the updates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AggregatorSettings {
    /// Whether the server learns only the sum of a round's updates.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub secure: bool,
    /// The user's rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<CustomRule>,
    /// The settings of client-level differential privacy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privacy: Option<ClientPrivacy>,
}

/// Identifies the rule of `--aggregate FILE:NAME`. A plan can come from another machine, so no process runs code
/// because its plan names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CustomRule {
    /// The name for messages and reports.
    pub name: String,
    /// The hash of the rule's source code.
    pub source_hash: String,
}

impl CustomRule {
    /// The strategy of a Flower app. It runs in the app, so the server has no source for it.
    pub fn of_app(name: String) -> Self {
        Self { name, source_hash: String::new() }
    }

    /// Whether this is [the strategy of a Flower app](Self::of_app).
    pub fn is_of_app(&self) -> bool {
        self.source_hash.is_empty()
    }
}

/// The settings of DP-FedAvg (McMahan et al. 2018, "Learning Differentially Private Recurrent Language Models").
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientPrivacy {
    /// The norm C to which each update is clipped.
    pub clip: f64,
    /// The noise multiplier z. The sum of the updates gets noise with a standard deviation of zC.
    pub noise: f64,
    /// The probability q with which a round selects each client.
    pub sampling_rate: f64,
    /// The number of clients N, which is fixed when the run starts. The noisy sum is divided by qN.
    pub population: u32,
    /// The δ for which ε is computed.
    pub delta: f64,
    /// The ε that the run must not exceed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epsilon_max: Option<f64>,
}

impl AggregatorSettings {
    /// Whether the shards combine the updates themselves.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the decision log must record every result before it is revealed.
    pub fn records_releases(&self) -> bool {
        self.secure || self.privacy.is_some()
    }

    /// The flag that selects the aggregator, for messages.
    pub fn flag(&self) -> Option<String> {
        match self {
            Self { secure: true, .. } => Some("--secure-aggregation".into()),
            Self { privacy: Some(privacy), .. } => Some(format!("--dp-clip {}", privacy.clip)),
            Self { rule, .. } => rule.as_ref().map(|rule| format!("--aggregate {}", rule.name)),
        }
    }

    /// Whether a run with one of these aggregators can resume with the other. A rule may have been corrected.
    pub(super) fn can_continue(&self, other: &Self) -> bool {
        let [this, other] = [self, other]
            .map(|Self { secure, rule, privacy }| (secure, rule.as_ref().map(|rule| &rule.name), privacy));
        this == other
    }
}

impl Plan {
    /// Whether a custom rule must leave the model's statistics within the range of the clients' values. Runs that began
    /// before format 12 continue without that limit.
    pub fn bounds_statistics(&self) -> bool {
        self.format >= 12 && self.aggregator.rule.as_ref().is_some_and(|rule| !rule.is_of_app())
    }

    pub(super) fn check_aggregator(&self) -> Result<(), PlanError> {
        let Some(flag) = self.aggregator.flag() else { return Ok(()) };
        let AggregatorSettings { secure, rule, privacy } = &self.aggregator;
        let has_two_rules = self.aggregation.rule != AggregationRule::Mean
            || (rule.is_some() && (*secure || privacy.is_some()));
        let conflicts = [
            (!matches!(self.mode, Mode::Fedavg(_)), "requires `--mode fedavg`"),
            (self.cluster.replicas > 0, "does not support standbys; hint: remove `--replicas`"),
            (self.cluster.servers > 1, "needs every update in one process; hint: use `--servers 1`"),
            (self.is_combiner(), "does not support combiners"),
            (!self.model.tables.is_empty(), "does not support embedding tables"),
            (has_two_rules, "requires `--aggregate mean`"),
        ];
        match conflicts.into_iter().find(|(applies, _)| *applies) {
            Some((_, problem)) => Err(PlanError::Aggregator { flag, problem: problem.into() }),
            None => Ok(()),
        }
    }
}
