//! Chooses a target from the results, so that a comparison without one still has an answer.

use windlass_common::metric::Metric;

use crate::data::{Comparison, Outcome, RunResult};
use crate::ranking::metric_margin;
use crate::statistics::find_crossing;

impl Comparison {
    /// Sets the target to the best value that all converging runs have reached, unless there is nothing to compare.
    pub fn choose_target(&mut self) {
        let metric = &self.metric;
        let runs = self.modes.iter().flat_map(|mode| &mode.runs);
        let runs =
            Vec::from_iter(runs.filter(|run| run.outcome == Outcome::Completed && !run.learned_nothing));
        let any_improves = runs.iter().any(|run| improves(run, metric));
        let converging = runs.iter().filter(|run| !any_improves || improves(run, metric));
        let worst = converging.map(|run| metric.oriented(run.best(metric))).fold(f64::NAN, f64::min);
        if !worst.is_finite() || self.modes.len() < 2 {
            return;
        }
        let target = metric.oriented(rounded_down(worst));
        for run in self.modes.iter_mut().flat_map(|mode| &mut mode.runs) {
            let crossing = find_crossing(&run.curve, metric, target);
            run.target_is_upper_bound = crossing.as_ref().is_some_and(|crossing| crossing.is_upper_bound);
            run.at_target = crossing.map(|crossing| crossing.cost);
        }
        (self.target, self.target_is_default) = (Some(target), true);
    }
}

/// Many scripts do not evaluate their initial model, so only this shows that a run is stuck.
fn improves(run: &RunResult, metric: &Metric) -> bool {
    let first = run.curve.iter().map(|point| point.value(metric)).find(|value| value.is_finite());
    first.is_some_and(|first| metric.oriented(run.best(metric) - first) > metric_margin(metric, first))
}

/// The largest number with four significant digits that is at most `value`.
fn rounded_down(value: f64) -> f64 {
    let rounded = |value: f64| format!("{value:.3e}").parse().unwrap_or(value);
    let unit = 10_f64.powf(value.abs().log10().floor() - 3.0);
    if rounded(value) <= value { rounded(value) } else { rounded(rounded(value) - unit) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    #[test]
    fn every_converging_run_reaches_the_default_target_and_a_stuck_one_does_not_lower_it() {
        let mut comparison = Comparison { target: None, ..sample::comparison(3, 1) };
        for (row, most) in [(0, 0.91239), (1, 0.01)] {
            comparison.modes[row].runs[0].curve.iter_mut().for_each(|it| it.accuracy = it.accuracy.min(most));
        }
        comparison.choose_target();
        let reached = Vec::from_iter(comparison.modes.iter().map(|mode| mode.runs[0].at_target.is_some()));
        assert_eq!((comparison.target, reached), (Some(0.9123), vec![true, false, true]));
        assert_eq!([0.0, 1.0, 0.99999, -2.00001].map(rounded_down), [0.0, 1.0, 0.9999, -2.001]);
    }
}
