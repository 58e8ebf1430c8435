//! Computes statistics over the runs with different seeds.
//!
//! A `Mean` always carries its number of runs, and has a 95% Student's t confidence interval if there are at
//! least two. `find_crossing` locates the `TargetCrossing` at which a learning curve reaches a target,
//! following McMahan et al. (2017).

use windlass_common::metric::{ACCURACY, LOG_LOSS, LOSS, Metric};

use crate::data::{Cost, LearningCurvePoint};

/// Two-sided 95 % quantiles of Student's t distribution for 1 to 30 degrees of freedom.
const T_QUANTILES_95: [f64; 30] = [
    12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201, 2.179, 2.160, 2.145, 2.131,
    2.120, 2.110, 2.101, 2.093, 2.086, 2.080, 2.074, 2.069, 2.064, 2.060, 2.056, 2.052, 2.048, 2.045, 2.042,
];

/// A mean over runs, with its confidence interval and sample size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Mean {
    /// The mean.
    pub(crate) value: f64,
    /// The half-width of the 95% confidence interval, or `None` for a single run.
    pub(crate) half_width: Option<f64>,
    /// The number of runs in the mean.
    pub(crate) runs: usize,
}

impl Mean {
    /// The confidence interval of a cost. It is that of the mean's logarithm (the delta method), so it stays above zero.
    pub(crate) fn positive_bounds(self) -> Option<(f64, f64)> {
        let factor = if self.value > 0.0 { (self.half_width? / self.value).exp() } else { 1.0 };
        self.half_width.map(|_| (self.value / factor, self.value * factor))
    }
}

/// Returns the mean of the finite values with its confidence interval, or `None` if there are no finite
/// values.
pub(crate) fn mean(values: impl IntoIterator<Item = f64>) -> Option<Mean> {
    let finite: Vec<f64> = values.into_iter().filter(|value| value.is_finite()).collect();
    let (runs, count) = (finite.len(), finite.len() as f64);
    let value = finite.iter().sum::<f64>() / count;
    let half_width = (runs > 1).then(|| {
        let variance = finite.iter().map(|each| (each - value).powi(2)).sum::<f64>() / (count - 1.0);
        t_quantile(runs - 1) * (variance / count).sqrt()
    });
    (runs > 0).then_some(Mean { value, half_width, runs })
}

/// Returns the mean and the half-width of its 95% Student's t interval. Returns `None` for fewer than two
/// finite values, whose variance cannot be estimated.
pub fn confidence_interval(values: &[f64]) -> Option<(f64, f64)> {
    let mean = mean(values.iter().copied())?;
    Some((mean.value, mean.half_width?))
}

/// Returns the two-sided 95% quantile of Student's t distribution, for at least one degree of freedom.
fn t_quantile(degrees_of_freedom: usize) -> f64 {
    match degrees_of_freedom {
        1..=30 => T_QUANTILES_95[degrees_of_freedom - 1],
        // This is the Cornish-Fisher expansion around the normal quantile. Its error is below 0.0001 for 31
        // or more degrees of freedom.
        _ => {
            let (z, v) = (1.959_964_f64, degrees_of_freedom as f64);
            z + (z.powi(3) + z) / (4.0 * v)
                + (5.0 * z.powi(5) + 16.0 * z.powi(3) + 3.0 * z) / (96.0 * v.powi(2))
        }
    }
}

/// The point at which a learning curve reaches the target.
#[derive(Clone, Debug, PartialEq)]
pub struct TargetCrossing {
    /// The cost of training up to the crossing.
    pub cost: Cost,
    /// Whether `cost` is only an upper bound, because the target may have been reached much earlier.
    pub is_upper_bound: bool,
}

