//! Finds the best rows, and tells a difference from noise.

use windlass_common::metric::{ACCURACY, AUC, Metric};

use crate::data::Cost;
use crate::format::compact_percent;
use crate::metric::metric_label;
use crate::series::Series;
use crate::statistics::Mean;

/// Without confidence intervals, costs that differ by at most this fraction are a tie.
pub(crate) const COST_MARGIN: f64 = 0.1;

/// Without confidence intervals, the largest difference from this value of a metric that is a tie.
pub(crate) fn metric_margin(metric: &Metric, value: f64) -> f64 {
    if is_fraction(metric) { 0.005 } else { 0.01 * value.abs() }
}

/// The rule for ties, in words.
pub(crate) fn describe_ties(metric: &Metric, all: &[Series]) -> String {
    if all.iter().all(|row| row.runs().len() > 1 && !row.repeats_one_run()) {
        return "Results tie if their confidence intervals overlap.".to_owned();
    }
    let margin = if is_fraction(metric) { "half a point" } else { "1%" };
    format!(
        "With a single seed, costs tie within {}, and the {} within {margin}. Larger differences may also be due to \
         chance.",
        compact_percent(COST_MARGIN),
        metric_label(metric)
    )
}

fn is_fraction(metric: &Metric) -> bool {
    [ACCURACY, AUC].contains(&metric.name.as_str())
}

/// The rows that no other is known to beat, with the best mean first.
pub(crate) struct Leaders<'a> {
    pub(crate) rows: Vec<&'a Series<'a>>,
    /// Whether some of them lead only because their true result is unknown, so that they are not known to tie.
    pub(crate) is_undecided: bool,
}

impl<'a> Leaders<'a> {
    /// The leaders by time to the target, among the rows whose runs all reached it.
    pub(crate) fn by_time(rows: &[&'a Series<'a>]) -> Self {
        Self::by_cost(rows, |cost| cost.seconds, |row| row.runs().iter().any(|run| run.time_includes_loading))
    }

    /// The same for another cost.
    pub(crate) fn by_cost(
        rows: &[&'a Series<'a>],
        field: fn(&Cost) -> f64,
        is_overstated: impl Fn(&Series) -> bool,
    ) -> Self {
        let entry = |&row: &&'a Series<'a>| {
            let entry = row.mean_at_target(field).map_or(Entry::UNKNOWN, Entry::of_cost);
            let is_bound = entry.is_bound || row.has_upper_bound() || is_overstated(row);
            row.always_reached_target().then_some((row, Entry { is_bound, ..entry }))
        };
        Self::of(rows.iter().filter_map(entry).collect())
    }

    /// The leaders by the final value of a metric.
    pub(crate) fn by_result(rows: &[&'a Series<'a>], metric: &Metric) -> Self {
        let entry = |&row: &&'a Series<'a>| match row.mean_at_end(|cost| cost.value(metric)) {
            Some(mean) => Some((row, Entry::of_metric(metric, mean))),
            None => row.early_evaluation().map(|_| (row, Entry::UNKNOWN)),
        };
        Self::of(rows.iter().filter_map(entry).collect())
    }

    pub(crate) fn has(&self, row: &Series) -> bool {
        self.rows.iter().any(|leader| leader.index == row.index)
    }

    fn of(entries: Vec<(&'a Series<'a>, Entry)>) -> Self {
        let leaders = unbeaten(entries);
        let is_undecided = leaders.len() > 1 && leaders.iter().any(|(_, entry)| entry.is_bound);
        Self { rows: leaders.into_iter().map(|(row, _)| row).collect(), is_undecided }
    }
}

/// The indices of the costs that no other beats, in ascending order.
pub(crate) fn cheapest(costs: Vec<Mean>) -> Vec<usize> {
    let leaders = unbeaten(costs.into_iter().map(Entry::of_cost).enumerate().collect());
    let mut indices = Vec::from_iter(leaders.into_iter().map(|(index, _)| index));
    indices.sort_unstable();
    indices
}

/// A row's result. Lower is better.
#[derive(Clone, Copy)]
struct Entry {
    value: f64,
    /// The confidence interval.
    bounds: Option<(f64, f64)>,
    /// The largest difference that is a tie if there is no confidence interval.
    margin: f64,
    /// Whether the true result may be better.
    is_bound: bool,
}

impl Entry {
    const UNKNOWN: Self = Self { value: f64::INFINITY, bounds: None, margin: 0.0, is_bound: true };

    fn of_cost(mean: Mean) -> Self {
        Self {
            value: mean.value,
            bounds: mean.positive_bounds(),
            margin: COST_MARGIN * mean.value,
            is_bound: false,
        }
    }

    fn of_metric(metric: &Metric, mean: Mean) -> Self {
        let value = -metric.oriented(mean.value);
        let bounds = mean.half_width.map(|half| (value - half, value + half));
        Self { value, bounds, margin: metric_margin(metric, value), is_bound: false }
    }

    fn beats(&self, other: &Self) -> bool {
        let gap = other.bounds.map_or(other.value, |it| it.0) - self.bounds.map_or(self.value, |it| it.1);
        let has_intervals = self.bounds.is_some() && other.bounds.is_some();
        // The factor keeps rounding errors from deciding.
        let exceeds_margin = other.value - self.value > self.margin * (1.0 + 1e-9);
        !other.is_bound && gap > 0.0 && (has_intervals || exceeds_margin)
    }
}

fn unbeaten<T>(mut entries: Vec<(T, Entry)>) -> Vec<(T, Entry)> {
    let all = Vec::from_iter(entries.iter().map(|(_, entry)| *entry));
    entries.retain(|(_, entry)| !all.iter().any(|other| other.beats(entry)));
    entries.sort_by(|a, b| a.1.value.total_cmp(&b.1.value));
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaders(rows: &str) -> String {
        let entry = |row| {
            let mut numbers =
                str::trim_start_matches(row, '≤').split('±').map(|number| number.parse().unwrap());
            let mean = Mean { value: numbers.next().unwrap(), half_width: numbers.next(), runs: 1 };
            (row, Entry { is_bound: row.starts_with('≤'), ..Entry::of_cost(mean) })
        };
        Vec::from_iter(unbeaten(rows.split(' ').map(entry).collect()).into_iter().map(|(row, _)| row))
            .join(" ")
    }

    #[test]
    fn a_row_leads_unless_another_interval_lies_below_its_own() {
        assert_eq!(leaders("20±1 10±1 40±8"), "10±1");
        assert_eq!(leaders("10±1 20±1 40±80"), "10±1 40±80");
        assert_eq!(leaders("10±0.1 10.5±0.1"), "10±0.1");
        assert_eq!(leaders("9±20 10±1 20±1"), "9±20 10±1");
    }

    #[test]
    fn without_intervals_the_margin_decides() {
        assert_eq!(leaders("11.5 11 10"), "10 11");
        assert_eq!(leaders("10±0.1 10.5 12"), "10±0.1 10.5");
    }

    #[test]
    fn an_upper_bound_can_win_but_cannot_lose() {
        assert_eq!(leaders("≤10 20"), "≤10");
        assert_eq!(leaders("10 20 ≤30"), "10 ≤30");
    }
}
