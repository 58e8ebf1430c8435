//! Loads the data and the files of a built-in model, whichever family it is of.

use std::path::Path;
use std::sync::Arc;

use windlass_common::plan::Plan;
use windlass_process::Outcome;

use super::classifier::Classifier;
use super::dataset;
use super::family::{Family, RunData, SavedModel};
use super::hashed::HashedScorer;
use super::hashed_model::TrainedHashed;
use super::ratings::RatingScorer;
use super::recommender::Recommender;
use crate::run_dir::model_file;

/// Loads the data of a built-in model's plan, or a copy of it at `path`.
///
/// # Errors
/// If the data is missing, or is not the plan's.
pub fn load_data(plan: &Plan, path: Option<&Path>) -> Outcome<Arc<dyn RunData>> {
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
pub fn load_model(file: &Path, plan: &Plan) -> Outcome<Box<dyn SavedModel>> {
    Ok(match (Family::of_plan(plan), plan.ratings()) {
        (_, Some(schema)) => Box::new(Recommender::load(file, plan, schema.scale)?),
        (Family::Hashed, _) => Box::new(TrainedHashed::load(file, plan)?),
        _ => Box::new(Classifier(model_file::load(file, plan)?)),
    })
}
