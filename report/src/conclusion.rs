//! Ranks the rows of a report, and states the result in a few sentences.
//!
//! Rows are ranked by their final metric, and by their cost to reach the target under each
//! `RankingCriterion`. A row is ranked by cost only if all its runs reached the target. The text points out
//! overlapping confidence intervals and single seeds.

use windlass_common::metric::Direction;

use crate::data::{Comparison, Cost, Sweep};
use crate::format::{Unit, format_mean, format_value, join_list, pluralize};
use crate::metric::{describe_goal, describe_target, metric_label, unit_of};
use crate::series::{Series, describe_outcome, series};
use crate::statistics::Mean;
use crate::sweep::{split_by_sweep_value, sweep_lines};

/// A function that reads one quantity from a `Cost`.
type CostGetter = fn(&Cost) -> f64;

/// A cost by which rows are ranked.
#[derive(Clone, Copy)]
struct RankingCriterion {
    /// The phrase that introduces the winner, such as "Shortest time".
    superlative: &'static str,
    /// The name of the cost in sentences without a winner, such as "Time".
    noun: &'static str,
    unit: Unit,
    /// Reads the quantity that rows are ranked by.
    field: CostGetter,
}

/// Ranks rows by the seconds to reach the target.
const TIME: RankingCriterion = RankingCriterion {
    superlative: "Shortest time",
    noun: "Time",
    unit: Unit::Seconds,
    field: |cost| cost.seconds,
};
/// Ranks rows by bytes on the wire, including protocol overhead.
const TRAFFIC: RankingCriterion = RankingCriterion {
    superlative: "Least traffic",
    noun: "Traffic",
    unit: Unit::Bytes,
    field: Cost::wire_bytes,
};
/// Ranks rows by bytes sent in both directions, excluding protocol overhead.
const PAYLOAD: RankingCriterion = RankingCriterion {
    superlative: "Least payload",
    noun: "Payload",
    unit: Unit::Bytes,
    field: Cost::payload_bytes,
};
/// Ranks rows by the number of examples processed.
const EXAMPLES: RankingCriterion = RankingCriterion {
    superlative: "Fewest examples",
    noun: "Examples",
    unit: Unit::Count,
    field: |cost| cost.gradient_evaluations,
};

/// Returns the main results, in one or two sentences each.
pub(crate) fn conclusion(comparison: &Comparison) -> Vec<String> {
    let all = series(comparison);
    if all.is_empty() {
        return vec!["No modes were run.".to_owned()];
    }
    let mut sentences: Vec<String> = all.iter().filter_map(describe_missing_result).collect();
    match &comparison.sweep {
        Some(sweep) => sentences.extend(summarize_sweep(comparison, sweep, &all)),
        None => {
            if let Some(target) = comparison.target {
                let bytes = if all.iter().any(Series::has_high_overhead) { PAYLOAD } else { TRAFFIC };
                sentences.extend(summarize_cost_to_target(
                    comparison,
                    &all,
                    target,
                    &[TIME, bytes, EXAMPLES],
                ));
            }
            sentences.extend(describe_best_final_result(comparison, &all));
        }
    }
    if all.len() > 1 && all.iter().any(|row| row.runs().len() == 1) {
        sentences.push("With a single seed, a ranking may be due to chance.".to_owned());
    }
    sentences
}

/// Reports the fastest mode at each sweep value, or the mode with the best final result if there is no
/// target.
fn summarize_sweep(comparison: &Comparison, sweep: &Sweep, all: &[Series]) -> Vec<String> {
    let mut sentences =
        Vec::from_iter(sweep.varies_workers().then(|| summarize_scaling(sweep, all)).flatten());
    for (value, part) in split_by_sweep_value(comparison) {
        let all = series(&part);
        let found = match part.target {
            Some(target) => summarize_cost_to_target(&part, &all, target, &[TIME]),
            None => Vec::from_iter(describe_best_final_result(&part, &all)),
        };
        if !found.is_empty() {
            sentences.push(format!("At {}={}. {}", sweep.flag, value.unwrap_or_default(), found.join(" ")));
        }
    }
    sentences
}

fn summarize_scaling(sweep: &Sweep, all: &[Series]) -> Option<String> {
    let describe = |line: &crate::sweep::SweepLine| {
        let (fewest, most) =
            (line.baseline_row()?, line.rows_with_throughput().max_by_key(|row| row.mode.workers)?);
        let speedup = line.scaling(most).filter(|_| most.index != fewest.index)?.speedup;
        Some(((fewest.mode.workers, most.mode.workers), format!("{speedup:.1}× in {}", line.name)))
    };
    let found: Vec<((u64, u64), String)> = sweep_lines(sweep, all).iter().filter_map(describe).collect();
    let range = found.first()?.0;
    let with_range = |(own, text): &((u64, u64), String)| match *own == range {
        true => text.clone(),
        false => format!("{text} (from {} to {})", own.0, own.1),
    };
    let speedups = join_list(&Vec::from_iter(found.iter().map(with_range)));
    Some(format!("Speedup in throughput from {} to {}: {speedups}.", range.0, pluralize(range.1, "worker")))
}

