//! Defines the metric by which models are ranked.

use std::fmt;
use std::str::FromStr;

use crate::records::Metrics;
use crate::text::written_as_text;

/// The name of the area under the ROC curve in [`Metrics::metrics`].
pub const AUC: &str = "auc";
/// The name of the root mean squared error in [`Metrics::metrics`].
pub const RMSE: &str = "rmse";
/// The name of [`Metrics::accuracy`].
pub const ACCURACY: &str = "accuracy";
/// The name of [`Metrics::loss`].
pub const LOSS: &str = "loss";
/// Another name for the loss of a classifier.
pub const LOG_LOSS: &str = "logloss";

/// The last words of metric names whose direction is known.
const HIGHER_IS_BETTER: [&str; 8] = [ACCURACY, AUC, "acc", "auroc", "f1", "precision", "recall", "r2"];
const LOWER_IS_BETTER: [&str; 7] = [LOSS, LOG_LOSS, RMSE, "mse", "mae", "error", "perplexity"];

/// Which values of a metric are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Higher values are better.
    Max,
    /// Lower values are better.
    Min,
}

impl Direction {
    /// The direction that a name such as `val_loss` implies, if any.
    fn of_name(name: &str) -> Option<Self> {
        let word = name.rsplit(['_', '-', '/', '.', ' ']).next()?.to_lowercase();
        let higher = HIGHER_IS_BETTER.contains(&word.as_str()).then_some(Self::Max);
        higher.or(LOWER_IS_BETTER.contains(&word.as_str()).then_some(Self::Min))
    }
}

/// A metric's name and direction. It is written as `auc`, or as `bleu:max` if the name does not imply the
/// direction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metric {
    /// The name under which evaluations report the metric.
    pub name: String,
    /// Which values are better.
    pub direction: Direction,
}

impl Metric {
    /// The metric with a name whose direction is known, such as [`AUC`].
    ///
    /// # Panics
    /// If the name does not imply a direction.
    pub fn standard(name: &str) -> Self {
        Self { name: name.to_owned(), direction: Direction::of_name(name).expect("the name is standard") }
    }

    /// The value of this metric in an evaluation, unless it is missing or NaN.
    pub fn value_in(&self, metrics: &Metrics) -> Option<f64> {
        let standard = match self.name.as_str() {
            ACCURACY => metrics.accuracy,
            LOSS | LOG_LOSS => metrics.loss,
            _ => None,
        };
        metrics.metrics.get(&self.name).copied().or(standard).filter(|value| !value.is_nan())
    }

    /// Converts a value so that higher is better.
    pub fn oriented(&self, value: f64) -> f64 {
        match self.direction {
            Direction::Max => value,
            Direction::Min => -value,
        }
    }

    /// Whether a value is at least as good as the target.
    pub fn reaches(&self, value: f64, target: f64) -> bool {
        self.oriented(value) >= self.oriented(target)
    }

    /// Whether `first` has a better value than `second`, or the same value and a lower loss.
    pub fn prefers(&self, first: &Metrics, second: &Metrics) -> bool {
        let rank = |metrics: &Metrics| {
            (self.value_in(metrics).map(|value| self.oriented(value)), metrics.loss.map(|loss| -loss))
        };
        rank(first) > rank(second)
    }
}

impl Default for Metric {
    fn default() -> Self {
        Self::standard(ACCURACY)
    }
}

impl FromStr for Metric {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, direction) = match text.rsplit_once(':') {
            Some((name, "max")) => (name, Some(Direction::Max)),
            Some((name, "min")) => (name, Some(Direction::Min)),
            _ => (text, Direction::of_name(text)),
        };
        if name.is_empty() || name.contains(char::is_control) {
            return Err("a metric needs a printable name, such as auc".into());
        }
        let unknown = || {
            format!(
                "use accuracy, logloss, auc or rmse; for a script's own metric, write {name}:max if higher is \
                 better, and {name}:min if not"
            )
        };
        Ok(Self { name: name.to_owned(), direction: direction.ok_or_else(unknown)? })
    }
}

impl fmt::Display for Metric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.direction {
            implied if Direction::of_name(&self.name) == Some(implied) => f.write_str(&self.name),
            Direction::Max => write!(f, "{}:max", self.name),
            Direction::Min => write!(f, "{}:min", self.name),
        }
    }
}

written_as_text!(Metric);

/// The area under the ROC curve of scores and whether each is of a positive example. Ties count half.
/// Returns `None` if a score is NaN, or only one class occurs.
pub fn auc(mut scores: Vec<(f32, bool)>) -> Option<f64> {
    if scores.iter().any(|(score, _)| score.is_nan()) {
        return None;
    }
    scores.sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
    let (mut negatives, mut ordered_pairs) = (0.0, 0.0);
    for tied in scores.chunk_by(|a, b| a.0 == b.0) {
        let tied_positives = tied.iter().filter(|(_, is_positive)| *is_positive).count() as f64;
        let tied_negatives = tied.len() as f64 - tied_positives;
        ordered_pairs += tied_positives * (negatives + tied_negatives / 2.0);
        negatives += tied_negatives;
    }
    let pairs = negatives * (scores.len() as f64 - negatives);
    (pairs > 0.0).then(|| ordered_pairs / pairs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Rng, RngPurpose};

    #[test]
    fn auc_is_the_fraction_of_correctly_ordered_pairs() {
        let mut rng = Rng::new(0, RngPurpose::Partition);
        for len in 0..40 {
            let scores = Vec::from_iter((0..len).map(|_| (rng.below(6) as f32, rng.below(3) == 0)));
            let of_class = |class| scores.iter().filter(move |score| score.1 == class).map(|score| score.0);
            let credit = |p: f32, n: f32| (f64::from(p > n) + f64::from(p >= n)) / 2.0;
            let pairs =
                Vec::from_iter(of_class(true).flat_map(|p| of_class(false).map(move |n| credit(p, n))));
            let expected = (!pairs.is_empty()).then(|| pairs.iter().sum::<f64>() / pairs.len() as f64);
            assert_eq!(auc(scores), expected);
        }
    }

    #[test]
    fn a_direction_is_implied_or_required() {
        use Direction::{Max, Min};
        for (text, direction) in [("auc", Max), ("val_loss", Min), ("bleu:max", Max), ("loss:max", Max)] {
            let metric: Metric = text.parse().unwrap();
            assert_eq!((metric.direction, metric.to_string().as_str()), (direction, text));
        }
        assert!("bleu".parse::<Metric>().unwrap_err().contains("bleu:max"));
    }
}
