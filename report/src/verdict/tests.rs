//! Tests that a verdict claims no more than the results show.

use windlass_common::records::TimeSplit;

use super::*;
use crate::data::{Outcome, SettingKind};
use crate::sample;

fn text(comparison: &Comparison) -> String {
    verdict(comparison).join("\n")
}

#[track_caller]
fn assert_says(comparison: &Comparison, part: &str) {
    assert!(text(comparison).contains(part), "{}", text(comparison));
}

/// Sync, async and one worker, which reach the target after these times, with the same examples and final accuracy.
fn with_times(times: [f64; 3], jitters: &[f64]) -> Comparison {
    let mut comparison = sample::comparison(3, jitters.len() as u64);
    for ((mode, seconds), name) in comparison.modes.iter_mut().zip(times).zip(["sync", "async", "alone"]) {
        (mode.name, mode.is_baseline) = (name.into(), name == "alone");
        mode.workers = if mode.is_baseline { 1 } else { 4 };
        sample::set_setting(mode, "simulate", "on", SettingKind::Cluster);
        for (run, jitter) in mode.runs.iter_mut().zip(jitters) {
            let (at_target, at_end) = (run.at_target.as_mut().unwrap(), run.at_end.as_mut().unwrap());
            (at_target.seconds, at_target.gradient_evaluations) = (seconds + jitter, 1e5);
            (at_end.accuracy, at_end.seconds, run.time_split) = (0.98, 4.8 * seconds, None);
        }
    }
    comparison
}

#[test]
fn the_answer_is_followed_by_its_causes() {
    let mut comparison = with_times([4200.0, 3120.0, 2460.0], &[0.0]);
    let run = &mut comparison.modes[1].runs[0];
    run.at_target.as_mut().unwrap().gradient_evaluations *= 1.3;
    let total_s = run.at_end.as_ref().unwrap().seconds;
    run.time_split = Some(TimeSplit { compute_s: 0.19 * total_s, network_s: 0.81 * total_s, wait_s: 0.0 });
    run.is_bandwidth_bound = true;
    assert_eq!(
        verdict(&comparison),
        [
            "Stay on one machine: it reaches 97% test accuracy in 41.0 min. On 4 machines, async needs 52.0 min and \
             sync 70.0 min.",
            "Async spends 81% of its time on the network (it exchanges 1.6 MB per push over a slow link), and needs \
             1.3 times the examples."
        ]
    );
}

#[test]
fn a_speedup_above_the_number_of_workers_is_explained_by_the_single_worker() {
    assert_eq!(verdict(&with_times([10.0, 20.0, 44.0], &[0.0])).len(), 1);
    let mut comparison = with_times([10.0, 20.0, 120.0], &[0.0]);
    assert_says(
        &comparison,
        "Sync gains more than its 4 workers can explain: one worker computes 3.0 times as long",
    );
    comparison.modes[2].runs[0].at_target.as_mut().unwrap().gradient_evaluations *= 3.0;
    assert_says(&comparison, "one worker needs 3.0 times the examples, which may be due to chance");
}

#[test]
fn times_that_cover_only_a_part_of_a_run_explain_nothing() {
    let mut comparison = with_times([30.0, 20.0, 10.0], &[0.0]);
    comparison.modes[0].runs[0].time_split = Some(TimeSplit { compute_s: 1.0, network_s: 9.0, wait_s: 0.0 });
    assert_eq!(verdict(&comparison).len(), 1);
}

#[test]
fn a_row_that_misses_the_target_with_some_seeds_cannot_win() {
    let mut comparison = with_times([10.0, 20.0, 40.0], &[-0.1, 0.0, 0.1]);
    assert_says(
        &comparison,
        "Use sync: it reaches 97% test accuracy in 10.0 s, 4.0 times as fast as one worker.",
    );
    comparison.modes[0].runs[0].at_target = None;
    assert_says(&comparison, "Use async: ");
    assert_says(&comparison, "Sync reaches it with only 2 of 3 seeds.");
    comparison.modes[0].runs.iter_mut().for_each(|run| run.at_target = None);
    assert_says(&comparison, "Sync does not reach it, and ends at 98.00%.");
    assert_says(&comparison, "Sync needs more than 4.8 times the examples");
}

