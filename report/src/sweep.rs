//! Groups the results of `windlass compare --vary` by the varied setting and by mode, and computes how throughput scales with workers.

use crate::data::{Comparison, ModeResult, Sweep};
use crate::series::Series;
use crate::statistics::Mean;

/// One mode over all values of a sweep.
#[derive(Debug)]
pub(crate) struct SweepLine<'a> {
    pub(crate) name: String,
    /// The mode's first row, which decides its color and marker.
    pub(crate) first_row: &'a Series<'a>,
    /// The row at each value of the sweep.
    pub(crate) rows: Vec<Option<&'a Series<'a>>>,
    /// The single worker, if it has a throughput.
    alone: Option<&'a Series<'a>>,
}

/// How much faster a row is than one worker, or without that row, than the same mode with the fewest workers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Scaling {
    /// The ratio of the throughputs.
    pub(crate) speedup: f64,
    /// The speedup divided by the ratio of the worker counts.
    pub(crate) efficiency: f64,
}

impl Sweep {
    pub(crate) fn varies_workers(&self) -> bool {
        self.flag == "workers"
    }
}

/// Splits a comparison into one comparison per sweep value. Without a sweep, returns the whole comparison as
/// the only part.
pub(crate) fn split_by_sweep_value(comparison: &Comparison) -> Vec<(Option<&str>, Comparison)> {
    let Some(sweep) = &comparison.sweep else { return vec![(None, comparison.clone())] };
    let empty = Comparison { sweep: None, modes: Vec::new(), ..comparison.clone() };
    let part = |value: &str| {
        let modes = comparison.modes.iter().filter(|mode| mode.sweep_value.as_deref() == Some(value));
        let modes: Vec<ModeResult> = modes.cloned().collect();
        Comparison { modes, ..empty.clone() }
    };
    sweep.values.iter().map(|value| (Some(value.as_str()), part(value))).collect()
}

/// The groups of rows that compete, each with its sweep value. The number of workers is a choice, so in a sweep over
/// workers, all rows compete.
pub(crate) fn contests<'a, 'b>(
    comparison: &'b Comparison,
    all: &'a [Series<'a>],
) -> Vec<(Option<&'b str>, Vec<&'a Series<'a>>)> {
    let Some(sweep) = comparison.sweep.as_ref().filter(|sweep| !sweep.varies_workers()) else {
        return vec![(None, all.iter().collect())];
    };
    let rows =
        |value: &String| all.iter().filter(|row| row.mode.sweep_value.as_ref() == Some(value)).collect();
    sweep.values.iter().map(|value| (Some(value.as_str()), rows(value))).collect()
}

/// One line per mode. If a mode has several rows at one value, each starts its own line.
pub(crate) fn sweep_lines<'a>(sweep: &Sweep, all: &'a [Series<'a>]) -> Vec<SweepLine<'a>> {
    let mut lines: Vec<SweepLine> = Vec::new();
    let alone = all.iter().find(|row| row.mode.is_baseline && throughput(row).is_some());
    for row in all {
        let is_own = |value: &String| Some(value) == row.mode.sweep_value.as_ref();
        let Some(value_index) = sweep.values.iter().position(is_own) else { continue };
        let has_free_slot =
            |line: &SweepLine| line.first_row.name == row.name && line.rows[value_index].is_none();
        let index = lines.iter().position(has_free_slot).unwrap_or_else(|| {
            let is_duplicate = lines.iter().any(|line| line.first_row.name == row.name);
            let name = if is_duplicate {
                format!("{} (lr {})", row.name, row.learning_rate_label())
            } else {
                row.name.clone()
            };
            lines.push(SweepLine { name, first_row: row, rows: vec![None; sweep.values.len()], alone });
            lines.len() - 1
        });
        lines[index].rows[value_index] = Some(row);
    }
    lines
}

/// The rows of a sweep by mode, each with its scaling if the sweep varies the workers.
pub(crate) fn scaled_rows<'a>(sweep: &Sweep, all: &'a [Series]) -> Vec<(&'a Series<'a>, Option<Scaling>)> {
    let lines = sweep_lines(sweep, all);
    let rows = lines.iter().flat_map(|line| line.rows.iter().flatten().map(move |&row| (row, line)));
    rows.map(|(row, line)| (row, line.scaling(row).filter(|_| sweep.varies_workers()))).collect()
}

/// The mean throughput of a row's completed runs, in examples per second.
pub(crate) fn throughput(row: &Series) -> Option<Mean> {
    row.mean_over_completed(|run| run.examples_per_s)
}

impl<'a> SweepLine<'a> {
    /// The rows that have a throughput.
    pub(crate) fn rows_with_throughput(&self) -> impl Iterator<Item = &'a Series<'a>> {
        self.rows.iter().flatten().copied().filter(|row| throughput(row).is_some())
    }

    /// The row that the others are compared with.
    pub(crate) fn baseline_row(&self) -> Option<&'a Series<'a>> {
        self.alone.or_else(|| self.rows_with_throughput().min_by_key(|row| row.mode.workers))
    }

    pub(crate) fn scaling(&self, row: &Series) -> Option<Scaling> {
        let base = self.baseline_row()?;
        let speedup = throughput(row)?.value / throughput(base)?.value;
        Some(Scaling { speedup, efficiency: speedup * base.mode.workers as f64 / row.mode.workers as f64 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::Outcome;
    use crate::sample;
    use crate::series::series;

    #[test]
    fn scaling_is_relative_to_one_worker_or_else_to_the_fewest_that_completed() {
        let mut comparison = sample::sweep(&[8, 1, 2], 1);
        for (row, examples_per_s) in [(0, 450.0), (2, 100.0), (4, 150.0)] {
            comparison.modes[row].runs[0].examples_per_s = examples_per_s;
        }
        let at_eight = |comparison: &Comparison| {
            let all = series(comparison);
            sweep_lines(comparison.sweep.as_ref().unwrap(), &all)[0].scaling(&all[0]).unwrap()
        };
        assert_eq!(at_eight(&comparison), Scaling { speedup: 4.5, efficiency: 0.5625 });
        comparison.modes[2].runs[0].outcome = Outcome::TimedOut { after_s: 1 };
        assert_eq!(at_eight(&comparison), Scaling { speedup: 3.0, efficiency: 0.75 });
        (comparison.modes[3].is_baseline, comparison.modes[3].runs[0].examples_per_s) = (true, 90.0);
        assert_eq!(at_eight(&comparison), Scaling { speedup: 5.0, efficiency: 0.625 });
    }
}
