//! Puts rows in order, and tells a difference from noise.

use windlass_common::metric::{ACCURACY, AUC, Metric};

use crate::format::join_list;
use crate::statistics::Mean;

/// Without confidence intervals, costs that differ by at most this fraction are a tie.
pub(crate) const COST_MARGIN: f64 = 0.1;
/// A ranking names at least this many rows, and all that tie with them.
const NAMED_MIN: usize = 4;

/// Without confidence intervals, the largest difference from this value of a metric that is a tie.
pub(crate) fn metric_margin(metric: &Metric, value: f64) -> f64 {
    if is_fraction(metric) { 0.005 } else { 0.01 * value.abs() }
}

/// [`metric_margin`] in words.
pub(crate) fn describe_metric_margin(metric: &Metric) -> &'static str {
    if is_fraction(metric) { "half a point" } else { "1%" }
}

fn is_fraction(metric: &Metric) -> bool {
    [ACCURACY, AUC].contains(&metric.name.as_str())
}

/// A row's result. Lower is better.
pub(crate) struct Entry {
    pub(crate) description: String,
    pub(crate) mean: Mean,
    /// The largest difference that is a tie if there is no confidence interval.
    pub(crate) margin: f64,
    /// Whether the true result may be better.
    pub(crate) is_bound: bool,
}

impl Entry {
    fn ties_with(&self, worse: &Self) -> bool {
        let margin = match (self.mean.half_width, worse.mean.half_width) {
            (Some(own), Some(other)) => own + other,
            (own, other) => own.or(other).unwrap_or(0.0).max(self.margin),
        };
        // The factor keeps rounding errors from deciding.
        worse.mean.value - self.mean.value <= margin * (1.0 + 1e-9)
    }
}

/// What the results allow to say, each with the rows in words.
#[derive(Debug, PartialEq)]
pub(crate) enum Verdict {
    Single(String),
    Winner(String),
    /// Several rows could be the best.
    Tie(String),
    /// No order is known, because of rows that could be better than they seem.
    Undecided(String),
}

/// Ranks at least one entry.
pub(crate) fn rank(mut entries: Vec<Entry>) -> Verdict {
    entries.sort_by(|a, b| a.mean.value.total_cmp(&b.mean.value));
    let list = |entries: &[Entry]| join_list(&Vec::from_iter(entries.iter().map(|it| &it.description)));
    if entries.len() == 1 {
        return Verdict::Single(list(&entries));
    }
    // Any bound could be the best, so the order is known only after the last one.
    let last_bound = entries.iter().rposition(|entry| entry.is_bound).unwrap_or(0);
    let (mut groups, mut named) = (Vec::<Vec<Entry>>::new(), 0);
    while !entries.is_empty() && named < NAMED_MIN {
        let mut group = Vec::from_iter(entries.drain(..=if groups.is_empty() { last_bound } else { 0 }));
        let ties = |other: &mut Entry| group.iter().any(|entry| entry.ties_with(other));
        let tied = Vec::from_iter(entries.extract_if(.., ties));
        group.extend(tied);
        named += group.len();
        groups.push(group);
    }
    // A bound that is close to another row may be far better than it, so they are not known to tie.
    let is_undecided = groups[0].len() > 1 && groups[0].iter().any(|entry| entry.is_bound);
    if is_undecided && groups.len() == 1 {
        return Verdict::Undecided(list(&groups[0]));
    }
    let mut text = String::new();
    for (index, group) in groups.iter().enumerate() {
        text += ["", ", followed by ", ", then "][index.min(2)];
        if group.len() > 1 {
            text += if index == 0 && is_undecided { "undecided between " } else { "a tie between " };
        }
        text += &list(group);
    }
    if groups[0].len() > 1 { Verdict::Tie(text) } else { Verdict::Winner(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(rows: &[&str]) -> Verdict {
        let entry = |row: &&str| Entry {
            description: row.to_string(),
            mean: Mean { value: row.trim_start_matches('≤').parse().unwrap(), half_width: None, runs: 1 },
            margin: 1.0,
            is_bound: row.starts_with('≤'),
        };
        rank(rows.iter().map(entry).collect())
    }

    #[test]
    fn an_upper_bound_can_win_but_cannot_tie() {
        assert_eq!(verdict(&["10", "11"]), Verdict::Tie("a tie between 10 and 11".into()));
        assert_eq!(verdict(&["≤10", "20"]), Verdict::Winner("≤10, followed by 20".into()));
        assert_eq!(verdict(&["≤10", "11"]), Verdict::Undecided("≤10 and 11".into()));
        assert_eq!(
            verdict(&["≤10", "11", "20"]),
            Verdict::Tie("undecided between ≤10 and 11, followed by 20".into())
        );
    }
}
