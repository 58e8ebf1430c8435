//! Finds the link rates at which another row of a simulated comparison would reach the target first.

use windlass_common::plan::LinkRate;

use crate::data::RunResult;
use crate::ranking::COST_MARGIN;
use crate::series::Series;

/// The link rates that are tried between two that the runs have a factor for.
const STEPS_BETWEEN_RATES: u32 = 32;

/// Says which row is the fastest at which link rate. Returns `None` unless at least two rows have a known time to the
/// target, and all of those can tell it for other link rates.
pub(crate) fn describe_winners(all: &[Series]) -> Option<String> {
    let rows = Vec::from_iter(all.iter().filter(|row| row.always_reached_target()));
    let rates =
        Vec::from_iter(rows.get(1)?.runs().first()?.time_factors.iter().map(|&(rate, _)| rate as f64));
    if rates.is_empty()
        || rows.iter().any(|row| row.has_upper_bound())
        || rows.iter().all(|row| row.mode.workers == 1)
    {
        return None;
    }
    let between = |pair: &[f64]| {
        let (from, ratio) = (pair[0], pair[1] / pair[0]);
        (0..STEPS_BETWEEN_RATES)
            .map(move |step| from * ratio.powf(f64::from(step) / f64::from(STEPS_BETWEEN_RATES)))
    };
    let rates = Vec::from_iter(rates.windows(2).flat_map(between).chain(rates.last().copied()));
    let mean_seconds = |row: &&Series| {
        let total = |&rate: &f64| row.runs().iter().map(|run| seconds_at(run, rate)).sum::<Option<f64>>();
        rates.iter().map(|rate| Some(total(rate)? / row.runs().len() as f64)).collect()
    };
    let seconds: Vec<Vec<f64>> = rows.iter().map(mean_seconds).collect::<Option<_>>()?;
    let winners =
        Vec::from_iter(winners(&seconds)?.into_iter().map(|(row, from)| (&rows[row].label, rates[from])));
    let ((first, lowest), later) = winners.split_first()?;
    let (lowest, highest) = (format_rate(*lowest), format_rate(*rates.last()?));
    let Some(&(_, first_change)) = later.first() else {
        return Some(format!(
            "At every link rate from {lowest} to {highest}, {first} would be the fastest or tie."
        ));
    };
    let mut ranges = vec![format!("{first} from {lowest} to {}", format_rate(first_change))];
    let ends = later.iter().skip(1).map(|&(_, rate)| format_rate(rate)).chain([highest]);
    ranges.extend(later.iter().zip(ends).map(|((row, _), end)| format!("{row} up to {end}")));
    Some(format!("By link rate, the fastest would be {}.", ranges.join(", then ")))
}

/// Each winning row, with the column from which it wins. A row that would only tie with the winner does not replace it.
fn winners(seconds: &[Vec<f64>]) -> Option<Vec<(usize, usize)>> {
    let fastest = |at: usize| (0..seconds.len()).min_by(|&a, &b| seconds[a][at].total_cmp(&seconds[b][at]));
    let mut winners = vec![(fastest(0)?, 0)];
    for at in 1..seconds[0].len() {
        let (&(winner, since), rival) = (winners.last()?, fastest(at)?);
        if seconds[winner][at] > seconds[rival][at] * (1.0 + COST_MARGIN) {
            let leads = (since + 1..=at).rev().take_while(|&at| seconds[rival][at] < seconds[winner][at]);
            winners.push((rival, leads.last()?));
        }
    }
    Some(winners)
}

/// The time to the target at this link rate. Transfers take a time that is linear in its inverse.
fn seconds_at(run: &RunResult, rate: f64) -> Option<f64> {
    let pair = run.time_factors.windows(2).find(|pair| rate <= pair[1].0 as f64)?;
    let [low, high] = [pair[0].0, pair[1].0].map(|rate| 1.0 / rate as f64);
    let factor = pair[0].1 + (pair[1].1 - pair[0].1) * (1.0 / rate - low) / (high - low);
    Some(run.at_target.as_ref()?.seconds * factor)
}

/// A link rate with two significant digits, as the flag takes it.
fn format_rate(rate: f64) -> LinkRate {
    let unit = 10_f64.powf(rate.log10().floor() - 1.0);
    LinkRate(((rate / unit).round() * unit) as u64)
}

#[cfg(test)]
mod tests {
    use super::winners;

    #[test]
    fn the_winner_changes_where_a_rival_passes_it_that_later_does_more_than_tie() {
        let steady = vec![10.0; 4];
        assert_eq!(winners(&[steady.clone(), vec![11.0, 9.5, 10.5, 9.5]]).unwrap(), [(0, 0)]);
        assert_eq!(winners(&[steady, vec![12.0, 11.0, 9.5, 5.0]]).unwrap(), [(0, 0), (1, 2)]);
    }
}
