//! Evaluates the built-in recommender on held-out ratings.

use std::path::Path;
use std::sync::Arc;

use windlass_checkpoint::TrainedRows;
use windlass_common::exit::Exit;
use windlass_common::ids::TableId;
use windlass_common::metric::RMSE;
use windlass_common::plan::{Plan, RatingScale, RatingSchema};
use windlass_common::records::Metrics;
use windlass_worker::data::ratings::{RatingData, Ratings};
use windlass_worker::models::MatrixFactorization as Mf;

use super::dataset;
use super::evaluator::EvalBackend;
use super::recommender::Recommender;
use super::sparse::SparseScorer;
use crate::error::{OrExit, Outcome};

/// The ratings that a run is evaluated on.
#[derive(Debug)]
pub(crate) struct RatingScorer {
    ratings: Ratings,
    /// Those of their users and items that also occur in the training set.
    keys: [Vec<u64>; 2],
    scale: RatingScale,
    dim: usize,
    train_bytes: u64,
}

impl RatingScorer {
    /// Takes the validation ratings if there are any, and otherwise the test ratings.
    ///
    /// # Errors
    /// If the test file or the plan's model is invalid.
    pub(crate) fn new(plan: &Plan, schema: &RatingSchema, data: RatingData) -> Outcome<Self> {
        let ratings = data.validation.map_or_else(|| data.test.load(), Ok).or_exit(Exit::Input)?;
        let mut keys = ratings.distinct_keys();
        for (keys, trained) in keys.iter_mut().zip(data.train.distinct_keys()) {
            keys.retain(|key| trained.binary_search(key).is_ok());
        }
        let dim = Mf::of_plan(plan).or_exit(Exit::Input)?.dim();
        Ok(Self { ratings, keys, scale: schema.scale, dim, train_bytes: data.train.bytes() })
    }

    /// Loads the plan's ratings, or a copy of them at `path`.
    ///
    /// # Errors
    /// If they are missing, or are not the plan's.
    pub(crate) fn of_plan(plan: &Plan, schema: &RatingSchema, path: Option<&Path>) -> Outcome<Self> {
        let data = RatingData::load(plan, schema, dataset::locate(plan, path)?).or_exit(Exit::Input)?;
        Self::new(plan, schema, data)
    }

    fn metrics(&self, model: &Recommender) -> Metrics {
        let loss = model.squared_error(&self.ratings);
        Metrics { accuracy: None, loss: Some(loss), metrics: [(RMSE.to_owned(), loss.sqrt())].into() }
    }
}

impl SparseScorer for RatingScorer {
    fn evaluate_file(&self, file: &Path, plan: &Plan) -> Outcome<Metrics> {
        Ok(self.metrics(&Recommender::load(file, plan, self.scale)?))
    }

    fn bytes(&self) -> (u64, u64) {
        (self.train_bytes, self.ratings.bytes())
    }
}

impl EvalBackend for RatingScorer {
    fn evaluate(&self, parameters: &Arc<Vec<f32>>) -> Result<Metrics, String> {
        let [user_keys, item_keys] = &self.keys;
        let (users, items) = parameters[1..].split_at(user_keys.len() * self.dim);
        Ok(self.metrics(&Recommender {
            scale: self.scale,
            bias: parameters[0],
            users: TrainedRows::new(user_keys, users.to_vec(), self.dim),
            items: TrainedRows::new(item_keys, items.to_vec(), self.dim),
        }))
    }

    fn rows(&self) -> Vec<(TableId, &[u64])> {
        vec![(Mf::USERS, &self.keys[0]), (Mf::ITEMS, &self.keys[1])]
    }
}