/// Returns the cost to reach the target, or `None` if the curve never reaches it.
///
/// Following McMahan et al. (2017), the curve is made monotone by taking the best value so far, and the
/// crossing is interpolated between the two evaluations around it.
///
/// A metric improves too steeply at first to interpolate from the untrained model. If the first evaluation of a
/// trained model is past the target, its cost is returned as an upper bound, unless it is of the first step or
/// round. Evaluations without a finite value are skipped.
pub fn find_crossing(curve: &[LearningCurvePoint], metric: &Metric, target: f64) -> Option<TargetCrossing> {
    let goal = metric.oriented(target);
    let values = curve.iter().map(|point| (point, metric.oriented(point.value(metric))));
    let mut before: Option<(&LearningCurvePoint, f64)> = None;
    for (point, value) in values.filter(|(_, value)| value.is_finite()) {
        if value < goal {
            before = Some((point, before.map_or(value, |(_, best)| best.max(value))));
            continue;
        }
        return Some(match before.filter(|(previous, _)| previous.steps > 0) {
            None => TargetCrossing { cost: Cost::from(point), is_upper_bound: point.steps > 1 },
            Some((previous, best)) => {
                // `best` is below the target and this point is not, so the divisor is positive.
                let fraction = (goal - best) / (value - best);
                let mut cost = interpolate_cost(&Cost::from(previous), &Cost::from(point), fraction);
                match metric.name.as_str() {
                    ACCURACY => cost.accuracy = target,
                    LOSS | LOG_LOSS if !cost.metrics.contains_key(&metric.name) => cost.loss = target,
                    name => _ = cost.metrics.insert(name.to_owned(), target),
                }
                TargetCrossing { cost, is_upper_bound: false }
            }
        });
    }
    None
}

fn interpolate_cost(from: &Cost, to: &Cost, fraction: f64) -> Cost {
    let mix_named = |(name, value): (&String, &f64)| {
        Some((name.clone(), value + fraction * (to.metrics.get(name)? - value)))
    };
    let mix = |field: fn(&Cost) -> f64| field(from) + fraction * (field(to) - field(from));
    Cost {
        seconds: mix(|cost| cost.seconds),
        steps: mix(|cost| cost.steps),
        pushes: mix(|cost| cost.pushes),
        gradient_evaluations: mix(|cost| cost.gradient_evaluations),
        payload_bytes_up: mix(|cost| cost.payload_bytes_up),
        payload_bytes_down: mix(|cost| cost.payload_bytes_down),
        wire_bytes_up: mix(|cost| cost.wire_bytes_up),
        wire_bytes_down: mix(|cost| cost.wire_bytes_down),
        separate_client_bytes: mix(|cost| cost.separate_client_bytes),
        accuracy: mix(|cost| cost.accuracy),
        loss: mix(|cost| cost.loss),
        metrics: from.metrics.iter().filter_map(mix_named).collect(),
    }
}

/// Averages curves of `(x, y)` points sorted by x, starting at the first x by which all have begun. A curve
/// that has ended keeps its last value, so the last point is the mean of the final results.
pub(crate) fn mean_curve(curves: &[Vec<(f64, f64)>]) -> Vec<(f64, f64)> {
    let begin = curves.iter().map(|curve| curve.first().map_or(f64::INFINITY, |at| at.0));
    let begin = begin.fold(f64::NEG_INFINITY, f64::max);
    let mut x_values: Vec<f64> = curves.iter().flatten().map(|at| at.0).collect();
    x_values.retain(|&x| x >= begin);
    x_values.sort_by(f64::total_cmp);
    x_values.dedup();
    let count = curves.len() as f64;
    x_values
        .iter()
        .map(|x| (*x, curves.iter().map(|curve| value_at(curve, *x)).sum::<f64>() / count))
        .collect()
}

