//! Evaluates models on test data, while a run trains and afterwards.

mod classifier;
pub(crate) mod dataset;
pub(crate) mod evaluator;
pub(crate) mod family;
mod hashed;
mod hashed_model;
mod load;
pub(crate) mod memo;
pub(crate) mod mnist;
pub(crate) mod ratings;
pub(crate) mod recommender;
pub(crate) mod scorer;

pub(crate) use hashed::{HashedScorer, SAMPLE_ROWS_MAX, client_rows};
pub(crate) use load::{load_data, load_model};
