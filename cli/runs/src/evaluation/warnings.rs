//! Words the warnings about a run's evaluations.

use std::collections::BTreeSet;

use windlass_common::metric::{ACCURACY, LOSS, Metric};
use windlass_common::records::Metrics;
use windlass_process::remark_once;
use windlass_report::format::{join_list, percent, rating};
use windlass_worker::data::Dataset;

use crate::evaluation::family::Labels;

/// A warning if a model predicts the most common class for every example. `labels` and `predictions` count the
/// evaluated examples by class. A class without a name in `classes` is shown by its number.
pub fn majority_warning(classes: &[String], labels: &[u64], predictions: &[u64]) -> Option<String> {
    let total: u64 = labels.iter().sum();
    let class = predictions.iter().position(|&count| count == total)?;
    let most = labels.iter().copied().max().filter(|&most| most == labels[class] && most < total)?;
    let name = classes.get(class).map_or_else(|| class.to_string(), |name| format!("{name:?}"));
    let hint = match labels.len() {
        2 => {
            "with a rare class, the model may still rank well, which its AUC shows; apply your own threshold to \
              its probabilities"
        }
        _ => "train for longer, or try another `--lr`",
    };
    Some(format!(
        "the model always predicts the majority class {name}, so its accuracy of {} is only that class's \
         frequency [no-learning]\nhint: {hint}",
        percent(most as f64 / total as f64)
    ))
}

/// The accuracy of always predicting the most common class, given the number of examples in each.
pub fn majority_fraction(counts: &[u64]) -> f64 {
    counts.iter().copied().max().unwrap_or(0) as f64 / counts.iter().sum::<u64>() as f64
}

/// A warning if a model with this loss and accuracy is no better than one that ignores its inputs. A classifier that is
/// merely overconfident gets none.
pub fn constant_warning(labels: &Labels, loss: f64, accuracy: Option<f64>, lr_flag: &str) -> Option<String> {
    let comparison = match labels {
        Labels::Numbers { squared_error } if loss < *squared_error || *squared_error == 0.0 => return None,
        Labels::Numbers { squared_error } => format!(
            "its RMSE is {}, and always predicting the mean gives {}",
            rating(loss.sqrt()),
            rating(squared_error.sqrt())
        ),
        Labels::Classes(counts) => {
            let (total, majority) = (counts.iter().sum::<u64>() as f64, majority_fraction(counts));
            let fractions = counts.iter().filter(|&&count| count > 0).map(|&count| count as f64 / total);
            let entropy: f64 = fractions.map(|fraction| -fraction * fraction.ln()).sum();
            let luck = 2.0 * (majority * (1.0 - majority) / total).sqrt();
            if loss < entropy || accuracy? > majority + luck || majority == 1.0 {
                return None;
            }
            format!(
                "its loss is {loss:.4} and its accuracy {}, and the frequencies of the classes give {entropy:.4} and {}",
                percent(accuracy?),
                percent(majority)
            )
        }
    };
    Some(format!(
        "the model is no better than a constant: {comparison} [no-learning]\n\
         hint: try another `{lr_flag}` or `--epochs`, and check that the columns can predict the label"
    ))
}

/// Describes the problem, if none of these evaluations has a value for the metric.
pub fn unreported_metric<'a>(
    metric: &Metric,
    evaluations: impl Iterator<Item = &'a Metrics>,
) -> Option<String> {
    let mut names = BTreeSet::new();
    for metrics in evaluations {
        if metric.value_in(metrics).is_some() {
            return None;
        }
        names.extend(metrics.accuracy.map(|_| ACCURACY).into_iter().chain(metrics.loss.map(|_| LOSS)));
        names.extend(
            metrics
                .metrics
                .keys()
                .map(|name| name.trim_start_matches("trainer/"))
                .filter(|name| *name != metric.name),
        );
    }
    let others = if names.is_empty() {
        String::new()
    } else {
        format!(", only {}", join_list(&Vec::from_iter(names)))
    };
    Some(format!("no evaluation reported `{}`{others}", metric.name))
}

/// Prints the warnings from loading these datasets.
pub fn warn_about<'a>(datasets: impl IntoIterator<Item = &'a Dataset>) {
    for warning in datasets.into_iter().flat_map(Dataset::warnings) {
        remark_once(&format!("warning: {warning}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_constant_prediction_of_the_majority_is_warned_about() {
        let warning = |labels: [u64; 2], predictions: [u64; 2]| majority_warning(&[], &labels, &predictions);
        assert!(warning([5, 95], [0, 100]).unwrap().contains("class 1, so its accuracy of 95.00%"));
        for (labels, predictions) in
            [([5, 95], [1, 99]), ([5, 95], [100, 0]), ([0, 9], [0, 9]), ([0, 0], [0, 0])]
        {
            assert_eq!(warning(labels, predictions), None);
        }
    }
}
