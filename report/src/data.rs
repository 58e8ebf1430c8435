//! The serializable results of a comparison of training modes.
//!
//! A `Comparison` has one `ModeResult` per row of the report, and each row has one `RunResult` per seed. A
//! run holds its learning curve, and its `Cost` at the target and at the end. NaN marks an unknown
//! number, and is stored in JSON as null.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use windlass_common::metric::{LOSS, Metric};
use windlass_common::records::{Metrics, PrivacySpent, TimeSplit};

use crate::sites::SiteResult;

/// The setup and results of a finished comparison.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Comparison {
    /// The heading of the report.
    pub title: String,
    /// The command that reproduces the comparison.
    pub command: String,
    /// The version of Windlass that made the report.
    #[serde(default)]
    pub version: String,
    /// The model, such as `2nn`.
    pub model: String,
    /// The dataset, such as `MNIST`.
    pub data: String,
    /// The number of training examples.
    pub train_examples: u64,
    /// The number of test examples that accuracy is measured on, or 0 if that is unknown or another set is
    /// used.
    pub test_examples: u64,
    /// The examples that accuracy and loss are measured on.
    #[serde(default)]
    pub evaluated_on: EvaluationSet,
    /// A description of how the examples were partitioned among the clients.
    pub partition: String,
    /// The number of clients, which own the training data. It equals the number of workers if training is not
    /// federated.
    pub clients: u64,
    /// The number of worker processes.
    pub workers: u64,
    /// The number of server processes.
    pub servers: u64,
    /// The metric that ranks the rows.
    #[serde(default)]
    pub metric: Metric,
    /// The target value of `metric`.
    pub target: Option<f64>,
    /// Whether the target follows from the results, because the user gave none.
    #[serde(default)]
    pub target_is_default: bool,
    /// Descriptions of the metrics that scripts have computed themselves, if the results are such metrics.
    #[serde(default)]
    pub metric_sources: Vec<String>,
    /// The files through which a run may have started from the result of another. The rows are then not ranked.
    #[serde(default)]
    pub shared_files: Option<String>,
    /// The training budget of each run, in epochs.
    #[serde(deserialize_with = "number_or_null")]
    pub budget_passes: f64,
    /// The training budget in examples, if it is known and the same for all runs.
    #[serde(default)]
    pub budget_examples: Option<u64>,
    /// The setting that the comparison varies, if any.
    #[serde(default)]
    pub sweep: Option<Sweep>,
    /// The random seeds. Each mode ran once per seed.
    pub seeds: Vec<u64>,
    /// A description of how workers or clients differ in speed, or an empty string if they do not.
    pub heterogeneity: String,
    /// If the runs are simulated, the sentences that label their times as estimates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub estimate: Option<String>,
    /// A description of the machine.
    pub machine: String,
    /// How the learning rates were chosen.
    pub rate_choice: LearningRateChoice,
    /// The results of each mode, in display order. A mode may appear twice with different learning rates.
    pub modes: Vec<ModeResult>,
    /// The baselines that the modes are compared with.
    pub baselines: Vec<Baseline>,
    /// The number of examples, indexed by client and then by class. Empty if unknown.
    pub class_counts: Vec<Vec<u64>>,
    /// The number of training examples that were not assigned to any client.
    pub unused_examples: u64,
    /// For the runs of a study, every validation by every site.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteResult>,
    /// The flags of `windlass compare` that address the largest cause of lost time, if any do.
    #[serde(default)]
    pub next_step: Option<String>,
    /// Problems that may distort the results, each a sentence or two and then its name in brackets.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl Comparison {
    /// The metric that the report shows. The loss replaces the accuracy if the runs have none, as with a language
    /// model.
    pub fn shown_metric(&self) -> Metric {
        let loss = Metric::standard(LOSS);
        let has_only_loss = self.metric == Metric::default() && !self.has(&self.metric) && self.has(&loss);
        if has_only_loss { loss } else { self.metric.clone() }
    }

    /// Whether a run of any mode has completed, or has reached the target before its time limit.
    pub fn has_result(&self) -> bool {
        self.modes.iter().filter(|mode| !mode.is_baseline).flat_map(|mode| &mode.runs).any(|run| {
            match run.outcome {
                Outcome::Completed => true,
                Outcome::TimedOut { .. } => run.at_target.is_some(),
                Outcome::Diverged { .. } | Outcome::Failed { .. } => false,
            }
        })
    }

    /// Whether any evaluation has a value for this metric.
    pub(crate) fn has(&self, metric: &Metric) -> bool {
        let runs = self.modes.iter().flat_map(|mode| &mode.runs);
        runs.flat_map(|run| &run.curve).any(|point| point.value(metric).is_finite())
    }
}

