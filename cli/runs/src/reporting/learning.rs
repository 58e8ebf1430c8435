//! Decides whether a run has learned anything.

use windlass_common::metric::{ACCURACY, AUC, LOG_LOSS, LOSS, Metric, RMSE};
use windlass_common::records::Metrics;

/// A model has learned nothing if it removes at most this fraction of the errors, or of the loss, that it began with.
const LEARNED_MIN: f64 = 0.02;
/// The AUC of a random ranking.
const RANDOM_AUC: f64 = 0.5;

/// Whether the `last` model is known to be no better than the `initial` one, or than a trivial one. `majority` is
/// the accuracy of always predicting the most common class.
pub(super) fn learned_nothing(
    metric: &Metric,
    initial: Option<&Metrics>,
    last: &Metrics,
    majority: Option<f64>,
) -> bool {
    let exceeds = |fraction: f64, trivial: f64| fraction - trivial > LEARNED_MIN * (1.0 - trivial);
    let ends = |metric: &Metric| metric.value_in(initial?).zip(metric.value_in(last));
    let has_lower_loss =
        ends(&Metric::standard(LOSS)).map(|(first, last)| first - last > LEARNED_MIN * first.abs());
    let auc = Metric::standard(AUC);
    // Random initial weights can rank well by chance, and then only the loss shows the progress.
    let has_improved =
        has_lower_loss == Some(true) || ends(&auc).is_none_or(|(first, last)| exceeds(last, first));
    let ranks_well = auc.value_in(last).map(|area| exceeds(area, RANDOM_AUC) && has_improved);
    let has_better_value = ends(metric).map(|(first, last)| !metric.reaches(first, last));
    let has_learned = match (metric.name.as_str(), last.accuracy) {
        (ACCURACY, Some(accuracy)) => {
            let trivial = initial.and_then(|initial| initial.accuracy).into_iter().chain(majority);
            trivial.reduce(f64::max).map(|trivial| exceeds(accuracy, trivial))
        }
        (ACCURACY | LOSS | LOG_LOSS | RMSE, _) => has_lower_loss.or(has_better_value),
        (AUC, _) => ranks_well,
        // The scale of a script's metric is unknown, so any improvement counts.
        _ => has_better_value,
    };
    has_learned == Some(false) && ranks_well != Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_that_predicts_the_majority_has_learned_if_it_has_come_to_rank_well() {
        let metrics = |(loss, auc)| Metrics {
            accuracy: Some(0.95),
            loss: Some(loss),
            metrics: [(AUC.to_owned(), auc)].into(),
        };
        for (initial, last, expected) in [
            ((0.2, 0.5), (0.2, 0.8), false),
            ((0.7, 0.8), (0.2, 0.8), false),
            ((0.7, 0.8), (0.7, 0.8), true),
            ((0.7, 0.3), (0.2, 0.5), true),
        ] {
            for metric in [ACCURACY, AUC].map(Metric::standard) {
                let found = learned_nothing(&metric, Some(&metrics(initial)), &metrics(last), Some(0.95));
                assert_eq!(found, expected, "{metric}: from {initial:?} to {last:?}");
            }
        }
    }
}
