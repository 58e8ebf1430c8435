//! Gives the commands and the launcher one interface to the three families of built-in models.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use windlass_common::plan::Plan;
use windlass_common::records::Metrics;
use windlass_worker::models::{EvalMetrics, HashedModel, MatrixFactorization};

use super::classifier::Classifier;
use super::dataset;
use super::evaluator::EvalBackend;
use super::hashed::HashedScorer;
use super::hashed_model::TrainedHashed;
use super::ratings::RatingScorer;
use super::recommender::Recommender;
use super::scorer::{ClientSplit, Scorer};
use crate::error::Outcome;

/// The kinds of model, which differ in how they hold their data and their parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// The networks, and every custom model.
    Dense,
    /// `logistic`, `linear` and `fm`.
    Hashed,
    /// The recommender `mf`.
    Ratings,
}

impl Family {
    pub(crate) fn of_model(name: &str) -> Self {
        match name {
            _ if MatrixFactorization::is_named(name) => Self::Ratings,
            _ if HashedModel::is_named(name) => Self::Hashed,
            _ => Self::Dense,
        }
    }

    pub(crate) fn of_plan(plan: &Plan) -> Self {
        match (plan.ratings(), plan.hashed()) {
            (Some(_), _) => Self::Ratings,
            (None, Some(_)) => Self::Hashed,
            (None, None) => Self::Dense,
        }
    }
}

/// Loads the data of a built-in model's plan, or a copy of it at `path`.
///
/// # Errors
/// If the data is missing, or is not the plan's.
pub(crate) fn load_data(plan: &Plan, path: Option<&Path>) -> Outcome<Arc<dyn RunData>> {
    Ok(match (Family::of_plan(plan), plan.ratings()) {
        (_, Some(schema)) => Arc::new(RatingScorer::of_plan(plan, schema, path)?),
        (Family::Hashed, _) => Arc::new(HashedScorer::of_plan(plan, path)?),
        _ => Arc::new(dataset::of_plan(plan, path)?),
    })
}

/// Loads a file of a plan's built-in model.
///
/// # Errors
/// If a file is unreadable, or does not match the plan.
pub(crate) fn load_model(file: &Path, plan: &Plan) -> Outcome<Box<dyn SavedModel>> {
    Ok(match (Family::of_plan(plan), plan.ratings()) {
        (_, Some(schema)) => Box::new(Recommender::load(file, plan, schema.scale)?),
        (Family::Hashed, _) => Box::new(TrainedHashed::load(file, plan)?),
        _ => Box::new(Classifier::load(file, plan)?),
    })
}

/// What the launcher holds of a built-in model's data, to evaluate the run on.
pub(crate) trait RunData: EvalBackend + Debug {
    /// Evaluates a saved model. `known` are the metrics of a snapshot that has the same dense parameters.
    ///
    /// # Errors
    /// If a file is unreadable, or does not match the plan.
    fn evaluate_file(&self, file: &Path, plan: &Plan, known: Option<Metrics>) -> Outcome<Metrics>;

    /// Like [`evaluate`](EvalBackend::evaluate), when training needs no core.
    ///
    /// # Errors
    /// Says why there are no metrics.
    fn evaluate_on_all_cores(&self, parameters: &Arc<Vec<f32>>) -> Result<Metrics, String> {
        self.evaluate(parameters)
    }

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

/// What it takes to evaluate a model that ignores its inputs.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Labels {
    /// The number of examples in each class.
    Classes(Vec<u64>),
    /// The mean squared difference from the mean of the training labels.
    Numbers { squared_error: f64 },
}

/// Shows a note or a warning to the user.
pub(crate) type Remark = fn(&str);

/// A trained built-in model.
pub(crate) trait SavedModel {
    /// If `path` has the run's training data, the plan with which it is read from there.
    fn plan_for_copy(&self, plan: &Plan, path: &Path) -> Option<Plan>;

    /// Evaluates the model on these rows.
    ///
    /// # Errors
    /// If they cannot be read.
    fn evaluate(&self, plan: &Plan, rows: Rows<'_>, remark: Remark) -> Outcome<TestResults>;

    /// The names of a prediction's cells, unless it has the probabilities of the classes.
    fn columns(&self, plan: &Plan) -> Option<&'static [&'static str]>;

    /// Calls `emit` for each row at `path`, with its cell of `id_column`. That begins only once all rows are known to
    /// be valid.
    ///
    /// # Errors
    /// If the rows cannot be read.
    fn predict(
        &self,
        plan: &Plan,
        rows: (&Path, Option<&str>),
        remark: Remark,
        emit: &mut dyn FnMut(Option<&String>, Prediction<'_>),
    ) -> Outcome<()>;
}

/// The labeled rows to evaluate a model on.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rows<'a> {
    /// The test set of a run whose data is at this path.
    TestSetOf(&'a Path),
    /// All rows of a file, or of the test files or the parts in a directory.
    All(&'a Path),
}

/// The results of a model on labeled rows.
#[derive(Debug, Default)]
pub(crate) struct TestResults {
    pub(crate) metrics: Metrics,
    pub(crate) examples: u64,
    /// The results of a classifier on the examples of each class.
    pub(crate) by_class: Vec<EvalMetrics>,
    /// The number of ratings whose user or item the recommender does not know.
    pub(crate) unknown: Option<u64>,
    /// Whether the run's test set has turned out to be of other data than it trained on.
    pub(crate) has_changed: bool,
}

/// What a model predicts for a row.
#[derive(Debug)]
pub(crate) enum Prediction<'a> {
    Probabilities(&'a [f32]),
    Number(f32),
    Rating { user: &'a str, item: &'a str, rating: f64 },
}

/// Marks the warnings about data as such.
pub(super) fn as_warnings<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    texts.into_iter().map(|text| format!("warning: {text}")).collect()
}
