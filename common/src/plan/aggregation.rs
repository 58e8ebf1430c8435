//! Configures which federated updates are accepted, and how a round's updates are aggregated.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{BATCH_MAX, ClientWeighting, Mode, Plan, PlanError, check_range};
use crate::text::written_as_text;

/// The settings that protect a model from faulty clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Aggregation {
    /// How the updates of a round are combined.
    pub rule: AggregationRule,
    /// The maximum norm of an update, as a multiple of the median norm. Larger updates are rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub norm_max: Option<f64>,
    /// The maximum weight of one update in the mean, in examples.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight_max: Option<u32>,
}

/// A rule that combines the updates of a round. The robust ones are unweighted and coordinate-wise (Yin et al. 2018,
/// "Byzantine-Robust Distributed Learning", definitions 1 and 2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AggregationRule {
    /// The weighted mean.
    #[default]
    Mean,
    /// The median.
    Median,
    /// The trimmed mean, which drops the given number of elements from both extremes of each coordinate.
    Trimmed(u32),
}

impl AggregationRule {
    /// Returns the minimum number of updates that the rule needs.
    pub fn updates_min(self) -> u32 {
        if let Self::Trimmed(count) = self { count.saturating_mul(2).saturating_add(1) } else { 1 }
    }
}

impl fmt::Display for AggregationRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mean => f.write_str("mean"),
            Self::Median => f.write_str("median"),
            Self::Trimmed(count) => write!(f, "trimmed:{count}"),
        }
    }
}

impl FromStr for AggregationRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix("trimmed:").map(str::parse)) {
            ("mean", _) => Ok(Self::Mean),
            ("median", _) => Ok(Self::Median),
            (_, Some(Ok(count @ 1..))) => Ok(Self::Trimmed(count)),
            _ => Err(format!(
                "invalid rule `{text}`; hint: use mean, median, or trimmed:K with K of at least 1"
            )),
        }
    }
}

written_as_text!(AggregationRule);

impl Plan {
    pub(super) fn check_aggregation(&self) -> Result<(), PlanError> {
        let Aggregation { rule, norm_max, weight_max } = self.aggregation;
        if let Some(factor) = norm_max {
            check_range("--norm-max", factor, 1.0..=1e30)?;
            if self.study.is_none() {
                return PlanError::range("--norm-max", factor, "only `windlass serve` limits the norm");
            }
        }
        let fedavg = if let Mode::Fedavg(fedavg) = &self.mode { Some(fedavg) } else { None };
        if let Some(examples) = weight_max {
            check_range("--weight-max", examples, 1..=BATCH_MAX)?;
            if rule != AggregationRule::Mean
                || self.aggregator.rule.is_some()
                || fedavg.is_none_or(|fedavg| fedavg.weights != ClientWeighting::Examples)
            {
                let hint = "it only applies to fedavg with a mean that is weighted by examples";
                return PlanError::range("--weight-max", examples, hint);
            }
        }
        let quorum = match (fedavg, self.study) {
            _ if rule == AggregationRule::Mean => return Ok(()),
            (None, _) => return PlanError::range("--aggregate", rule, "it requires `--mode fedavg`"),
            (Some(fedavg), None) => fedavg.quorum,
            (Some(_), Some(study)) => study.quorum.unwrap_or(self.cluster.workers),
        };
        if quorum < rule.updates_min() {
            let hint = format!("it needs a quorum of at least {}, not {quorum}", rule.updates_min());
            return PlanError::range("--aggregate", rule, hint);
        }
        Ok(())
    }
}
