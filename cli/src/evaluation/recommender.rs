//! Predicts ratings with a trained matrix factorization.

use std::path::Path;

use windlass_checkpoint::{TrainedRows, tables_path};
use windlass_common::exit::Exit;
use windlass_common::ids::TableId;
use windlass_common::plan::{Plan, RatingScale};
use windlass_worker::data::ratings::Ratings;
use windlass_worker::models::MatrixFactorization as Mf;

use crate::error::{OrExit, Outcome};
use crate::run_dir::model_file;

/// The parameters of the built-in recommender.
pub(crate) struct Recommender {
    pub(super) scale: RatingScale,
    pub(super) bias: f32,
    pub(crate) users: TrainedRows,
    pub(crate) items: TrainedRows,
}

impl Recommender {
    /// Loads a model file and the tables next to it.
    ///
    /// # Errors
    /// If a file is unreadable, or does not match the plan.
    pub(crate) fn load(file: &Path, plan: &Plan, scale: RatingScale) -> Outcome<Self> {
        Mf::of_plan(plan).or_exit(Exit::Input)?;
        let (bias, path) = (model_file::load(file, plan)?[0], tables_path(file));
        let read = |table: TableId| {
            TrainedRows::read(&path, &plan.model.tables[table.index()])
                .or_fail(Exit::Input, format!("could not load the embedding tables from {}", path.display()))
        };
        Ok(Self { scale, bias, users: read(Mf::USERS)?, items: read(Mf::ITEMS)? })
    }

    /// The standardized prediction. It is not clipped, so it also ranks the items beyond the top of the scale.
    pub(crate) fn score(&self, user: u64, item: u64) -> f32 {
        Mf::score(self.bias, self.users.get(user), self.items.get(item))
    }

    /// The predicted rating.
    pub(crate) fn predict(&self, user: u64, item: u64) -> f64 {
        self.scale.rating(self.score(user, item))
    }

    /// Whether both the user and the item have been trained.
    pub(crate) fn knows(&self, user: u64, item: u64) -> bool {
        self.users.get(user).is_some() && self.items.get(item).is_some()
    }

    /// The mean squared error on these ratings.
    pub(crate) fn squared_error(&self, Ratings { users, items, values }: &Ratings) -> f64 {
        let predictions = users.iter().zip(items).map(|(&user, &item)| self.predict(user, item));
        let errors = predictions.zip(values).map(|(predicted, &rating)| predicted - f64::from(rating));
        errors.map(|error| error * error).sum::<f64>() / values.len() as f64
    }
}