/// The examples that models are evaluated on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EvaluationSet {
    /// The test set.
    #[default]
    Test,
    /// Examples that were held out of the training set.
    Validation,
    /// The test set in some runs, and the validation set in others.
    Mixed,
    /// Whatever a script has evaluated on.
    Reported,
}

impl EvaluationSet {
    /// The word that precedes "accuracy" or "loss".
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Test => "test",
            Self::Validation => "validation",
            Self::Mixed => "held-out",
            Self::Reported => "reported",
        }
    }
}

/// A setting that takes several values, with each mode run at each of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sweep {
    /// The flag, without its dashes.
    pub flag: String,
    /// The values, in the order in which they are shown.
    pub values: Vec<String>,
}

/// One configuration setting of a report row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// The setting's flag without its dashes, or a description if it has no flag.
    pub name: String,
    /// The setting's value, as text.
    pub value: String,
    /// The setting's category.
    pub kind: SettingKind,
}

/// The category of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingKind {
    /// The examples, and their partition.
    Data,
    /// The architecture, the script and the initial parameters.
    Model,
    /// The length of training.
    Budget,
    /// The processes, the machine and the emulated conditions.
    Cluster,
    /// The training algorithm and its hyperparameters.
    Training,
    /// A value that is derived from other settings.
    Derived,
}

/// The search for one row's learning rate.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LearningRateSearch {
    /// The metric of the trials.
    #[serde(default)]
    pub metric: Metric,
    /// The learning rates in ascending order, each with its value of `metric`, unless the trial failed or has none.
    pub trials: Vec<(f64, Option<f64>)>,
}

/// How the learning rates of a comparison were chosen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LearningRateChoice {
    /// The rows have different learning rates, and there was no search.
    #[default]
    PerMode,
    /// All modes use the same learning rate.
    Common {
        /// The shared learning rate.
        rate: f64,
    },
    /// The script has its own optimizer.
    Script,
    /// Each mode's learning rate was chosen by a grid search on validation data.
    Auto {
        /// The learning rates that were tried.
        grid: Vec<f64>,
        /// The number of validation examples used for the choice. They are separate from the test set.
        validation_examples: u64,
        /// For a script, a description of the metric that the choice was based on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        script_metric: Option<String>,
        /// The number of examples whose gradients the search computed.
        gradient_evaluations: u64,
        /// How long the search took.
        seconds: f64,
    },
}

/// A row of the report: the runs of one mode with the same settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModeResult {
    /// The mode as on the command line, such as `ssp:4`, or the name of the row.
    pub name: String,
    /// Whether this is the single worker that the modes are measured against.
    pub is_baseline: bool,
    /// The number of clients, if the mode is federated.
    pub clients: Option<u64>,
    /// Whether the clients' labels differ much from those of the whole data.
    pub is_skewed: bool,
    /// The learning rate, or NaN if the script sets its own.
    #[serde(deserialize_with = "number_or_null")]
    pub rate: f64,
    /// The factor for the script's own learning rates. `rate` is then the highest result, and `tuning` has factors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_factor: Option<f64>,
    /// Whether the learning rate was chosen for this mode, rather than shared by all modes.
    pub rate_was_chosen: bool,
    /// The search that chose the learning rate, if there was one.
    pub tuning: Option<LearningRateSearch>,
    /// This row's value of the setting that the comparison varies.
    pub sweep_value: Option<String>,
    /// Examples per gradient of one worker or client, if that is known.
    pub batch_size: Option<u64>,
    /// Examples per optimizer step, over all gradients that the step averages.
    pub effective_batch_size: Option<u64>,
    /// The number of worker processes, or 0 if no run started.
    pub workers: u64,
    /// The number of server processes.
    pub servers: u64,
    /// The number of cores that the workers and servers shared, if they ran on one machine.
    pub cores: Option<u64>,
    /// Every setting that applies to the row, except the seed.
    pub settings: Vec<Setting>,
    /// One run for each seed.
    pub runs: Vec<RunResult>,
}

