//! Evaluates models on test data, while a run trains and afterwards.

mod classifier;
pub mod dataset;
pub mod evaluator;
pub mod family;
mod hashed;
mod hashed_model;
mod load;
pub mod memo;
pub mod ratings;
pub mod recommender;
pub mod scorer;
pub mod warnings;

pub use hashed::{HashedScorer, SAMPLE_ROWS_MAX, client_rows};
pub use load::{load_data, load_model};
