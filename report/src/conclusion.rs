//! Ranks the rows of a report, and states the result in a few sentences.
//!
//! Rows are ranked by their final metric, and by their cost to reach the target under each
//! `RankingCriterion`. A row is ranked by cost only if all its runs reached the target. A difference within
//! the noise is a tie.

use std::collections::BTreeSet;

use windlass_common::metric::Direction;

use crate::bandwidth::describe_winners;
use crate::data::{Comparison, Cost, Sweep};
use crate::format::{Unit, compact_percent, format_mean, format_value, join_list, pluralize, with_commas};
use crate::metric::{describe_goal, describe_target, metric_label, unit_of};
use crate::overlap::describe_overlap;
use crate::ranking::{COST_MARGIN, Entry, Verdict, describe_metric_margin, metric_margin, rank};
use crate::series::{Series, describe_outcome, series};
use crate::settings::row_names;
use crate::statistics::Mean;
use crate::sweep::{split_by_sweep_value, sweep_lines};

/// A cost by which rows are ranked.
#[derive(Clone, Copy)]
struct RankingCriterion {
    /// The phrase that introduces the winner, such as "Shortest time".
    superlative: &'static str,
    /// The name of the cost in sentences without a winner, such as "Time".
    noun: &'static str,
    unit: Unit,
    /// Reads the quantity that rows are ranked by.
    field: fn(&Cost) -> f64,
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
    let mut sentences = Vec::from_iter(comparison.estimate.clone());
    sentences.extend(all.iter().filter_map(describe_missing_result));
    if comparison.shared_files.is_some() {
        sentences
            .push("There is no winner, because the runs did not start from the same weights.".to_owned());
        return sentences;
    }
    match &comparison.sweep {
        Some(sweep) => sentences.extend(summarize_sweep(comparison, sweep, &all)),
        None => {
            let bytes = if all.iter().any(Series::has_high_overhead) { PAYLOAD } else { TRAFFIC };
            sentences.extend(summarize(comparison, &all, &[TIME, bytes, EXAMPLES]));
        }
    }
    sentences.extend(describe_lockstep(comparison, &all));
    sentences.extend(describe_overlap(comparison, &all));
    sentences.extend(describe_clients(comparison, &all));
    let metric = comparison.shown_metric();
    if comparison.target_is_default {
        let name = metric_label(&metric);
        sentences.push(format!(
            "Without --target, the target is the best {name} that all converging runs reached."
        ));
    }
    if all.len() > 1 && all.iter().any(|row| row.runs().len() == 1 || row.repeats_one_run()) {
        let (costs, results) = (compact_percent(COST_MARGIN), describe_metric_margin(&metric));
        sentences.push(format!(
            "With a single seed, costs within {costs} and results within {results} are a tie, and larger \
             differences may be due to chance."
        ));
    }
    sentences
}

