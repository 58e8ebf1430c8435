//! Evaluates models on test data, while a run trains and afterwards.

pub(crate) mod dataset;
pub(crate) mod evaluator;
pub(crate) mod hashed;
pub(crate) mod memo;
pub(crate) mod mnist;
pub(crate) mod ratings;
pub(crate) mod recommender;
pub(crate) mod scorer;
pub(crate) mod sparse;
