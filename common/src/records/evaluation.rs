//! Defines the result of evaluating a model, as in `evaluations.jsonl` and in the summary.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::plan::Plan;

/// The metrics of a model on its test data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Metrics {
    /// Fraction of the test examples that were classified correctly, 0 to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accuracy: Option<f64>,
    /// Mean loss over the test examples; cross-entropy in nats for built-in classifiers, and squared error for `mf`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<f64>,
    /// Other metrics by name: those that a script reported, or `auc` or `rmse` for a built-in model.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "null_as_nan")]
    pub metrics: BTreeMap<String, f64>,
}

/// The metrics of the model at one point of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Evaluation {
    /// Examples applied; the minimum over all shards.
    pub examples: u64,
    /// Pushes settled; the minimum over all shards.
    pub pushes: u64,
    /// When the parameters were last updated, in microseconds since 1970; the latest of all shards.
    pub at_us: u64,
    /// Optimizer steps applied, if that is the same number on all shards.
    pub step: Option<u64>,
    /// The evaluation point: the examples, or rounds in fedavg, divided by the evaluation interval. `None` for a
    /// final model between two points.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point: Option<u64>,
    /// The evaluation result.
    #[serde(flatten)]
    pub metrics: Metrics,
    /// How the parameters of different shards relate to each other.
    pub consistent: Consistency,
}

/// How the evaluated parameters of different shards relate to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// All shards were at the same step.
    #[serde(rename = "one step")]
    OneStep,
    /// The mode has no common steps, so each shard contributed its latest parameters.
    #[serde(rename = "newest of each shard")]
    NewestOfEachShard,
}

impl Evaluation {
    /// An evaluation after `examples` and `step`, with `pushes` and `at_us` set to 0.
    pub fn new(plan: &Plan, examples: u64, step: u64, metrics: Metrics) -> Self {
        let (step, consistent) = match plan.mode.has_common_steps() {
            true => (Some(step), Consistency::OneStep),
            false => (None, Consistency::NewestOfEachShard),
        };
        Self { examples, pushes: 0, at_us: 0, step, point: None, metrics, consistent }
    }
}

/// Reads metrics by name. JSON has no NaN or infinity, so they are written as `null`.
pub(super) fn null_as_nan<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, f64>, D::Error> {
    let metrics = BTreeMap::<String, Option<f64>>::deserialize(from)?;
    Ok(metrics.into_iter().map(|(name, value)| (name, value.unwrap_or(f64::NAN))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_that_is_not_finite_reads_back_as_nan() {
        let metrics = [("f1".to_owned(), f64::INFINITY), ("recall".to_owned(), 0.5)].into();
        let text = serde_json::to_string(&Metrics { metrics, ..Metrics::default() }).unwrap();
        assert_eq!(text, r#"{"metrics":{"f1":null,"recall":0.5}}"#);
        let Metrics { metrics, .. } = serde_json::from_str(&text).unwrap();
        assert!(metrics["f1"].is_nan() && metrics["recall"] == 0.5, "{metrics:?}");
    }
}