impl ModeResult {
    /// The value of a setting, if it applies to this row.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.settings.iter().find(|setting| setting.name == name).map(|setting| setting.value.as_str())
    }
}

/// The results of one training run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunResult {
    /// The run directory; empty if the run could not start.
    pub directory: String,
    /// The run's random seed.
    pub seed: u64,
    /// The version of Windlass that made the run, if it was recorded.
    pub version: Option<String>,
    /// The versions of Python and the frameworks that a script ran with.
    pub software: Vec<String>,
    /// A digest of the weights that a script started from, if it was recorded.
    pub initial_weights: Option<String>,
    /// For a simulated run, link rates in bits per second, each with the factor by which the run would take longer there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub time_factors: Vec<(u64, f64)>,
    /// How the run ended.
    pub outcome: Outcome,
    /// The cost of reaching the target, or `None` if there is no target or the run never reached it.
    pub at_target: Option<Cost>,
    /// Whether the first evaluation of a trained model was already past the target, so that `at_target` is the cost
    /// of that evaluation.
    pub target_is_upper_bound: bool,
    /// The total cost at the end of the run.
    pub at_end: Option<Cost>,
    /// The number of examples in applied updates.
    pub examples_applied: u64,
    /// How many of those the model lacked when the script last evaluated it. If any, `at_end` has no metrics.
    pub examples_unevaluated: u64,
    /// The steps in which rank 0 waited in the script's own collectives although its mode did not need it, and all its steps.
    pub coupled_steps: (u64, u64),
    /// For a script that communicates in every step, whether it has computed meanwhile.
    pub overlaps: Option<bool>,
    /// The traffic before a script's first step, which distributes the initial model.
    pub setup_bytes: Option<u64>,
    /// The throughput since the start of training, in applied examples per second.
    #[serde(deserialize_with = "number_or_null")]
    pub examples_per_s: f64,
    /// What the run has spent, if it has client-level differential privacy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privacy: Option<PrivacySpent>,
    /// The number of federated rounds.
    pub rounds: u64,
    /// The number of rounds that ended without a quorum and left the model unchanged.
    pub rounds_abandoned: u64,
    /// The number of rounds whose result a rollback has discarded.
    pub rounds_undone: u64,
    /// The number of planned rounds that a completed run lacks, unless it has reached its target.
    pub rounds_missing: u64,
    /// The workers that never had a push applied, or `None` if that was not recorded.
    pub absent_workers: Option<Vec<u64>>,
    /// Whether the clock started before the workers had loaded their data, as in earlier versions.
    pub time_includes_loading: bool,
    /// Whether the final model is no better than the initial one, or than always predicting one class.
    pub learned_nothing: bool,
    /// Descriptions of the measurements that the run did not record.
    pub missing: Vec<String>,
    /// The best accuracy over all evaluations, from 0 to 1. They select it, so it is not a test result.
    #[serde(deserialize_with = "number_or_null")]
    pub best_accuracy: f64,
    /// Mean staleness of the applied pushes, in versions.
    #[serde(deserialize_with = "number_or_null")]
    pub staleness_mean: f64,
    /// The 95th percentile of the staleness of applied pushes, in versions.
    #[serde(deserialize_with = "number_or_null")]
    pub staleness_p95: f64,
    /// What the time of the whole run was spent on, if the workers have measured that.
    pub time_split: Option<TimeSplit>,
    /// Whether most of the time on the network is due to the size of the transfers, and not to their round trips.
    pub is_bandwidth_bound: bool,
    /// The fraction of time that each worker spent waiting for the servers, from 0 to 1.
    pub idle_share: Vec<f64>,
    /// The number of pushes that arrived too late to be applied.
    pub pushes_late: u64,
    /// The number of examples in late pushes, which is wasted work.
    pub examples_late: u64,
    /// The outcomes of each client's updates. Empty if the run is not federated.
    pub client_contributions: Vec<ClientContribution>,
    /// The learning curve, with the evaluations in chronological order.
    pub curve: Vec<LearningCurvePoint>,
}

