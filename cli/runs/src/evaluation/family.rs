//! Gives the commands and the launcher one interface to the three families of built-in models.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use windlass_common::ids::TableId;
use windlass_common::plan::Plan;
use windlass_common::records::Metrics;
use windlass_process::Outcome;
use windlass_worker::models::{EvalMetrics, HashedModel, MatrixFactorization};

use super::evaluator::EvalBackend;
use super::scorer::{ClientSplit, Scorer, all_cores};

/// The kinds of model, which differ in how they hold their data and their parameters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Family {
    /// The networks, and every custom model.
    #[default]
    Dense,
    /// `logistic`, `linear` and `fm`.
    Hashed,
    /// The recommender `mf`.
    Ratings,
}

impl Family {
    pub fn of_model(name: &str) -> Self {
        match name {
            _ if MatrixFactorization::is_named(name) => Self::Ratings,
            _ if HashedModel::is_named(name) => Self::Hashed,
            _ => Self::Dense,
        }
    }

    pub fn of_plan(plan: &Plan) -> Self {
        match (plan.ratings(), plan.hashed()) {
            (Some(_), _) => Self::Ratings,
            (None, Some(_)) => Self::Hashed,
            (None, None) => Self::Dense,
        }
    }

    /// Whether the launcher has all examples in memory, so that it can train and evaluate the model by itself.
    pub fn is_in_memory(self) -> bool {
        self == Self::Dense
    }

    /// Whether the model can train in a federated mode, whose local steps embedding tables cannot take.
    pub fn can_federate(self) -> bool {
        self != Self::Ratings
    }

    /// Whether the model has embedding tables in a federated mode, or in the others.
    pub fn has_tables(self, is_federated: bool) -> bool {
        self != Self::Dense && !is_federated
    }

    /// Whether each step allocates large buffers for the rows of its batch.
    pub fn has_large_batches(self) -> bool {
        self == Self::Hashed
    }

    /// Whether the defaults have no penalty, so that rare ids soon overfit.
    pub fn overfits_quickly(self) -> bool {
        self == Self::Hashed
    }

    /// The most examples that a search for the learning rate holds out. Click logs often have few positives.
    pub fn validation_max(self) -> u64 {
        if self == Self::Hashed { 50_000 } else { 5_000 }
    }
}

/// What the launcher holds of a built-in model's data, to evaluate the run on.
pub trait RunData: EvalBackend + Debug {
    /// Evaluates a saved model. `known` are the metrics of a snapshot that has the same dense parameters.
    ///
    /// # Errors
    /// If a file is unreadable, or does not match the plan.
    fn evaluate_file(&self, file: &Path, plan: &Plan, known: Option<Metrics>) -> Outcome<Metrics>;

    /// The labels of the examples that the final model is evaluated on.
    fn labels(&self) -> Labels;

    /// How often the final model of a classifier, which is in this file, predicts each class.
    fn prediction_counts(&self, _file: &Path, _plan: &Plan) -> Option<Vec<u64>> {
        None
    }

    /// How the training set is partitioned, if that is known here.
    fn split(&self) -> Option<&ClientSplit> {
        None
    }

    /// The memory of a worker's training data, and of the examples to evaluate on.
    fn bytes(&self) -> (u64, u64);

    /// The notes and warnings for the user so far.
    fn remarks(&self) -> Vec<String>;

    /// The data itself, which is in memory only for a dense model.
    fn in_memory(&self) -> Option<&Scorer> {
        None
    }
}

/// Evaluates a built-in model when training needs no core. A dense model then uses all of them.
pub struct OnAllCores(pub Arc<dyn RunData>);

impl EvalBackend for OnAllCores {
    fn evaluate(&self, parameters: &Arc<Vec<f32>>) -> Result<Metrics, String> {
        let Some(scorer) = self.0.in_memory() else { return self.0.evaluate(parameters) };
        scorer.metrics(parameters, all_cores()).map_err(|error| error.to_string())
    }

    fn rows(&self) -> Vec<(TableId, &[u64])> {
        self.0.rows()
    }
}

/// What it takes to evaluate a model that ignores its inputs.
#[derive(Clone, Debug, PartialEq)]
pub enum Labels {
    /// The number of examples in each class.
    Classes(Vec<u64>),
    /// The mean squared difference from the mean of the training labels.
    Numbers { squared_error: f64 },
}

/// Shows a note or a warning to the user.
pub type Remark = fn(&str);

/// The path of the rows to predict, and the column that identifies each.
pub type Unlabeled<'a> = (&'a Path, Option<&'a str>);
/// Takes a row's id and its prediction.
pub type Emit<'a> = &'a mut dyn FnMut(Option<&String>, Prediction<'_>);

/// A trained built-in model.
pub trait SavedModel {
    /// If `path` has the run's training data, the plan with which it is read from there.
    fn plan_for_copy(&self, plan: &Plan, path: &Path) -> Option<Plan>;

    /// Evaluates the model on these rows.
    ///
    /// # Errors
    /// If they cannot be read.
    fn evaluate(&self, plan: &Plan, rows: Rows<'_>, remark: Remark) -> Outcome<TestResults>;

    /// The names of a prediction's cells, unless it has the probabilities of the classes.
    fn columns(&self, plan: &Plan) -> Option<&'static [&'static str]>;

    /// Calls `emit` for each of the rows, with its cell of the id column. That begins only once all rows are known to
    /// be valid.
    ///
    /// # Errors
    /// If the rows cannot be read.
    fn predict(&self, plan: &Plan, rows: Unlabeled<'_>, remark: Remark, emit: Emit<'_>) -> Outcome<()>;
}

/// The labeled rows to evaluate a model on.
#[derive(Clone, Copy, Debug)]
pub enum Rows<'a> {
    /// The test set of a run whose data is at this path.
    TestSetOf(&'a Path),
    /// All rows of a file, or of the test files or the parts in a directory.
    All(&'a Path),
}

/// The results of a model on labeled rows.
#[derive(Debug, Default)]
pub struct TestResults {
    pub metrics: Metrics,
    pub examples: u64,
    /// The results of a classifier on the examples of each class.
    pub by_class: Vec<EvalMetrics>,
    /// The number of ratings whose user or item the recommender does not know.
    pub unknown: Option<u64>,
    /// Whether the run's test set has turned out to be of other data than it trained on.
    pub has_changed: bool,
}

/// What a model predicts for a row.
#[derive(Debug)]
pub enum Prediction<'a> {
    Probabilities(&'a [f32]),
    Number(f32),
    Rating { user: &'a str, item: &'a str, rating: f64 },
}

/// Marks the warnings about data as such.
pub(super) fn as_warnings<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    texts.into_iter().map(|text| format!("warning: {text}")).collect()
}
