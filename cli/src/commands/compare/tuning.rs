//! Tunes each mode's learning rate on a grid, by its accuracy on held-out training examples.

use std::time::Instant;

use windlass_report::{Outcome as RunStatus, RateChoice};

use super::setup::{Row, RowKind, Setup};
use crate::args::ModeSpec;
use crate::error::Outcome;
use crate::launcher::experiment::Experiment;
use crate::launcher::signals::Interrupts;
use crate::ui::format::percent;
use crate::ui::remark;

/// The number of training examples that are held out.
const VALIDATION_EXAMPLES: u64 = 5_000;
/// The ratio by which the grid is extended: a third of a decade (McMahan et al. 2017, section 3).
const RATIO: f64 = 2.154_434_690_031_884;
/// How many times a grid may be extended.
const EXTENSIONS_MAX: usize = 3;

/// The best learning rates, and what the search has cost.
pub(super) struct Tuned {
    pub(super) lrs: Vec<(ModeSpec, f64)>,
    pub(super) choice: RateChoice,
}

/// Tries every learning rate of the grid in every mode. While the best one is at an end of the grid, the grid is
/// extended there.
pub(super) async fn tune(setup: &Setup, interrupts: &mut Interrupts) -> Outcome<Tuned> {
    let started = Instant::now();
    let (mut lrs, mut all_tried, mut gradient_evaluations, mut seconds) = (Vec::new(), Vec::new(), 0, 0.0);
    for &mode in &setup.flags.modes {
        let (mut accuracies, mut untried) = (Vec::new(), setup.flags.grid.clone());
        for _ in 0..=EXTENSIONS_MAX {
            for lr in untried.drain(..) {
                let run = trial(setup, mode, lr).run(interrupts).await?.for_report(None);
                gradient_evaluations +=
                    run.at_end.as_ref().map_or(0.0, |end| end.gradient_evaluations) as u64;
                seconds += run.at_end.as_ref().map_or(0.0, |end| end.seconds);
                let accuracy =
                    run.at_end.filter(|_| run.outcome == RunStatus::Completed).map(|end| end.accuracy);
                remark(&format!(
                    "tuning {mode}: lr {lr} gives {}",
                    accuracy.map_or("no result".into(), percent)
                ));
                accuracies.push((lr, accuracy.unwrap_or(f64::NEG_INFINITY)));
            }
            accuracies.sort_by(|a, b| a.0.total_cmp(&b.0));
            match best_index(&accuracies) {
                0 => untried.push(neighbor(accuracies[0].0, -1)),
                last if last + 1 == accuracies.len() => untried.push(neighbor(accuracies[last].0, 1)),
                _ => break,
            }
        }
        lrs.push((mode, accuracies[best_index(&accuracies)].0));
        all_tried.extend(accuracies.iter().map(|(lr, _)| lr));
    }
    all_tried.sort_by(f64::total_cmp);
    all_tried.dedup();
    // Cached trials took their time in an earlier invocation.
    let seconds = f64::max(seconds, started.elapsed().as_secs_f64());
    let choice = RateChoice::Auto {
        grid: all_tried,
        validation_examples: VALIDATION_EXAMPLES,
        gradient_evaluations,
        seconds,
    };
    Ok(Tuned { lrs, choice })
}

/// Of equally good learning rates, the lowest wins.
fn best_index(accuracies: &[(f64, f64)]) -> usize {
    (0..accuracies.len()).rev().max_by(|&a, &b| accuracies[a].1.total_cmp(&accuracies[b].1)).unwrap_or(0)
}

/// The learning rate a third of a decade away, rounded to three digits so that directory names stay readable. The
/// series 0.1, 0.215, 0.464, 1 continues without rounding drift.
fn neighbor(lr: f64, steps: i32) -> f64 {
    let in_series = 10_f64.powf((3.0 * lr.log10()).round() / 3.0);
    let exact = RATIO.powi(steps) * if (in_series / lr - 1.0).abs() < 0.01 { in_series } else { lr };
    format!("{exact:.2e}").parse().unwrap_or(exact)
}

fn trial(setup: &Setup, mode: ModeSpec, lr: f64) -> Experiment {
    let mut trial = setup.experiment(Row { mode, lr, kind: RowKind::TunedLr }, setup.seeds()[0]);
    trial.directory = setup.out.join("rates").join(trial.directory.file_name().unwrap_or_default());
    let settings = &mut trial.config.settings;
    settings.data.validation = VALIDATION_EXAMPLES;
    match &mut settings.federated.rounds {
        Some(rounds) => *rounds = rounds.div_ceil(4),
        None => settings.optimization.epochs = Some(setup.flags.grid_epochs),
    }
    trial
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_learning_rate_wins_and_the_lower_one_breaks_ties() {
        assert_eq!(best_index(&[(0.1, 0.9), (0.2, 0.95), (0.4, f64::NEG_INFINITY)]), 1);
        assert_eq!(best_index(&[(0.1, 0.9), (0.2, 0.9)]), 0);
    }

    #[test]
    fn the_grid_is_extended_by_a_third_of_a_decade() {
        assert_eq!([0.1, 0.215, 0.464, 0.05].map(|lr| neighbor(lr, 1)), [0.215, 0.464, 1.0, 0.108]);
        assert_eq!(neighbor(0.0464, -1), 0.0215);
    }
}
