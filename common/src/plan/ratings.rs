//! Describes the ratings that the built-in recommender trains on.

use serde::{Deserialize, Serialize};

use super::{Partition, Plan, PlanError};
use crate::text::is_default;

/// The file layout and scale of a run's ratings, and the L2 penalty on embedding rows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RatingSchema {
    /// The path passed to `--test-data`. Workers do not read this file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_path: Option<String>,
    /// The columns that the user has specified.
    #[serde(default)]
    pub columns: RatingColumns,
    /// The header of the training file, if it has one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub header: Vec<String>,
    /// The L2 penalty that every row gets once per epoch, however many ratings it has. It is 0 before format 6.
    #[serde(default, skip_serializing_if = "is_default")]
    pub row_penalty: f64,
    /// The mapping between ratings and the model's scores.
    pub scale: RatingScale,
}

/// The columns of a ratings file, each given by name or by 1-based position. Columns that are `None` are
/// detected automatically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RatingColumns {
    /// The column of user ids.
    pub user: Option<String>,
    /// The column of item ids.
    pub item: Option<String>,
    /// The column of ratings.
    pub rating: Option<String>,
}

/// The statistics that standardize ratings. The model trains on standardized ratings, so that its
/// hyperparameters suit any rating scale.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RatingScale {
    /// The mean of the training ratings.
    pub mean: f64,
    /// The standard deviation of the training ratings.
    pub deviation: f64,
    /// The lowest training rating.
    pub min: f64,
    /// The highest training rating.
    pub max: f64,
}

impl Default for RatingScale {
    fn default() -> Self {
        Self { mean: 0.0, deviation: 1.0, min: f64::NEG_INFINITY, max: f64::INFINITY }
    }
}

impl RatingScale {
    /// Standardizes a rating, which gives the model's target score.
    pub fn score(&self, rating: f32) -> f32 {
        ((f64::from(rating) - self.mean) / self.deviation) as f32
    }

    /// The predicted rating for a score, clipped to the range of the training ratings.
    pub fn rating(&self, score: f32) -> f64 {
        (self.mean + self.deviation * f64::from(score)).clamp(self.min, self.max)
    }
}

impl Plan {
    /// Returns the schema of the ratings, if the run trains the built-in recommender.
    pub fn ratings(&self) -> Option<&RatingSchema> {
        self.data.schema.ratings.as_ref()
    }

    pub(super) fn check_ratings(&self) -> Result<(), PlanError> {
        let Some(RatingSchema { scale, row_penalty, .. }) = self.ratings() else { return Ok(()) };
        let clients = &self.clients;
        if !((scale.mean + scale.deviation).is_finite() && scale.deviation > 0.0 && scale.min <= scale.max) {
            return PlanError::range(
                "rating scale",
                "",
                "it needs a finite mean, a positive deviation, and min <= max",
            );
        }
        if !(row_penalty.is_finite() && *row_penalty >= 0.0) {
            return PlanError::range("--row-penalty", row_penalty, "it must be finite and at least 0");
        }
        if clients.partition != Partition::Iid || clients.held_out > 0.0 || clients.feature_noise > 0.0 {
            return PlanError::range(
                "clients",
                "",
                "ratings require the iid partition, without holdout or noise",
            );
        }
        Ok(())
    }
}
