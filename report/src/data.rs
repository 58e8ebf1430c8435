//! What a comparison of training modes has found.

use serde::{Deserialize, Deserializer, Serialize};

/// A finished comparison: what was run, on what, and what came of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Comparison {
    /// The heading of the report.
    pub title: String,
    /// The command that repeats the comparison.
    pub command: String,
    /// The model, such as `2nn`.
    pub model: String,
    /// The data, such as `MNIST`.
    pub data: String,
    /// Examples that the modes train on.
    pub train_examples: u64,
    /// Test examples that accuracy is measured on; 0 if that is unknown, or if it is measured on others.
    pub test_examples: u64,
    /// The examples that accuracy and loss are measured on.
    #[serde(default)]
    pub evaluated_on: EvaluationSet,
    /// How the examples were dealt to the clients, in words.
    pub partition: String,
    /// Owners of data; as many as workers where not federated.
    pub clients: u64,
    /// Worker processes.
    pub workers: u64,
    /// Server processes.
    pub servers: u64,
    /// The test accuracy to reach, 0 to 1.
    pub target: Option<f64>,
    /// Passes over the training data that each run was given.
    #[serde(deserialize_with = "number_or_null")]
    pub budget_passes: f64,
    /// The same in examples, if all runs have one budget and it is known.
    #[serde(default)]
    pub budget_examples: Option<u64>,
    /// The setting that the comparison varies, if any.
    #[serde(default)]
    pub sweep: Option<Sweep>,
    /// The seeds; each mode ran once with each.
    pub seeds: Vec<u64>,
    /// How workers or clients differ in speed, in words; empty if they do not.
    pub heterogeneity: String,
    /// The machine, in words.
    pub machine: String,
    /// How the learning rates were found.
    pub rate_choice: LearningRateChoice,
    /// The modes in the order in which they are shown. A mode may be there twice, with different rates.
    pub modes: Vec<ModeResult>,
    /// What the modes are held against.
    pub baselines: Vec<Baseline>,
    /// Examples by client, then by class; empty if not known.
    pub class_counts: Vec<Vec<u64>>,
    /// Training examples that no client was dealt.
    pub unused_examples: u64,
    /// Problems that may distort the results, a sentence or two each.
    #[serde(default)]
    pub warnings: Vec<String>,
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
    /// One or the other, depending on the run.
    Mixed,
}

impl EvaluationSet {
    /// The word that precedes "accuracy" or "loss".
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Test => "test",
            Self::Validation => "validation",
            Self::Mixed => "held-out",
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

/// One setting of a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// The flag that sets it, without its dashes, or a description if there is no such flag.
    pub name: String,
    /// Its value.
    pub value: String,
    /// What it describes.
    pub kind: SettingKind,
}

/// What a setting describes.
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
    /// It follows from other settings.
    Derived,
}

/// The search for one row's learning rate.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LearningRateSearch {
    /// The learning rates in ascending order, each with its accuracy, unless the trial failed or has only a loss.
    pub trials: Vec<(f64, Option<f64>)>,
}

/// How the learning rates were found.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LearningRateChoice {
    /// The rows have different learning rates, and there was no search.
    #[default]
    PerMode,
    /// One rate for all modes.
    Common {
        /// The rate.
        rate: f64,
    },
    /// The script has its own optimizer.
    Script,
    /// Each mode's rate was chosen from a grid by its accuracy on validation examples.
    Auto {
        /// The rates that were tried.
        grid: Vec<f64>,
        /// Examples that the choice was made on; they are not test examples.
        validation_examples: u64,
        /// For a script, which of its metrics made the choice, in words.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        script_metric: Option<String>,
        /// Examples whose gradients the search computed.
        gradient_evaluations: u64,
        /// How long the search took.
        seconds: f64,
    },
}