impl RunResult {
    /// The run as if it had sent nothing, which suits a single worker that has its server on the same node.
    pub fn without_traffic(mut self) -> Self {
        for it in &mut self.curve {
            [it.payload_bytes_up, it.payload_bytes_down, it.wire_bytes_up, it.wire_bytes_down] = [Some(0); 4];
        }
        for it in self.at_target.iter_mut().chain(&mut self.at_end) {
            [it.payload_bytes_up, it.payload_bytes_down, it.wire_bytes_up, it.wire_bytes_down] = [0.0; 4];
        }
        Self { setup_bytes: None, ..self }
    }

    /// The best value of a metric over all evaluations, or NaN if none has it.
    pub(crate) fn best(&self, metric: &Metric) -> f64 {
        metric.oriented(
            self.curve.iter().map(|point| metric.oriented(point.value(metric))).fold(f64::NAN, f64::max),
        )
    }
}

/// How a run ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The run used its whole budget, or stopped at the target.
    #[default]
    Completed,
    /// The loss or the parameters became NaN or infinite, or grew without bound.
    Diverged {
        /// A description of the observed divergence.
        reason: String,
    },
    /// The run was stopped because it exceeded its time limit.
    TimedOut {
        /// The time limit, in seconds.
        after_s: u64,
    },
    /// The run stopped because of an error.
    Failed {
        /// A description of the failure.
        reason: String,
    },
}

/// The outcomes of one client's updates, in one run or summed over several.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClientContribution {
    /// The client's index, which is its row in [`Comparison::class_counts`].
    pub client: u64,
    /// The number of updates requested from the client.
    pub asked: u64,
    /// The number of updates that were aggregated into the model.
    pub aggregated: u64,
    /// The number of updates that arrived after their round had closed.
    pub late: u64,
    /// The number of updates that never arrived.
    pub dropped: u64,
    /// The number of training examples that the client holds.
    pub examples: u64,
    /// Accuracy of the final model on this client's own test examples, 0 to 1, if measured.
    pub accuracy: Option<f64>,
}

/// One evaluation, with the cumulative cost of training up to it. Byte counts are `None` if they were not
/// recorded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LearningCurvePoint {
    /// The seconds since the first step began.
    #[serde(deserialize_with = "number_or_null")]
    pub seconds: f64,
    /// The number of steps, or of rounds in federated modes.
    pub steps: u64,
    /// The number of pushes, whether or not they were applied.
    pub pushes: u64,
    /// The number of examples whose gradients were computed, including repetitions and discarded work.
    pub gradient_evaluations: u64,
    /// The bytes of pushed gradients or updates, excluding headers.
    pub payload_bytes_up: Option<u64>,
    /// The bytes of pulled parameters, excluding headers.
    pub payload_bytes_down: Option<u64>,
    /// The bytes of UDP payload from workers to servers, including protocol overhead.
    pub wire_bytes_up: Option<u64>,
    /// The bytes of UDP payload from servers to workers, including protocol overhead.
    pub wire_bytes_down: Option<u64>,
    /// The payload bytes if each update needed its own download of the model. Set only if a worker simulates
    /// several clients.
    #[serde(default)]
    pub separate_client_bytes: Option<u64>,
    /// Test accuracy, 0 to 1.
    #[serde(deserialize_with = "number_or_null")]
    pub accuracy: f64,
    /// Mean test loss.
    #[serde(deserialize_with = "number_or_null")]
    pub loss: f64,
    /// The other test metrics that are finite, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
}

impl LearningCurvePoint {
    /// The value of a metric in this evaluation, or NaN if it has none.
    pub fn value(&self, metric: &Metric) -> f64 {
        Cost::from(self).value(metric)
    }
}

