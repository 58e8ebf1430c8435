//! Tunes each mode's learning rate on a grid, by its accuracy on held-out training examples or by a script's metric.

use std::collections::BTreeSet;
use std::path::PathBuf;

use windlass_common::exit::Exit;
use windlass_common::records::Metrics;
use windlass_report::{LearningRateChoice, LearningRateSearch, Outcome as RunStatus};

use super::rows::TunedLr;
use super::setup::{Group, Setup};
use crate::args::ModeSpec;
use crate::error::Outcome;
use crate::launcher::experiment::Experiment;
use crate::launcher::signals::Interrupts;
use crate::reporting::RunRecord;
use crate::ui::format::percent;
use crate::ui::remark;

/// By default, one in this many training examples is held out, up to a limit.
const VALIDATION_PARTS: u64 = 5;
const VALIDATION_MAX: u64 = 5_000;
/// The ratio between neighbors on the default grid: a third of a decade (McMahan et al. 2017, section 3).
const RATIO: f64 = 2.154_434_690_031_884;
/// The same for a script, whose optimizer is unknown, in such steps.
const DECADE: i32 = 3;
/// The metrics with which a script reports on its validation set.
const VALIDATION_METRICS: [&str; 2] = ["val_accuracy", "val_loss"];
/// How many times a grid may be extended.
const EXTENSIONS_MAX: usize = 3;

/// All trials of a comparison so far.
#[derive(Default)]
pub(super) struct Search {
    lrs: Vec<f64>,
    validation_examples: u64,
    /// The trials that count toward the cost. In a sweep, one may serve several values.
    directories: BTreeSet<PathBuf>,
    examples: f64,
    seconds: f64,
    warnings: Vec<String>,
    /// The metric of a script that has chosen, and whether the report shows another one.
    script_metric: Option<(&'static str, bool)>,
}

/// A learning rate, with the validation accuracy and loss that it gave unless its run failed. One of the two is NaN
/// if a script does not report it.
type Trial = (f64, Option<(f64, f64)>);

impl Search {
    /// Tunes the modes of a group that have `--lr auto`. A mode whose trials all fail stays untuned.
    pub(super) async fn tune(
        &mut self,
        setup: &Setup,
        group: &Group,
        interrupts: &mut Interrupts,
    ) -> Outcome<Vec<TunedLr>> {
        let mut tuned = Vec::new();
        for &mode in group.conditions.modes().iter().filter(|&&mode| group.conditions.is_tuned(mode)) {
            let trials = self.search(setup, group, mode, interrupts).await?;
            self.lrs.extend(trials.iter().map(|(lr, _)| lr));
            match trials[best_index(&trials)] {
                (lr, Some(_)) => {
                    let trials = trials
                        .iter()
                        .map(|(lr, result)| {
                            (*lr, result.map(|(accuracy, _)| accuracy).filter(|it| !it.is_nan()))
                        })
                        .collect();
                    tuned.push(TunedLr { mode, lr, tuning: LearningRateSearch { trials } });
                }
                (_, None) => self
                    .warnings
                    .push(format!("Every trial of {mode} failed, so it has the default learning rate.")),
            }
        }
        Ok(tuned)
    }

    /// What the search tried and cost; `None` if there was none.
    pub(super) fn summary(&self) -> Option<LearningRateChoice> {
        let grid = sorted(self.lrs.clone());
        let (validation_examples, seconds) = (self.validation_examples, self.seconds);
        (!grid.is_empty()).then_some(LearningRateChoice::Auto {
            grid,
            validation_examples,
            script_metric: self.script_metric.map(|(name, _)| format!("the script's {name}")),
            gradient_evaluations: self.examples as u64,
            seconds,
        })
    }

    pub(super) fn into_warnings(mut self) -> Vec<String> {
        if let Some((name, false)) = self.script_metric {
            self.warnings.push(format!(
                "The learning rates were chosen by the same {name} that is reported, which flatters every mode. To tune \
                 on separate data, have the script report both val_accuracy and accuracy."
            ));
        }
        self.warnings
    }

