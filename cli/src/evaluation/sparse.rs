//! Gives the launcher one interface to the built-in models with a row of parameters per id.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use windlass_common::plan::Plan;
use windlass_common::records::Metrics;

use super::evaluator::EvalBackend;
use super::hashed::HashedScorer;
use super::ratings::RatingScorer;
use crate::error::Outcome;

/// The examples on which the recommender, or a model with hashed features, is evaluated.
pub(crate) trait SparseScorer: EvalBackend + Debug {
    /// Evaluates a saved model.
    ///
    /// # Errors
    /// If a file is unreadable, or does not match the plan.
    fn evaluate_file(&self, file: &Path, plan: &Plan) -> Outcome<Metrics>;

    /// The memory of a worker's training data, and of these examples.
    fn bytes(&self) -> (u64, u64);

    /// The notes and warnings for the user so far.
    fn remarks(&self) -> Vec<String> {
        Vec::new()
    }

    /// The number of examples in each class, and of the predictions of each, once a classifier's file has been
    /// evaluated.
    fn final_class_counts(&self) -> Option<[Vec<u64>; 2]> {
        None
    }
}

/// Loads the plan's data, or a copy of it at `path`. Returns `None` for any other kind of model.
///
/// # Errors
/// If the data is missing, or is not the plan's.
pub(crate) fn of_plan(plan: &Plan, path: Option<&Path>) -> Outcome<Option<Arc<dyn SparseScorer>>> {
    Ok(match plan.ratings() {
        Some(schema) => Some(Arc::new(RatingScorer::of_plan(plan, schema, path)?)),
        None if plan.hashed().is_some() => Some(Arc::new(HashedScorer::of_plan(plan, path)?)),
        None => None,
    })
}