/// Reports the fastest mode and the best final result at each sweep value.
fn summarize_sweep(comparison: &Comparison, sweep: &Sweep, all: &[Series]) -> Vec<String> {
    let mut sentences =
        Vec::from_iter(sweep.varies_workers().then(|| summarize_scaling(sweep, all)).flatten());
    for (value, part) in split_by_sweep_value(comparison) {
        let found = summarize(&part, &series(&part), &[TIME]);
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

/// Ranks rows that ran under the same conditions.
fn summarize(comparison: &Comparison, all: &[Series], criteria: &[RankingCriterion]) -> Vec<String> {
    let mut sentences = Vec::new();
    if let Some(target) = comparison.target {
        let goal = describe_goal(&comparison.metric, target, comparison.evaluated_on.label());
        let target = describe_target(&comparison.metric, target);
        sentences.extend(criteria.iter().filter_map(|criterion| describe_cost(all, *criterion, &target)));
        sentences.extend(describe_winners(all));
        let count =
            |row: &Series| format!("{} ({} of {})", row.label, row.costs_at_target().len(), row.runs().len());
        let others = Vec::from_iter(all.iter().filter(|row| !row.always_reached_target()).map(count));
        if all.iter().all(|row| row.costs_at_target().is_empty()) {
            sentences.push(format!("No run reached {goal}."));
        } else if !others.is_empty() {
            sentences
                .push(format!("Not ranked because not every run reached {goal}: {}.", join_list(&others)));
        }
    }
    sentences.extend(describe_final_results(comparison, all));
    sentences
}

/// Ranks a cost to the target. If the evaluations cannot tell, this adds the cost of the whole run.
fn describe_cost(all: &[Series], criterion: RankingCriterion, target: &str) -> Option<String> {
    let RankingCriterion { superlative, noun, unit, field } = criterion;
    // A single worker needs no network.
    let rows = || all.iter().filter(|row| unit != Unit::Bytes || !row.mode.is_baseline);
    let includes_loading =
        |row: &Series| unit == Unit::Seconds && row.runs().iter().any(|run| run.time_includes_loading);
    let entry = |description, mean: Option<Mean>, is_bound: bool| {
        // A cost that was not measured could be the lowest.
        let known = mean.unwrap_or(Mean { value: f64::INFINITY, half_width: None, runs: 0 });
        Entry {
            description,
            mean: known,
            margin: COST_MARGIN * known.value,
            is_bound: is_bound || mean.is_none(),
        }
    };
    let to_target = |row: &Series| {
        let separate = row.mean_at_target(|cost| cost.separate_client_bytes).filter(|_| unit == Unit::Bytes);
        let separate =
            separate.map(|mean| format!(" ({} as separate clients)", format_value(unit, mean.value)));
        let cost = row.format_cost_to_target(unit, field) + &separate.unwrap_or_default();
        entry(
            format!("{} with {cost}", row.label),
            row.mean_at_target(field),
            row.has_upper_bound() || includes_loading(row),
        )
    };
    let in_total = |row: &Series| {
        let mean = row.mean_at_end(field);
        entry(format!("{} with {}", row.label, format_mean(unit, mean)), mean, includes_loading(row))
    };
    let verdict = |entries: Vec<Entry>| entries.iter().any(|it| it.mean.runs > 0).then(|| rank(entries));
    let first = verdict(rows().filter(|row| row.always_reached_target()).map(to_target).collect())?;
    let needs_total = matches!(first, Verdict::Undecided(_)) && unit != Unit::Count;
    let text = state(first, superlative, noun, &format!("to {target}"));
    Some(match verdict(rows().filter(|row| !row.completed_runs().is_empty()).map(in_total).collect()) {
        Some(total @ (Verdict::Winner(_) | Verdict::Tie(_))) if needs_total => {
            format!("{text} {}", state(total, superlative, noun, "for the whole run"))
        }
        _ => text,
    })
}

fn describe_final_results(comparison: &Comparison, all: &[Series]) -> Option<String> {
    let metric = comparison.shown_metric();
    let entry = |row: &Series| {
        let Some(mean) = row.mean_at_end(|cost| cost.value(&metric)) else {
            let percent = (100.0 * row.early_evaluation()?).floor();
            let description = format!(
                "{} with no final value (last evaluated after {percent}% of its examples)",
                row.label
            );
            let mean = Mean { value: f64::INFINITY, half_width: None, runs: 0 };
            return Some(Entry { description, mean, margin: 0.0, is_bound: true });
        };
        let mut description = format!("{} with {}", row.label, format_mean(unit_of(&metric), Some(mean)));
        if mean.runs < row.runs().len() {
            description += &format!(" over {} of {} runs", mean.runs, row.runs().len());
        }
        let (margin, mean) =
            (metric_margin(&metric, mean.value), Mean { value: -metric.oriented(mean.value), ..mean });
        Some(Entry { description, mean, margin, is_bound: false })
    };
    let entries = Vec::from_iter(all.iter().filter_map(entry));
    let superlative = if metric.direction == Direction::Max { "Best final" } else { "Lowest final" };
    let what = format!("{} {}", comparison.evaluated_on.label(), metric_label(&metric));
    (!entries.is_empty()).then(|| state(rank(entries), superlative, "Final", &what))
}

/// A sentence that begins with `superlative` if there is a winner, and otherwise with `noun`.
fn state(verdict: Verdict, superlative: &str, noun: &str, what: &str) -> String {
    match verdict {
        Verdict::Winner(rows) => format!("{superlative} {what}: {rows}."),
        Verdict::Single(rows) | Verdict::Tie(rows) => format!("{noun} {what}: {rows}."),
        Verdict::Undecided(rows) => format!("{noun} {what} cannot be ranked: {rows}."),
    }
}

/// Reports the rows whose workers waited for each other in most steps, although their mode lets them run freely.
fn describe_lockstep(comparison: &Comparison, all: &[Series]) -> Option<String> {
    let coupled = |row: &Series| {
        row.runs().iter().map(|run| run.coupled_steps).find(|(coupled, steps)| 2 * coupled > *steps)
    };
    let rows = Vec::from_iter(all.iter().filter(|row| row.mode.workers > 1 && coupled(row).is_some()));
    let [coupled, steps] = <[u64; 2]>::from(coupled(rows.first()?)?).map(with_commas);
    Some(format!(
        "Collectives in the script or its libraries keep the workers of {} in lockstep ({coupled} of {steps} steps), so \
         they wait for each other as in sync.",
        join_list(&row_names(comparison, &rows, all))
    ))
}

/// Says whether the federated rows have one client on each worker, or simulate a larger population.
fn describe_clients(comparison: &Comparison, all: &[Series]) -> Vec<String> {
    let describe = |row: &Series| {
        let clients = row.mode.clients?;
        let cohort = row.mode.setting("cohort").filter(|cohort| *cohort != clients.to_string());
        let cohort =
            cohort.map(|cohort| format!(", of which each round trains {cohort}")).unwrap_or_default();
        Some(match clients == row.mode.workers {
            true if comparison.sweep.as_ref().is_some_and(Sweep::varies_workers) => {
                format!("each worker is one client{cohort}")
            }
            true => {
                format!("each worker is one client, which makes {}{cohort}", pluralize(clients, "client"))
            }
            false => format!("the workers simulate {}{cohort}", pluralize(clients, "client")),
        })
    };
    let sentence = |text: String| {
        let rows = Vec::from_iter(all.iter().filter(|row| describe(row).as_ref() == Some(&text)));
        format!("In {}, {text}.", join_list(&row_names(comparison, &rows, all)))
    };
    BTreeSet::from_iter(all.iter().filter_map(describe)).into_iter().map(sentence).collect()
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
            "Shortest time to 97%: sync with 10.0 ± 0.2 s, followed by ssp:4 with 20.0 ± 0.2 s, then sync:backup=1",
        );
        comparison.modes[0].runs[0].at_target = None;
        assert_conclusion_contains(&comparison, "Shortest time to 97%: ssp:4 with");
        assert_conclusion_contains(&comparison, "not every run reached 97% test accuracy: sync (2 of 3).");
    }

    #[test]
    fn close_results_and_single_seeds_are_flagged() {
        assert_conclusion_contains(
            &comparison_with_times([10.0, 30.0, 11.0], 1.0),
            "Time to 97%: a tie between sync with 10.0 ± 2.5 s and ssp:4 with 11.0 ± 2.5 s, followed by",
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
    fn rows_that_are_worse_than_every_bound_are_still_ranked() {
        let mut comparison = comparison_with_times([10.0, 30.0, 20.0], 0.1);
        comparison.modes[2].runs[0].target_is_upper_bound = true;
        assert_conclusion_contains(&comparison, "Time to 97%: undecided between sync with 10.0");
        assert_conclusion_contains(&comparison, "s, followed by sync:backup=1 with 30.0");
    }

    #[test]
    fn a_time_that_includes_loading_cannot_lose() {
        let mut comparison = comparison_with_times([10.0, 30.0, 20.0], 0.1);
        comparison.modes[1].runs[0].time_includes_loading = true;
        assert_conclusion_contains(&comparison, "Time to 97% cannot be ranked");
        assert_conclusion_contains(&comparison, "Examples to 97%: a tie");
    }

    #[test]
    fn with_one_seed_small_differences_are_a_tie() {
        for (seconds, accuracy, time, result) in [
            (
                10.9,
                0.896,
                "Time to 97%: a tie between sync with 10.0 s and",
                "Final test accuracy: a tie between",
            ),
            (
                11.1,
                0.894,
                "Shortest time to 97%: sync with 10.0 s, followed",
                "Best final test accuracy: sync with",
            ),
        ] {
            let mut comparison = sample::comparison(2, 1);
            for (mode, (seconds, accuracy)) in
                comparison.modes.iter_mut().zip([(10.0, 0.9), (seconds, accuracy)])
            {
                mode.runs[0].at_target.as_mut().unwrap().seconds = seconds;
                mode.runs[0].at_end.as_mut().unwrap().accuracy = accuracy;
            }
            assert_conclusion_contains(&comparison, time);
            assert_conclusion_contains(&comparison, result);
        }
    }

    #[test]
    fn a_result_from_before_the_end_is_not_shown_and_cannot_lose() {
        let mut comparison = sample::comparison(2, 1);
        let run = &mut comparison.modes[1].runs[0];
        (run.examples_applied, run.examples_unevaluated, run.at_end.as_mut().unwrap().accuracy) =
            (100, 40, f64::NAN);
        assert_conclusion_contains(&comparison, "Final test accuracy cannot be ranked");
        assert_conclusion_contains(&comparison, "no final value (last evaluated after 60% of its examples)");
    }

    #[test]
    fn the_payload_is_ranked_if_handshakes_dominate_the_traffic() {
        let mut comparison = sample::comparison(2, 1);
        assert_conclusion_contains(&comparison, "Traffic to 97%: a tie");
        comparison.modes[0].runs[0].at_target.as_mut().unwrap().wire_bytes_up *= 9.0;
        assert_conclusion_contains(&comparison, "Payload to 97%: a tie");
    }

    #[test]
    fn traffic_is_not_ranked_if_a_row_did_not_record_it() {
        let mut comparison = sample::comparison(2, 2);
        comparison.modes[0].runs[0].at_target.as_mut().unwrap().wire_bytes_up = f64::NAN;
        assert_conclusion_contains(&comparison, "Traffic to 97% cannot be ranked");
        assert_conclusion_contains(&comparison, "and sync with missing. ");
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
        for part in ["from 2 to 8 workers: 2.0× in sync and 4.0× in async", "At workers=2. ", "At workers=8."]
        {
            assert_conclusion_contains(&comparison, part);
        }
    }
}