    /// Tries the grid, and extends it while the best learning rate is at one of its ends. A grid of decades is then
    /// refined around the best one.
    async fn search(
        &mut self,
        setup: &Setup,
        group: &Group,
        mode: ModeSpec,
        interrupts: &mut Interrupts,
    ) -> Outcome<Vec<Trial>> {
        let mut trials = Vec::<Trial>::new();
        let mut try_all = async |lrs: Vec<f64>, trials: &mut Vec<Trial>| {
            for lr in lrs {
                let result = self.run(&trial(setup, group, mode, lr)?, interrupts).await?;
                let outcome = match result {
                    Some((accuracy, loss)) if accuracy.is_nan() => format!("loss {loss:.4}"),
                    Some((accuracy, _)) => percent(accuracy),
                    None => "no result".into(),
                };
                let value = group.sweep_value.iter().fold(String::new(), |_, value| format!(" at {value}"));
                remark(&format!("tuning {mode}{value}: lr {lr} gives {outcome}"));
                trials.push((lr, result));
            }
            trials.sort_by(|a, b| a.0.total_cmp(&b.0));
            Outcome::Ok(())
        };
        try_all(grid(setup, group, mode)?, &mut trials).await?;
        let step = if is_by_decades(setup, group) { DECADE } else { 1 };
        for _ in 0..EXTENSIONS_MAX {
            let (best, last) = (best_index(&trials), trials.len() - 1);
            let ends = [(0, -step), (last, step)].into_iter().filter(|(end, _)| *end == best);
            try_all(ends.map(|(end, step)| neighbor(trials[end].0, step)).collect(), &mut trials).await?;
        }
        if let (DECADE, (best, Some(_))) = (step, trials[best_index(&trials)]) {
            try_all([-0.5, 0.5].map(|decades| rounded(best * 10_f64.powf(decades))).into(), &mut trials)
                .await?;
        }
        Ok(trials)
    }

    async fn run(&mut self, trial: &Experiment, interrupts: &mut Interrupts) -> Outcome<Option<(f64, f64)>> {
        self.validation_examples = trial.config.settings.data.validation;
        let ended = match trial.run(interrupts).await {
            // A script that has run before may not support this mode or this learning rate.
            Err(failure) if failure.exit == Exit::Run && self.script_metric.is_some() => return Ok(None),
            ended => ended?,
        };
        let record = RunRecord::read(&ended.directory)?;
        if let (Some(end), true) =
            (record.result(None, None).at_end, self.directories.insert(ended.directory))
        {
            self.examples += end.gradient_evaluations;
            self.seconds += end.seconds;
        }
        let Some(metrics) = record.final_metrics().filter(|_| ended.status == RunStatus::Completed) else {
            return Ok(None);
        };
        let is_script = trial.config.script_lr.is_some();
        let pair = if is_script {
            self.of_script(metrics, record.has_logged_metrics())
        } else {
            [metrics.accuracy, metrics.loss]
        };
        let is_valid = pair.iter().flatten().all(|it| it.is_finite())
            && if is_script { pair != [None; 2] } else { !pair.contains(&None) };
        Ok(is_valid.then(|| pair.map(|it| it.unwrap_or(f64::NAN)).into()))
    }

