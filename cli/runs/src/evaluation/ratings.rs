//! Evaluates the built-in recommender on held-out ratings.

use std::path::Path;
use std::sync::Arc;

use windlass_checkpoint::TrainedRows;
use windlass_common::exit::Exit;
use windlass_common::ids::TableId;
use windlass_common::plan::{Plan, RatingScale, RatingSchema};
use windlass_common::records::Metrics;
use windlass_process::{OrExit, Outcome};
use windlass_worker::data::ratings::{RatingData, Ratings};
use windlass_worker::models::MatrixFactorization as Mf;

use super::dataset;
use super::evaluator::EvalBackend;
use super::family::{Labels, RunData, as_warnings};
use super::recommender::Recommender;

/// The ratings that a run is evaluated on.
#[derive(Debug)]
pub struct RatingScorer {
    ratings: Ratings,
    /// Those of their users and items that also occur in the training set.
    keys: [Vec<u64>; 2],
    scale: RatingScale,
    dim: usize,
    train_bytes: u64,
    warnings: Vec<String>,
}

impl RatingScorer {
    /// Takes the validation ratings if there are any, and otherwise the test ratings.
    ///
    /// # Errors
    /// If the test file or the plan's model is invalid.
    pub fn new(plan: &Plan, schema: &RatingSchema, data: RatingData) -> Outcome<Self> {
        let (ratings, skipped) = match data.validation {
            Some(ratings) => (ratings, Vec::new()),
            None => data.test.load_with_warnings().or_exit(Exit::Input)?,
        };
        let warnings = as_warnings(data.warnings.iter().chain(&skipped));
        let mut keys = ratings.distinct_keys();
        for (keys, trained) in keys.iter_mut().zip(data.train.distinct_keys()) {
            keys.retain(|key| trained.binary_search(key).is_ok());
        }
        let dim = Mf::of_plan(plan).or_exit(Exit::Input)?.dim();
        Ok(Self { ratings, keys, scale: schema.scale, dim, train_bytes: data.train.bytes(), warnings })
    }

    /// Loads the plan's ratings, or a copy of them at `path`.
    ///
    /// # Errors
    /// If they are missing, or are not the plan's.
    pub fn of_plan(plan: &Plan, schema: &RatingSchema, path: Option<&Path>) -> Outcome<Self> {
        let data = RatingData::load(plan, schema, dataset::locate(plan, path)?).or_exit(Exit::Input)?;
        Self::new(plan, schema, data)
    }
}

impl RunData for RatingScorer {
    fn evaluate_file(&self, file: &Path, plan: &Plan, _known: Option<Metrics>) -> Outcome<Metrics> {
        Ok(Recommender::load(file, plan, self.scale)?.metrics(&self.ratings))
    }

    fn labels(&self) -> Labels {
        let RatingScale { mean, deviation, .. } = self.ratings.scale();
        Labels::Numbers { squared_error: deviation.powi(2) + (mean - self.scale.mean).powi(2) }
    }

    fn remarks(&self) -> Vec<String> {
        self.warnings.clone()
    }

    fn bytes(&self) -> (u64, u64) {
        (self.train_bytes, self.ratings.bytes())
    }
}

impl EvalBackend for RatingScorer {
    fn evaluate(&self, parameters: &Arc<Vec<f32>>) -> Result<Metrics, String> {
        let [user_keys, item_keys] = &self.keys;
        let (users, items) = parameters[1..].split_at(user_keys.len() * self.dim);
        let model = Recommender {
            scale: self.scale,
            bias: parameters[0],
            users: TrainedRows::new(user_keys.clone(), users.to_vec(), self.dim),
            items: TrainedRows::new(item_keys.clone(), items.to_vec(), self.dim),
        };
        Ok(model.metrics(&self.ratings))
    }

    fn rows(&self) -> Vec<(TableId, &[u64])> {
        vec![(Mf::USERS, &self.keys[0]), (Mf::ITEMS, &self.keys[1])]
    }
}