/// A row of the report: the runs of one mode with the same settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModeResult {
    /// The mode as on the command line, such as `ssp:4`.
    pub name: String,
    /// The learning rate; no number if the script has its own.
    #[serde(deserialize_with = "number_or_null")]
    pub rate: f64,
    /// Whether the rate was chosen for this mode rather than common to all.
    pub rate_was_chosen: bool,
    /// The search that chose the learning rate, if there was one.
    pub tuning: Option<LearningRateSearch>,
    /// This row's value of the setting that the comparison varies.
    pub sweep_value: Option<String>,
    /// Examples per gradient of one worker or client, if that is known.
    pub batch_size: Option<u64>,
    /// Examples per optimizer step, over all gradients that the step averages.
    pub effective_batch_size: Option<u64>,
    /// Worker processes; 0 if no run started.
    pub workers: u64,
    /// Server processes.
    pub servers: u64,
    /// The cores that all of these processes shared, if they ran on one machine.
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

/// One run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunResult {
    /// The run directory; empty if the run could not start.
    pub directory: String,
    /// The seed.
    pub seed: u64,
    /// How it ended.
    pub outcome: Outcome,
    /// What it took to reach the target; none if that never happened or there is no target.
    pub at_target: Option<Cost>,
    /// Whether the first evaluation of a trained model was already past the target, so that `at_target` is the cost
    /// of that evaluation.
    pub target_is_upper_bound: bool,
    /// What it had taken at its end.
    pub at_end: Option<Cost>,
    /// Examples in applied updates.
    pub examples_applied: u64,
    /// Those examples per second since the start of training.
    #[serde(deserialize_with = "number_or_null")]
    pub examples_per_s: f64,
    /// Federated rounds.
    pub rounds: u64,
    /// Those of them that ended without a quorum, and changed nothing.
    pub rounds_abandoned: u64,
    /// The workers none of whose pushes was applied; `None` if that was not recorded.
    pub absent_workers: Option<Vec<u64>>,
    /// Whether the clock started before the workers had loaded their data, as in earlier versions.
    pub time_includes_loading: bool,
    /// Whether the final model is no better than the initial one, or than always predicting one class.
    pub learned_nothing: bool,
    /// What the run did not record.
    pub missing: Vec<String>,
    /// The best test accuracy of all evaluations, 0 to 1.
    #[serde(deserialize_with = "number_or_null")]
    pub best_accuracy: f64,
    /// Mean staleness of the applied pushes, in versions.
    #[serde(deserialize_with = "number_or_null")]
    pub staleness_mean: f64,
    /// The 95th percentile of their staleness, in versions.
    #[serde(deserialize_with = "number_or_null")]
    pub staleness_p95: f64,
    /// Share of its time, 0 to 1, in which each worker waited for the servers.
    pub idle_share: Vec<f64>,
    /// Pushes that came too late and changed nothing.
    pub pushes_late: u64,
    /// Examples whose gradients went into late pushes: wasted work.
    pub examples_late: u64,
    /// What became of each client's work; empty where not federated.
    pub client_contributions: Vec<ClientContribution>,
    /// The evaluations, in order of time.
    pub curve: Vec<LearningCurvePoint>,
}

/// How a run ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It used its budget, or stopped at the target.
    #[default]
    Completed,
    /// The loss or the values left the finite numbers, or grew without bound.
    Diverged {
        /// What was seen.
        reason: String,
    },
    /// It was stopped because it took too long.
    TimedOut {
        /// The limit.
        after_s: u64,
    },
    /// It could not go on.
    Failed {
        /// What happened.
        reason: String,
    },
}

/// What became of one client's work in one run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClientContribution {
    /// The client's number, which is its row in [`Comparison::class_counts`].
    pub client: u64,
    /// How often it was asked for an update.
    pub asked: u64,
    /// Updates that went into the model.
    pub aggregated: u64,
    /// Updates that came after their round had been closed.
    pub late: u64,
    /// Updates that never came.
    pub dropped: u64,
    /// Training examples that it holds.
    pub examples: u64,
    /// Accuracy of the final model on this client's own test examples, 0 to 1, if measured.
    pub accuracy: Option<f64>,
}

