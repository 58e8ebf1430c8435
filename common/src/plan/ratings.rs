//! Describes the ratings that the built-in recommender trains on.

use serde::{Deserialize, Serialize};

use super::{Partition, Plan, PlanError};

/// The layout and the scale of a run's ratings, and the penalty that depends on their counts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RatingSchema {
    /// The file of `--test-data`. Workers do not read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_path: Option<String>,
    /// The columns that the user has specified.
    #[serde(default)]
    pub columns: RatingColumns,
    /// The header of the training file, if it has one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub header: Vec<String>,
    /// The L2 penalty that every row gets once per epoch, however many ratings it has. It is 0 before format 6.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub row_penalty: f64,
    /// How ratings relate to the model's scores.
    pub scale: RatingScale,
}

fn is_zero(number: &f64) -> bool {
    *number == 0.0
}

/// The columns of a ratings file, each as a name or as a position from 1. Those that are `None` are detected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RatingColumns {
    /// The user ids.
    pub user: Option<String>,
    /// The item ids.
    pub item: Option<String>,
    /// The ratings.
    pub rating: Option<String>,
}

/// The model is trained on standardized ratings, so that its hyperparameters suit any rating scale.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RatingScale {
    /// The mean of the training ratings.
    pub mean: f64,
    /// Their standard deviation.
    pub deviation: f64,
    /// The lowest of them.
    pub min: f64,
    /// The highest of them.
    pub max: f64,
}

impl Default for RatingScale {
    fn default() -> Self {
        Self { mean: 0.0, deviation: 1.0, min: f64::NEG_INFINITY, max: f64::INFINITY }
    }
}

impl RatingScale {
    /// The score that the model should have for a rating.
    pub fn score(&self, rating: f32) -> f32 {
        ((f64::from(rating) - self.mean) / self.deviation) as f32
    }

    /// The predicted rating for a score, clipped to the range of the training ratings.
    pub fn rating(&self, score: f32) -> f64 {
        (self.mean + self.deviation * f64::from(score)).clamp(self.min, self.max)
    }
}

impl Plan {
    /// The ratings, if the run trains the built-in recommender.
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