fn summarize_cost_to_target(
    comparison: &Comparison,
    all: &[Series],
    target: f64,
    criteria: &[RankingCriterion],
) -> Vec<String> {
    let goal = describe_goal(&comparison.metric, target, comparison.evaluated_on.label());
    let (ranked, others): (Vec<&Series>, Vec<&Series>) =
        all.iter().partition(|row| row.always_reached_target());
    if all.iter().all(|row| row.costs_at_target().is_empty()) {
        return vec![format!("No run reached {goal}.")];
    }
    let mut sentences: Vec<String> = criteria
        .iter()
        .filter_map(|criterion| {
            describe_ranking(&ranked, *criterion, &describe_target(&comparison.metric, target))
        })
        .collect();
    if !others.is_empty() {
        let count = |row: &&Series| {
            format!("{} ({} of {})", row.label, row.costs_at_target().len(), row.runs().len())
        };
        let counts = join_list(&Vec::from_iter(others.iter().map(count)));
        sentences.push(format!("Not ranked because not every run reached {goal}: {counts}."));
    }
    sentences
}

fn describe_ranking(rows: &[&Series], criterion: RankingCriterion, target: &str) -> Option<String> {
    let RankingCriterion { superlative, noun, unit, field } = criterion;
    let mut order: Vec<(&Series, Mean)> =
        rows.iter().filter_map(|row| Some((*row, row.mean_at_target(field)?))).collect();
    order.sort_by(|a, b| a.1.value.total_cmp(&b.1.value));
    let describe = |row: &Series| {
        let separate = match row.mean_at_target(|cost| cost.separate_client_bytes) {
            Some(mean) if unit == Unit::Bytes => {
                format!(" ({} as separate clients)", format_value(unit, mean.value))
            }
            _ => String::new(),
        };
        format!("{} with {}{separate}", row.label, row.format_cost_to_target(unit, field))
    };
    // A row whose cost is only an upper bound, or was not measured, could be the best.
    let is_bounded = |row: &Series| {
        row.has_upper_bound()
            || unit == Unit::Seconds && row.runs().iter().any(|run| run.time_includes_loading)
    };
    let is_undecided = order.len() < rows.len() || order.iter().skip(1).any(|(row, _)| is_bounded(row));
    Some(match &order[..] {
        [] => return None,
        _ if is_undecided => {
            let all = join_list(&Vec::from_iter(rows.iter().map(|row| describe(row))));
            format!("{noun} to {target} cannot be ranked: {all}.")
        }
        [(only, _)] => format!("{noun} to {target}: {}.", describe(only)),
        _ => format!("{superlative} to {target}: {}", describe_top_two(&order, |(row, _)| describe(row))),
    })
}

fn describe_best_final_result(comparison: &Comparison, all: &[Series]) -> Option<String> {
    let metric = comparison.shown_metric();
    let (noun, unit) = (metric_label(&metric), unit_of(&metric));
    let superlative = if metric.direction == Direction::Max { "Best" } else { "Lowest" };
    let mut order: Vec<(&Series, Mean)> =
        all.iter().filter_map(|row| Some((row, row.mean_at_end(|cost| cost.value(&metric))?))).collect();
    order.sort_by(|a, b| metric.oriented(b.1.value).total_cmp(&metric.oriented(a.1.value)));
    let describe = |(row, mean): &(&Series, Mean)| match row.runs().len() {
        runs if runs == mean.runs => format!("{} with {}", row.label, format_mean(unit, Some(*mean))),
        runs => {
            format!("{} with {} over {} of {runs} runs", row.label, format_mean(unit, Some(*mean)), mean.runs)
        }
    };
    let what = format!("{} {noun}", comparison.evaluated_on.label());
    Some(match &order[..] {
        [] => return None,
        [only] => format!("Final {what}: {}.", describe(only)),
        _ => format!("{superlative} final {what}: {}", describe_top_two(&order, describe)),
    })
}

/// Describes the winner and the runner-up, which is from another mode if possible. `order` must have at least
/// two rows.
fn describe_top_two(order: &[(&Series, Mean)], describe: impl Fn(&(&Series, Mean)) -> String) -> String {
    let first = &order[0];
    let second = order.iter().find(|(row, _)| row.mode.name != first.0.mode.name).unwrap_or(&order[1]);
    let gap = (first.1.value - second.1.value).abs();
    let margin = first.1.half_width.zip(second.1.half_width).map(|(row, other)| row + other);
    let link = if gap == 0.0 { "tied with" } else { "followed by" };
    let remark =
        if margin.is_some_and(|margin| gap <= margin) { " Their confidence intervals overlap." } else { "" };
    format!("{}, {link} {}.{remark}", describe(first), describe(second))
}