/// One evaluation, with everything that had been spent until then. Bytes are `None` if they were not recorded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LearningCurvePoint {
    /// Since the first step began.
    #[serde(deserialize_with = "number_or_null")]
    pub seconds: f64,
    /// Steps, or rounds where federated.
    pub steps: u64,
    /// Pushes, whatever became of them.
    pub pushes: u64,
    /// Examples whose gradients were computed, with repetition, also in vain.
    pub gradient_evaluations: u64,
    /// Gradients or updates, without headers.
    pub payload_bytes_up: Option<u64>,
    /// Values, without headers.
    pub payload_bytes_down: Option<u64>,
    /// UDP payload from workers to servers, with everything.
    pub wire_bytes_up: Option<u64>,
    /// UDP payload from servers to workers, with everything.
    pub wire_bytes_down: Option<u64>,
    /// If a worker simulates several clients: the payload if each update needed its own download of the model.
    #[serde(default)]
    pub separate_client_bytes: Option<u64>,
    /// Test accuracy, 0 to 1.
    #[serde(deserialize_with = "number_or_null")]
    pub accuracy: f64,
    /// Mean test loss.
    #[serde(deserialize_with = "number_or_null")]
    pub loss: f64,
}

/// What had been spent at some moment; not in whole numbers, because a crossing lies between two evaluations.
/// NaN stands for what is unknown.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Cost {
    /// Since the first step began.
    #[serde(deserialize_with = "number_or_null")]
    pub seconds: f64,
    /// Steps, or rounds where federated.
    #[serde(deserialize_with = "number_or_null")]
    pub steps: f64,
    /// Pushes, whatever became of them.
    #[serde(deserialize_with = "number_or_null")]
    pub pushes: f64,
    /// Examples whose gradients were computed, with repetition, also in vain.
    #[serde(deserialize_with = "number_or_null")]
    pub gradient_evaluations: f64,
    /// Gradients or updates, without headers.
    #[serde(deserialize_with = "number_or_null")]
    pub payload_bytes_up: f64,
    /// Values, without headers.
    #[serde(deserialize_with = "number_or_null")]
    pub payload_bytes_down: f64,
    /// UDP payload from workers to servers, with everything.
    #[serde(deserialize_with = "number_or_null")]
    pub wire_bytes_up: f64,
    /// UDP payload from servers to workers, with everything.
    #[serde(deserialize_with = "number_or_null")]
    pub wire_bytes_down: f64,
    /// As in [`LearningCurvePoint`].
    #[serde(default = "nan", deserialize_with = "number_or_null")]
    pub separate_client_bytes: f64,
    /// Test accuracy, 0 to 1.
    #[serde(deserialize_with = "number_or_null")]
    pub accuracy: f64,
    /// Mean test loss.
    #[serde(default, deserialize_with = "number_or_null")]
    pub loss: f64,
}

impl Cost {
    /// Payload in both directions.
    pub fn payload_bytes(&self) -> f64 {
        self.payload_bytes_up + self.payload_bytes_down
    }

    /// Bytes on the wire in both directions.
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
        }
    }
}

/// Something simpler that the modes are held against.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Baseline {
    /// What it is, such as `pooled sequential SGD`.
    pub name: String,
    /// Its test accuracy at the end, 0 to 1.
    #[serde(deserialize_with = "number_or_null")]
    pub accuracy: f64,
    /// Gradient evaluations and the test accuracy after them; may be empty.
    pub curve: Vec<(u64, f64)>,
    /// What one must know to read the figure.
    pub note: String,
}

/// What models are held against each other by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QualityMetric {
    Accuracy,
    /// For models without classes, such as language models.
    Loss,
}

impl QualityMetric {
    pub(crate) fn for_comparison(comparison: &Comparison) -> Self {
        let runs = comparison.modes.iter().flat_map(|mode| &mode.runs);
        let points: Vec<&LearningCurvePoint> = runs.flat_map(|run| &run.curve).collect();
        let has = |part: fn(&LearningCurvePoint) -> f64| points.iter().any(|point| part(point).is_finite());
        match !has(|point| point.accuracy) && has(|point| point.loss) {
            true => Self::Loss,
            false => Self::Accuracy,
        }
    }
}

fn nan() -> f64 {
    f64::NAN
}

/// JSON writes NaN and infinity as null.
fn number_or_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    Ok(Option::<f64>::deserialize(deserializer)?.unwrap_or(f64::NAN))
}
