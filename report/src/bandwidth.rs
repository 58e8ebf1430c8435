//! Finds the link rates at which another row of a simulated comparison would reach the target first.

use windlass_common::plan::LinkRate;

use crate::data::RunResult;
use crate::format::join_list;
use crate::ranking::cheapest;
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
    let fastest_at = |&rate: &f64| {
        let seconds = |row: &&Series| {
            row.mean(
                row.runs().iter().map(|run| seconds_at(run, rate)).collect::<Option<Vec<_>>>()?.into_iter(),
            )
        };
        Some((rate, cheapest(rows.iter().map(seconds).collect::<Option<_>>()?)))
    };
    let leaders: Vec<(f64, Vec<usize>)> = rates.iter().map(fastest_at).collect::<Option<_>>()?;
    let range = |part: &[(f64, Vec<usize>)]| {
        format!("from {} to {}", format_rate(part[0].0), format_rate(part[part.len() - 1].0))
    };
    let wins = Vec::from_iter(leaders.chunk_by(|a, b| a.1 == b.1).filter(|part| part[0].1.len() == 1));
    let winner = wins.first()?[0].1[0];
    if leaders.iter().all(|(_, fastest)| fastest.contains(&winner)) {
        return Some(format!(
            "At every link rate {}, {} would be the fastest or tie.",
            range(&leaders),
            rows[winner].label
        ));
    }
    let ranges =
        Vec::from_iter(wins.iter().map(|part| format!("{} {}", rows[part[0].1[0]].label, range(part))));
    Some(format!("By link rate, the fastest would be {}, with ties at the other rates.", join_list(&ranges)))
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
    use super::*;
    use crate::sample;
    use crate::series::series;

    /// The first row takes 10 s at any link rate. The second takes 5 s at 1 Gbit/s, and 104.9 s at 1 Mbit/s.
    fn sentence(jitters: &[f64]) -> Option<String> {
        let mut comparison = sample::comparison(2, jitters.len() as u64);
        for (mode, (seconds, factor)) in comparison.modes.iter_mut().zip([(10.0, 1.0), (5.0, 20.98)]) {
            for (run, jitter) in mode.runs.iter_mut().zip(jitters) {
                run.at_target.as_mut().unwrap().seconds = seconds * jitter;
                run.time_factors = vec![(1_000_000, factor), (1_000_000_000, 1.0)];
            }
        }
        describe_winners(&series(&comparison))
    }

    #[test]
    fn a_row_wins_only_at_the_link_rates_at_which_it_does_not_tie() {
        let expected = "By link rate, the fastest would be sync from 1mbit to 13mbit and sync:backup=1 from 25mbit to 1gbit, \
                        with ties at the other rates.";
        assert_eq!(sentence(&[1.0]).unwrap(), expected);
        assert_eq!(sentence(&[0.5, 1.5]), None);
    }
}
