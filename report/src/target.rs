//! Chooses a target from the results, so that a comparison without one still has an answer.

use std::cmp::Reverse;

use windlass_common::metric::Metric;

use crate::data::{Comparison, ModeResult, Outcome, RunResult};
use crate::ranking::metric_margin;
use crate::statistics::find_crossing;

/// In a sweep, a target that a run reaches within this fraction of its examples says little about that run.
const EARLY_FRACTION: f64 = 0.05;

impl Comparison {
    /// Sets the target just short of the best value that all converging runs have reached, unless there is nothing to
    /// compare. The poorest rows may miss it, if more of the others get a meaningful time in return.
    pub fn choose_target(&mut self) {
        let metric = &self.metric;
        let is_valid = |run: &&RunResult| run.outcome == Outcome::Completed && !run.learned_nothing;
        let mut runs = self.modes.iter().flat_map(|mode| &mode.runs).filter(is_valid);
        let any_improves = runs.any(|run| improves(run, metric));
        let worst = |mode: &ModeResult| {
            let converging =
                mode.runs.iter().filter(is_valid).filter(|run| !any_improves || improves(run, metric));
            converging.map(|run| metric.oriented(run.best(metric))).fold(f64::NAN, f64::min)
        };
        let mut levels = Vec::from_iter(self.modes.iter().map(worst).filter(|level| level.is_finite()));
        levels.sort_by(f64::total_cmp);
        levels.truncate(levels.len().div_ceil(2));
        // On a plateau, chance decides when a run has its very best evaluation.
        let targets = levels
            .into_iter()
            .map(|level| metric.oriented(rounded_down(level - metric_margin(metric, level))));
        let target = targets.min_by_key(|&target| Reverse(self.rows_with_meaningful_time(target)));
        let Some(target) = target.filter(|_| self.modes.len() > 1) else { return };
        for run in self.modes.iter_mut().flat_map(|mode| &mut mode.runs) {
            let crossing = find_crossing(&run.curve, metric, target);
            run.target_is_upper_bound = crossing.as_ref().is_some_and(|crossing| crossing.is_upper_bound);
            run.at_target = crossing.map(|crossing| crossing.cost);
        }
        (self.target, self.target_is_default) = (Some(target), true);
    }

    fn rows_with_meaningful_time(&self, target: f64) -> usize {
        let early_fraction = if self.sweep.is_some() { EARLY_FRACTION } else { 0.0 };
        let is_meaningful = |run: &RunResult| {
            let early = run.curve.last().map_or(0.0, |end| early_fraction * end.gradient_evaluations as f64);
            let crossing = find_crossing(&run.curve, &self.metric, target);
            crossing.is_some_and(|it| !it.is_upper_bound && it.cost.gradient_evaluations > early)
        };
        // A sweep may list the same runs of the single worker at every value.
        let rows = self.modes.iter().filter(|mode| !mode.is_baseline || self.sweep.is_none());
        rows.filter(|mode| mode.runs.iter().all(is_meaningful)).count()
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
        assert_eq!((comparison.target, reached), (Some(0.9073), vec![true, false, true]));
        assert_eq!([0.0, 1.0, 0.99999, -2.00001].map(rounded_down), [0.0, 1.0, 0.9999, -2.001]);
    }

    #[test]
    fn one_poor_row_does_not_turn_the_other_times_into_bounds() {
        let mut comparison = Comparison { target: None, ..sample::comparison(3, 1) };
        comparison.modes[2].runs[0].curve.iter_mut().for_each(|it| it.accuracy = it.accuracy.min(0.3));
        comparison.choose_target();
        let is_exact =
            |mode: &ModeResult| mode.runs[0].at_target.is_some() && !mode.runs[0].target_is_upper_bound;
        assert_eq!(Vec::from_iter(comparison.modes.iter().map(is_exact)), [true, true, false]);
    }

    #[test]
    fn one_poor_row_does_not_lower_the_target_of_a_sweep() {
        for (most, is_reached) in [(0.3, false), (0.95, true)] {
            let mut comparison = Comparison { target: None, ..sample::sweep(&[2, 4, 8], 1) };
            comparison.modes[4].runs[0].curve.iter_mut().for_each(|it| it.accuracy = it.accuracy.min(most));
            comparison.choose_target();
            let runs = Vec::from_iter(comparison.modes.iter().map(|mode| &mode.runs[0]));
            assert_eq!(
                runs.iter().filter(|run| run.at_target.is_some()).count(),
                5 + usize::from(is_reached)
            );
            assert!(runs.iter().all(|run| !run.target_is_upper_bound));
        }
    }
}