    /// The accuracy and the loss on a script's validation set, or else those that the report shows.
    fn of_script(&mut self, metrics: &Metrics, is_logged: bool) -> [Option<f64>; 2] {
        let (validation, reported) = (
            VALIDATION_METRICS.map(|name| metrics.metrics.get(name).copied()),
            [metrics.accuracy, metrics.loss],
        );
        let has_validation = validation != [None; 2];
        let (pair, names) =
            if has_validation { (validation, VALIDATION_METRICS) } else { (reported, ["accuracy", "loss"]) };
        // A script that logs only validation metrics is also reported by them.
        let shown = usize::from(reported[0].is_none());
        let is_separate = has_validation && (!is_logged || reported[shown] != validation[shown]);
        let was_separate = self.script_metric.is_some_and(|(_, is_separate)| is_separate);
        self.script_metric = Some((names[usize::from(pair[0].is_none())], is_separate || was_separate));
        pair
    }
}

fn is_by_decades(setup: &Setup, group: &Group) -> bool {
    group.conditions.has_lr_placeholder() && setup.flags.grid.is_empty()
}

/// The learning rates that are tried first.
pub(super) fn grid(setup: &Setup, group: &Group, mode: ModeSpec) -> Outcome<Vec<f64>> {
    Ok(match group.conditions.untuned_lr(mode)? {
        Some(lr) if is_by_decades(setup, group) => {
            (-1..=1).map(|steps| neighbor(lr, DECADE * steps)).collect()
        }
        Some(lr) if setup.flags.grid.is_empty() => (-1..=2).map(|steps| neighbor(lr, steps)).collect(),
        _ => sorted(setup.flags.grid.clone()),
    })
}

/// A shorter run of a mode with the first seed, whose final model is evaluated on the validation set.
pub(super) fn trial(setup: &Setup, group: &Group, mode: ModeSpec, lr: f64) -> Outcome<Experiment> {
    let mut config = group.conditions.config(mode, Some(lr))?;
    let experiment =
        |config| setup.experiment(config, "rates", &setup.run_name(group, mode, Some(lr)), setup.seeds()[0]);
    if config.script_lr.is_some() {
        // Only the script could shorten its run, or hold out examples.
        return Ok(experiment(config));
    }
    let epochs = config.budget.take().map_or(1.0, |budget| budget.examples as f64 / group.examples as f64);
    let settings = &mut config.settings;
    let held_out = (group.examples / VALIDATION_PARTS).clamp(1, VALIDATION_MAX);
    settings.data.validation = group.conditions.validation.unwrap_or(held_out);
    settings.federated.rounds = None;
    settings.optimization.epochs =
        Some(setup.flags.grid_epochs.unwrap_or((epochs / 4.0).max(epochs.min(1.0))));
    settings.optimization.evaluate_every = Some(windlass_common::plan::EVALUATE_NEVER);
    Ok(experiment(config))
}

fn sorted(mut lrs: Vec<f64>) -> Vec<f64> {
    lrs.sort_by(f64::total_cmp);
    lrs.dedup();
    lrs
}

/// The highest accuracy wins. Small validation sets often tie, and then the lowest loss wins.
fn best_index(trials: &[Trial]) -> usize {
    let rank =
        |index: usize| trials[index].1.map(|(accuracy, loss)| [accuracy, -loss].map(|it| it.max(f64::MIN)));
    (1..trials.len()).fold(0, |best, index| if rank(index) > rank(best) { index } else { best })
}

/// The learning rate so many thirds of a decade away, rounded to three digits so that directory names stay readable. The
/// series 0.1, 0.215, 0.464, 1 continues without rounding drift.
fn neighbor(lr: f64, steps: i32) -> f64 {
    let in_series = 10_f64.powf((3.0 * lr.log10()).round() / 3.0);
    let exact = RATIO.powi(steps) * if (in_series / lr - 1.0).abs() < 0.01 { in_series } else { lr };
    rounded(exact)
}

fn rounded(lr: f64) -> f64 {
    format!("{lr:.2e}").parse().unwrap_or(lr)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accuracy_decides_and_loss_breaks_ties() {
        assert_eq!(best_index(&[(0.1, Some((0.9, 0.1))), (0.2, Some((0.95, 0.2))), (0.4, None)]), 1);
        assert_eq!(best_index(&[(0.1, None), (0.2, Some((0.9, 0.3))), (0.4, Some((0.9, 0.2)))]), 2);
    }

    #[test]
    fn the_grid_is_extended_by_a_third_of_a_decade() {
        assert_eq!([0.1, 0.215, 0.464, 0.05].map(|lr| neighbor(lr, 1)), [0.215, 0.464, 1.0, 0.108]);
        assert_eq!(neighbor(0.0464, -1), 0.0215);
    }
}