/// Reports a row that has no completed run, since the rankings skip such rows.
fn describe_missing_result(row: &Series) -> Option<String> {
    if !row.completed_runs().is_empty() {
        return None;
    }
    Some(match row.runs().first() {
        None => format!("{} was not run.", row.label),
        Some(run) => {
            let how = describe_outcome(&run.outcome);
            format!("No run of {} completed (seed {} {}).", row.label, run.seed, how.trim_end_matches('.'))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::Outcome;
    use crate::sample;

    fn text(comparison: &Comparison) -> String {
        conclusion(comparison).join("\n")
    }

    /// Rows named sync, sync:backup=1 and ssp:4, which reach the target after these times.
    fn comparison_with_times(times: [f64; 3], spread: f64) -> Comparison {
        let mut comparison = sample::comparison(3, 3);
        for (mode, seconds) in comparison.modes.iter_mut().zip(times) {
            for (run, jitter) in mode.runs.iter_mut().zip([-spread, 0.0, spread]) {
                run.at_target.as_mut().unwrap().seconds = seconds + jitter;
            }
        }
        comparison
    }

    #[track_caller]
    fn assert_conclusion_contains(comparison: &Comparison, part: &str) {
        assert!(text(comparison).contains(part), "{}", text(comparison));
    }

    #[test]
    fn only_rows_that_always_reach_the_target_are_ranked() {
        let mut comparison = comparison_with_times([10.0, 30.0, 20.0], 0.1);
        assert_conclusion_contains(
            &comparison,
            "Shortest time to 97%: sync with 10.0 ± 0.2 s, followed by ssp:4 with 20.0 ± 0.2 s.\n",
        );
        comparison.modes[0].runs[0].at_target = None;
        assert_conclusion_contains(&comparison, "Shortest time to 97%: ssp:4 with");
        assert_conclusion_contains(&comparison, "not every run reached 97% test accuracy: sync (2 of 3).");
    }

    #[test]
    fn close_results_and_single_seeds_are_flagged() {
        assert_conclusion_contains(
            &comparison_with_times([10.0, 30.0, 11.0], 1.0),
            "± 2.5 s. Their confidence intervals overlap.",
        );
        assert_conclusion_contains(&sample::comparison(2, 1), "With a single seed");
    }

    #[test]
    fn an_upper_bound_can_win_but_cannot_lose() {
        let mut comparison = comparison_with_times([10.0, 30.0, 20.0], 0.1);
        comparison.modes[0].runs[0].target_is_upper_bound = true;
        assert_conclusion_contains(&comparison, "Shortest time to 97%: sync with ≤ 10.0");
        comparison.modes[1].runs[0].target_is_upper_bound = true;
        assert_conclusion_contains(&comparison, "Time to 97% cannot be ranked");
    }

    #[test]
    fn a_time_that_includes_loading_cannot_lose() {
        let mut comparison = comparison_with_times([10.0, 30.0, 20.0], 0.1);
        comparison.modes[1].runs[0].time_includes_loading = true;
        assert_conclusion_contains(&comparison, "Time to 97% cannot be ranked");
        assert_conclusion_contains(&comparison, "Fewest examples to 97%");
    }

    #[test]
    fn the_runner_up_is_another_mode_and_may_be_tied() {
        let mut comparison = comparison_with_times([10.0, 11.0, 20.0], 0.0);
        comparison.modes[1].name = "sync".into();
        assert_conclusion_contains(&comparison, "followed by ssp:4 with 20.0");
        assert_conclusion_contains(&comparison_with_times([10.0, 30.0, 10.0], 0.0), "tied with ssp:4");
    }

    #[test]
    fn the_payload_is_ranked_if_handshakes_dominate_the_traffic() {
        let mut comparison = sample::comparison(2, 1);
        assert_conclusion_contains(&comparison, "Least traffic to 97%");
        comparison.modes[0].runs[0].at_target.as_mut().unwrap().wire_bytes_up *= 9.0;
        assert_conclusion_contains(&comparison, "Least payload to 97%");
    }

    #[test]
    fn traffic_is_not_ranked_if_a_row_did_not_record_it() {
        let mut comparison = sample::comparison(2, 2);
        comparison.modes[0].runs[0].at_target.as_mut().unwrap().wire_bytes_up = f64::NAN;
        assert_conclusion_contains(&comparison, "Traffic to 97% cannot be ranked: sync with missing and");
    }

    #[test]
    fn partial_mean_reports_its_run_count() {
        let mut comparison = sample::comparison(1, 2);
        comparison.modes[0].runs[1].outcome = Outcome::Failed { reason: "killed".into() };
        assert_conclusion_contains(&comparison, "over 1 of 2 runs");
        comparison.modes.clear();
        assert_eq!(text(&comparison), "No modes were run.");
    }

    #[test]
    fn a_sweep_has_a_result_for_each_value() {
        let comparison = sample::sweep(&[2, 8], 2);
        for part in
            ["from 2 to 8 workers: 2.0× in sync and 4.0× in async", "At workers=2. Shortest", "At workers=8."]
        {
            assert_conclusion_contains(&comparison, part);
        }
    }
}