/// Linearly interpolates a nonempty curve at `x`.
fn value_at(curve: &[(f64, f64)], x: f64) -> f64 {
    let next = curve.partition_point(|at| at.0 < x).min(curve.len() - 1);
    let (to, from) = (curve[next], curve[next.saturating_sub(1)]);
    if to.0 <= from.0 {
        return to.1;
    }
    from.1 + (to.1 - from.1) * ((x - from.0) / (to.0 - from.0)).clamp(0.0, 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn t_quantiles_match_published_tables() {
        assert_eq!([1, 2, 4].map(t_quantile), [12.706, 4.303, 2.776]);
        for (degrees, quantile) in [(31, 2.0395), (40, 2.0211), (60, 2.0003), (120, 1.9799)] {
            assert!((t_quantile(degrees) - quantile).abs() < 2e-4, "{degrees}: {}", t_quantile(degrees));
        }
        assert!((t_quantile(1_000_000) - 1.96).abs() < 1e-4);
    }

    #[test]
    fn an_interval_needs_two_values() {
        assert_eq!(
            (confidence_interval(&[]), confidence_interval(&[1.0]), confidence_interval(&[1.0, f64::NAN])),
            (None, None, None)
        );
        let (center, half_width) = confidence_interval(&[1.0, 2.0, 3.0]).unwrap();
        assert!((center - 2.0).abs() < 1e-12 && (half_width - 4.303 / 3.0_f64.sqrt()).abs() < 1e-12);
        assert_eq!(mean([5.0]), Some(Mean { value: 5.0, half_width: None, runs: 1 }));
        assert_eq!(mean([5.0, f64::INFINITY]).unwrap().runs, 1);
        assert_eq!(mean([f64::NAN]), None);
    }

    fn curve(accuracies: &[f64]) -> Vec<LearningCurvePoint> {
        let point = |i: usize| i as u64;
        let with = |(i, accuracy): (usize, &f64)| LearningCurvePoint {
            seconds: i as f64 * 10.0,
            steps: point(i),
            wire_bytes_up: Some(point(i) * 1000),
            accuracy: *accuracy,
            ..LearningCurvePoint::default()
        };
        accuracies.iter().enumerate().map(with).collect()
    }

    #[test]
    fn a_crossing_lies_between_evaluations() {
        let cost = find_crossing(&curve(&[0.90, 0.96, 0.98]), &Metric::default(), 0.97).unwrap().cost;
        for (found, expected) in [(cost.steps, 1.5), (cost.seconds, 15.0), (cost.wire_bytes_up, 1500.0)] {
            assert!((found - expected).abs() < 1e-9, "{found} is not {expected}");
        }
        assert_eq!((cost.pushes, cost.accuracy), (0.0, 0.97));
    }

    #[test]
    fn crossing_interpolates_from_best_accuracy_so_far() {
        // The dip to 0.5 counts as 0.96, the best so far, so the crossing is halfway between steps 2 and 3.
        let cost = find_crossing(&curve(&[0.90, 0.96, 0.5, 0.98]), &Metric::default(), 0.97).unwrap().cost;
        assert!((cost.steps - 2.5).abs() < 1e-9);
    }

    #[test]
    fn a_falling_metric_crosses_from_above() {
        let (mut curve, metric) = (curve(&[0.0; 4]), Metric::standard("rmse"));
        for (point, value) in curve.iter_mut().zip([9.0, 5.0, 7.0, 1.0]) {
            point.metrics.insert(metric.name.clone(), value);
        }
        let cost = find_crossing(&curve, &metric, 4.0).unwrap().cost;
        assert_eq!((cost.steps, cost.value(&metric), cost.accuracy), (2.25, 4.0, 0.0));
        assert_eq!(find_crossing(&curve, &metric, 0.5), None);
    }

    #[test]
    fn crossing_edge_cases() {
        assert_eq!(find_crossing(&[], &Metric::default(), 0.5), None);
        assert_eq!(find_crossing(&curve(&[0.4]), &Metric::default(), 0.5), None);
        let found = |curve: &[LearningCurvePoint]| {
            find_crossing(curve, &Metric::default(), 0.5).map(|at| (at.cost.steps, at.is_upper_bound))
        };
        assert_eq!(found(&curve(&[0.5])), Some((0.0, false)), "the initial model costs nothing");
        assert_eq!(found(&curve(&[0.2, 0.9])), Some((1.0, false)), "no model precedes the first round");
        assert_eq!(
            found(&curve(&[0.2, f64::NAN, 0.9])),
            Some((2.0, true)),
            "must not interpolate from the untrained model"
        );
        assert_eq!(found(&curve(&[0.2, 0.3, 0.9])[2..]), Some((2.0, true)));
        // The crossing is halfway between steps 1 and 3.
        assert_eq!(found(&curve(&[0.1, 0.25, f64::NAN, 0.75])), Some((2.0, false)));
        assert_eq!(find_crossing(&curve(&[f64::NAN]), &Metric::default(), 0.4), None);
    }

    #[test]
    fn a_mean_curve_ends_with_the_mean_of_the_last_values() {
        let curves = [vec![(0.0, 0.0), (2.0, 2.0), (9.0, 9.0)], vec![(1.0, 3.0), (3.0, 5.0)]];
        assert_eq!(mean_curve(&curves), [(1.0, 2.0), (2.0, 3.0), (3.0, 4.0), (9.0, 7.0)]);
        assert_eq!(mean_curve(&curves[..1]), curves[0]);
        assert_eq!(mean_curve(&[]), []);
        assert_eq!(mean_curve(&[vec![], curves[0].clone()]), []);
    }
}
