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
    fn ties_with(&self, other: &Self) -> bool {
        let (better, worse) = if self.mean.value <= other.mean.value { (self, other) } else { (other, self) };
        let margin = match (better.mean.half_width, worse.mean.half_width) {
            (Some(own), Some(other)) => own + other,
            (own, other) => own.or(other).unwrap_or(0.0).max(better.margin),
        };
        // The factor keeps rounding errors from deciding.
        worse.mean.value - better.mean.value <= margin * (1.0 + 1e-9)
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
    let mut uncertain = Vec::new();
    while let Some(index) = most_uncertain(&entries) {
        uncertain.push(entries.remove(index));
    }
    let could_win = uncertain.iter().any(|entry| entry.ties_with(&entries[0]));
    let rest = if uncertain.is_empty() {
        String::new()
    } else {
        format!("; too uncertain to rank: {}", list(&uncertain))
    };
    match order(entries) {
        Verdict::Single(text) => Verdict::Single(text),
        Verdict::Winner(text) if !could_win => Verdict::Winner(text + &rest),
        Verdict::Winner(text) | Verdict::Tie(text) => Verdict::Tie(text + &rest),
        Verdict::Undecided(text) => Verdict::Undecided(text + &rest),
    }
}

/// The entry with the widest confidence interval among those that tie with two entries that differ from each other.
/// No place in the order would be right for it.
fn most_uncertain(entries: &[Entry]) -> Option<usize> {
    let spans_a_difference = |entry: &Entry| {
        let tied = || entries.iter().filter(|other| entry.ties_with(other));
        !entry.is_bound && tied().any(|one| tied().any(|other| !one.ties_with(other)))
    };
    let candidates = entries.iter().enumerate().filter(|(_, entry)| spans_a_difference(entry));
    let widths = candidates.filter_map(|(index, entry)| Some((index, entry.mean.half_width?)));
    widths.max_by(|a, b| a.1.total_cmp(&b.1)).map(|(index, _)| index)
}

fn list(entries: &[Entry]) -> String {
    join_list(&Vec::from_iter(entries.iter().map(|entry| &entry.description)))
}

/// Groups sorted entries into ties.
fn order(mut entries: Vec<Entry>) -> Verdict {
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
        let entry = |row: &&str| {
            let mut numbers = row.trim_start_matches('≤').split('±').map(|number| number.parse().unwrap());
            Entry {
                description: row.to_string(),
                mean: Mean { value: numbers.next().unwrap(), half_width: numbers.next(), runs: 1 },
                margin: 1.0,
                is_bound: row.starts_with('≤'),
            }
        };
        rank(rows.iter().map(entry).collect())
    }

    #[test]
    fn a_row_follows_only_rows_whose_intervals_lie_below_its_own() {
        assert_eq!(
            verdict(&["10±1", "20±1", "40±32"]),
            Verdict::Tie("10±1, followed by 20±1; too uncertain to rank: 40±32".into())
        );
        assert_eq!(
            verdict(&["10±1", "11±1", "30±19", "31±2"]),
            Verdict::Tie(
                "a tie between 10±1 and 11±1, followed by 31±2; too uncertain to rank: 30±19".into()
            )
        );
        assert_eq!(
            verdict(&["1±1", "10±1", "13±3", "16±1"]),
            Verdict::Winner("1±1, followed by 10±1, then 16±1; too uncertain to rank: 13±3".into())
        );
        assert_eq!(verdict(&["10±1", "40±32"]), Verdict::Tie("a tie between 10±1 and 40±32".into()));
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
