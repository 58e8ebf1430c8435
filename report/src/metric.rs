//! Names and formats the metric that ranks models.

use windlass_common::metric::{ACCURACY, AUC, LOG_LOSS, LOSS, Metric, RMSE};

use crate::format::{Unit, compact_percent, format_value};

/// The name of a metric in a sentence, such as `accuracy` or `AUC`.
pub fn metric_label(metric: &Metric) -> &str {
    match metric.name.as_str() {
        AUC => "AUC",
        RMSE => "RMSE",
        LOG_LOSS => "log loss",
        name => name,
    }
}

/// A measured value, such as `97.70%` or `0.7781`. NaN is shown as a dash.
pub fn format_metric(metric: &Metric, value: f64) -> String {
    format_value(unit_of(metric), value)
}

/// A measured value that needs no heading, such as `97.70%` or `AUC 0.7781`.
pub fn describe_metric(metric: &Metric, value: f64) -> String {
    match metric.name.as_str() {
        ACCURACY => format_metric(metric, value),
        _ => format!("{} {}", metric_label(metric), format_metric(metric, value)),
    }
}

/// Whether evaluations have a field for this metric, as opposed to listing it by name.
pub fn is_accuracy_or_loss(metric: &Metric) -> bool {
    [ACCURACY, LOSS, LOG_LOSS].contains(&metric.name.as_str())
}

/// A target, such as `97%` or `AUC 0.75`.
pub(crate) fn describe_target(metric: &Metric, target: f64) -> String {
    match metric.name.as_str() {
        ACCURACY => compact_percent(target),
        _ => format!("{} {target}", metric_label(metric)),
    }
}

/// A target on the examples of `set`, such as `97% test accuracy` or `a test AUC of 0.75`.
pub(crate) fn describe_goal(metric: &Metric, target: f64, set: &str) -> String {
    match metric.name.as_str() {
        ACCURACY => format!("{} {set} accuracy", compact_percent(target)),
        _ => format!("a {set} {} of {target}", metric_label(metric)),
    }
}

pub(crate) fn unit_of(metric: &Metric) -> Unit {
    match metric.name.as_str() {
        ACCURACY => Unit::Fraction,
        LOSS => Unit::Loss,
        _ => Unit::Metric,
    }
}

/// Converts a value to the unit of a chart's axis, which is percent for accuracy.
pub(crate) fn plotted(metric: &Metric, value: f64) -> f64 {
    if metric.name == ACCURACY { value * 100.0 } else { value }
}

/// The highest possible [`plotted`] value, if there is one.
pub(crate) fn plotted_max(metric: &Metric) -> Option<f64> {
    [ACCURACY, AUC].contains(&metric.name.as_str()).then(|| plotted(metric, 1.0))
}

/// The name of an axis with [`plotted`] values on the examples of `set`.
pub(crate) fn axis_name(metric: &Metric, set: &str) -> String {
    format!("{set} {}{}", metric_label(metric), if metric.name == ACCURACY { " (%)" } else { "" })
}