/// The cumulative cost of training up to some point, with the metrics at that point.
///
/// Counts can be fractional, because the target is crossed between two evaluations. Unknown values are NaN.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Cost {
    /// The seconds since the first step began.
    #[serde(deserialize_with = "number_or_null")]
    pub seconds: f64,
    /// The number of steps, or of rounds in federated modes.
    #[serde(deserialize_with = "number_or_null")]
    pub steps: f64,
    /// The number of pushes, whether or not they were applied.
    #[serde(deserialize_with = "number_or_null")]
    pub pushes: f64,
    /// The number of examples whose gradients were computed, including repetitions and discarded work.
    #[serde(deserialize_with = "number_or_null")]
    pub gradient_evaluations: f64,
    /// The bytes of pushed gradients or updates, excluding headers.
    #[serde(deserialize_with = "number_or_null")]
    pub payload_bytes_up: f64,
    /// The bytes of pulled parameters, excluding headers.
    #[serde(deserialize_with = "number_or_null")]
    pub payload_bytes_down: f64,
    /// The bytes of UDP payload from workers to servers, including protocol overhead.
    #[serde(deserialize_with = "number_or_null")]
    pub wire_bytes_up: f64,
    /// The bytes of UDP payload from servers to workers, including protocol overhead.
    #[serde(deserialize_with = "number_or_null")]
    pub wire_bytes_down: f64,
    /// The payload bytes if each update needed its own download of the model, as in [`LearningCurvePoint`].
    #[serde(default = "nan", deserialize_with = "number_or_null")]
    pub separate_client_bytes: f64,
    /// Test accuracy, 0 to 1.
    #[serde(deserialize_with = "number_or_null")]
    pub accuracy: f64,
    /// Mean test loss.
    #[serde(default, deserialize_with = "number_or_null")]
    pub loss: f64,
    /// The other test metrics that are finite, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
}

impl Cost {
    /// The value of a metric at this point, or NaN if it is unknown.
    pub fn value(&self, metric: &Metric) -> f64 {
        let metrics =
            Metrics { accuracy: Some(self.accuracy), loss: Some(self.loss), metrics: self.metrics.clone() };
        metric.value_in(&metrics).unwrap_or(f64::NAN)
    }

    /// Returns the total payload bytes in both directions.
    pub fn payload_bytes(&self) -> f64 {
        self.payload_bytes_up + self.payload_bytes_down
    }

    /// Returns the total bytes on the wire in both directions.
    pub fn wire_bytes(&self) -> f64 {
        self.wire_bytes_up + self.wire_bytes_down
    }
}

impl From<&LearningCurvePoint> for Cost {
    fn from(point: &LearningCurvePoint) -> Self {
        let known = |bytes: Option<u64>| bytes.map_or(f64::NAN, |bytes| bytes as f64);
        Self {
            seconds: point.seconds,
            steps: point.steps as f64,
            pushes: point.pushes as f64,
            gradient_evaluations: point.gradient_evaluations as f64,
            payload_bytes_up: known(point.payload_bytes_up),
            payload_bytes_down: known(point.payload_bytes_down),
            wire_bytes_up: known(point.wire_bytes_up),
            wire_bytes_down: known(point.wire_bytes_down),
            separate_client_bytes: known(point.separate_client_bytes),
            accuracy: point.accuracy,
            loss: point.loss,
            metrics: point.metrics.clone(),
        }
    }
}

/// The result of a simpler training method that the modes are compared with.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Baseline {
    /// The baseline's name, such as `one client alone`.
    pub name: String,
    /// The final test accuracy, from 0 to 1.
    #[serde(deserialize_with = "number_or_null")]
    pub accuracy: f64,
    /// The final value of [`Comparison::metric`].
    #[serde(deserialize_with = "number_or_null")]
    pub metric_value: f64,
    /// The context that a reader needs to interpret the result.
    pub note: String,
}

fn nan() -> f64 {
    f64::NAN
}

/// Deserializes a number, reading null as NaN, because NaN and infinity are written to JSON as null.
fn number_or_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    Ok(Option::<f64>::deserialize(deserializer)?.unwrap_or(f64::NAN))
}