#[test]
fn a_difference_within_the_noise_is_a_tie() {
    let tie = "Sync (10.0 s) and async (10.9 s) tie in reaching 97% test accuracy. One worker needs 40.0 s.";
    assert_says(&with_times([10.0, 10.9, 40.0], &[0.0]), tie);
    assert_says(&with_times([10.0, 10.9, 40.0], &[-1.0, 0.0, 1.0]), tie);
    assert_says(&with_times([10.0, 11.1, 40.0], &[0.0]), "Use sync");
    assert_says(&with_times([10.0, 10.9, 40.0], &[-0.1, 0.0, 0.1]), "Use sync");
    let alone = "Stay on one machine: it reaches 97% test accuracy in 10.5 s, and ties with sync (10.0 s).";
    assert_says(&with_times([10.0, 20.0, 10.5], &[0.0]), alone);
}

#[test]
fn a_time_that_is_only_a_bound_can_win_but_cannot_lose() {
    let mut comparison = with_times([10.0, 30.0, 20.0], &[0.0]);
    comparison.modes[0].runs[0].target_is_upper_bound = true;
    assert_says(&comparison, "Use sync: it reaches 97% test accuracy in at most 10.0 s.");
    comparison.modes[0].runs[0].target_is_upper_bound = false;
    comparison.modes[1].runs[0].target_is_upper_bound = true;
    assert_says(&comparison, "undecided between sync (10.0 s) and async (at most 30.0 s)");
    comparison.modes[1].runs[0].target_is_upper_bound = false;
    comparison.modes[1].runs[0].time_includes_loading = true;
    assert_says(&comparison, "undecided between sync (10.0 s) and async (30.0 s)");
}

#[test]
fn a_better_final_result_than_the_winner_has_is_named() {
    let mut comparison = with_times([10.0, 20.0, 40.0], &[0.0]);
    comparison.modes[1].runs[0].at_end.as_mut().unwrap().accuracy = 0.984;
    assert!(!text(&comparison).contains("best"));
    comparison.modes[1].runs[0].at_end.as_mut().unwrap().accuracy = 0.99;
    assert_says(&comparison, "Async ends with the best test accuracy, 99.00%, against 98.00% for sync.");
}

#[test]
fn a_result_from_before_the_end_is_not_shown_and_cannot_lose() {
    let mut comparison = Comparison { target: None, ..sample::comparison(2, 1) };
    let run = &mut comparison.modes[1].runs[0];
    (run.examples_applied, run.examples_unevaluated, run.at_end.as_mut().unwrap().accuracy) =
        (100, 40, f64::NAN);
    assert_says(&comparison, "The best final test accuracy is undecided between sync (");
    assert_says(&comparison, "sync:backup=1 (no final value)");
}

#[test]
fn pooling_the_data_is_not_recommended_instead_of_federated_modes() {
    let mut comparison = with_times([20.0, 30.0, 10.0], &[0.0]);
    comparison.modes[..2].iter_mut().for_each(|mode| mode.clients = Some(10));
    assert_says(
        &comparison,
        "Use sync: it reaches 97% test accuracy in 20.0 s. One worker with all the data needs 10.0 s",
    );
}

#[test]
fn missing_results_are_named() {
    let mut comparison = sample::comparison(1, 1);
    comparison.modes[0].runs[0].outcome = Outcome::Failed { reason: "killed".into() };
    assert_says(&comparison, "No run of sync completed (seed 1 failed: killed).");
    comparison.modes.clear();
    assert_eq!(text(&comparison), "No modes were run.");
}

#[test]
fn a_sweep_over_workers_has_one_answer_and_any_other_has_one_for_each_value() {
    let mut comparison = sample::sweep(&[2, 4, 8], 1);
    for (mode, seconds) in comparison.modes.iter_mut().zip([40.0, 30.0, 20.0, 10.5, 25.0, 10.0]) {
        mode.runs[0].at_target.as_mut().unwrap().seconds = seconds;
    }
    assert_says(
        &comparison,
        "Use async on 4 workers: it reaches 97% test accuracy in 10.5 s. That is a tie with async on 8 workers (10.0 s). \
         Sync on 4 workers needs 20.0 s.",
    );
    comparison.sweep.as_mut().unwrap().flag = "servers".into();
    assert_says(&comparison, "At servers=2, async is the fastest (30.0 s)");
    assert_says(&comparison, "At servers=8, async is the fastest (10.0 s)");
}
