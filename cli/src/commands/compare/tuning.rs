//! Tunes each mode's learning rate on a grid, by the ranking metric on held-out examples.

use std::collections::BTreeSet;
use std::path::PathBuf;

use windlass_common::exit::Exit;
use windlass_common::metric::{LOSS, Metric};
use windlass_common::records::Metrics;
use windlass_report::{LearningRateChoice, LearningRateSearch, Outcome as RunStatus};

use super::rows::{TunedLr, describe_result};
use super::setup::{Group, Setup};
use crate::args::ModeSpec;
use crate::error::Outcome;
use crate::launcher::experiment::Experiment;
use crate::launcher::signals::Interrupts;
use crate::reporting::RunRecord;
use crate::ui::remark;

/// By default, one in this many training examples is held out, up to a limit.
const VALIDATION_PARTS: u64 = 5;
const VALIDATION_MAX: u64 = 5_000;
/// The limit for models with hashed features, whose data often has few positives.
const HASHED_VALIDATION_MAX: u64 = 50_000;
/// The ratio between neighbors on the default grid: a third of a decade (McMahan et al. 2017, section 3).
const RATIO: f64 = 2.154_434_690_031_884;
/// The same for a script, whose optimizer is unknown, in such steps.
const DECADE: i32 = 3;
/// The prefix of the metrics with which a script reports on its validation set.
const VALIDATION_PREFIX: &str = "val_";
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
    script_metric: Option<(String, bool)>,
}

/// A learning rate, with the validation metric and loss that it gave unless its run failed. One of the two is NaN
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
            match trials[best_index(&setup.metric, &trials)] {
                (lr, Some(_)) => {
                    let trials = trials
                        .iter()
                        .map(|(lr, result)| (*lr, result.map(|(value, _)| value).filter(|it| !it.is_nan())))
                        .collect();
                    tuned.push(TunedLr {
                        mode,
                        lr,
                        tuning: LearningRateSearch { metric: setup.metric.clone(), trials },
                    });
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
            script_metric: self.script_metric.as_ref().map(|(name, _)| format!("the script's {name}")),
            gradient_evaluations: self.examples as u64,
            seconds,
        })
    }

    pub(super) fn into_warnings(mut self) -> Vec<String> {
        if let Some((name, false)) = self.script_metric {
            let plain = name.trim_start_matches(VALIDATION_PREFIX);
            self.warnings.push(format!(
                "The learning rates were chosen by the same {name} that is reported, which flatters every mode. To tune \
                 on separate data, have the script report both {VALIDATION_PREFIX}{plain} and {plain}."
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
                    Some((value, loss)) => describe_result(&setup.metric, value, loss),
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
            let (best, last) = (best_index(&setup.metric, &trials), trials.len() - 1);
            let ends = [(0, -step), (last, step)].into_iter().filter(|(end, _)| *end == best);
            try_all(ends.map(|(end, step)| neighbor(trials[end].0, step)).collect(), &mut trials).await?;
        }
        if let (DECADE, (best, Some(_))) = (step, trials[best_index(&setup.metric, &trials)]) {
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
        let metric = record.plan.ranking_metric();
        // Without `--metric`, a script need not report an accuracy.
        let may_use_loss = is_script && record.plan.metric.is_none();
        let pair = match is_script {
            true => self.of_script(&metric, metrics, may_use_loss, record.has_logged_metrics()),
            false => [metric.value_in(metrics), metrics.loss],
        };
        let is_valid = pair.iter().flatten().all(|it| it.is_finite())
            && can_choose(pair, may_use_loss)
            && (is_script || metrics.loss.is_some());
        Ok(is_valid.then(|| pair.map(|it| it.unwrap_or(f64::NAN)).into()))
    }

    /// The metric and the loss on a script's validation set, or else those that the report shows.
    fn of_script(
        &mut self,
        metric: &Metric,
        metrics: &Metrics,
        may_use_loss: bool,
        is_logged: bool,
    ) -> [Option<f64>; 2] {
        let names = [metric.name.as_str(), LOSS];
        let on_validation = |name: &str| metrics.metrics.get(&format!("{VALIDATION_PREFIX}{name}")).copied();
        let (validation, reported) = (names.map(on_validation), [metric.value_in(metrics), metrics.loss]);
        let has_validation = can_choose(validation, may_use_loss);
        let (pair, prefix) = if has_validation { (validation, VALIDATION_PREFIX) } else { (reported, "") };
        // A script that logs only validation metrics is also reported by them.
        let shown = usize::from(reported[0].is_none());
        let is_separate = has_validation && (!is_logged || reported[shown] != validation[shown]);
        let was_separate = self.script_metric.as_ref().is_some_and(|(_, is_separate)| *is_separate);
        let name = names[usize::from(may_use_loss && pair[0].is_none())];
        self.script_metric = Some((format!("{prefix}{name}"), is_separate || was_separate));
        pair
    }
}

/// Whether a value of the metric and a loss are enough to choose a learning rate.
fn can_choose([value, loss]: [Option<f64>; 2], may_use_loss: bool) -> bool {
    value.is_some() || may_use_loss && loss.is_some()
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
    let held_out_max = if group.is_hashed { HASHED_VALIDATION_MAX } else { VALIDATION_MAX };
    let held_out = (group.examples / VALIDATION_PARTS).clamp(1, held_out_max);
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

/// The best value wins. Small validation sets often tie, and then the lowest loss wins.
fn best_index(metric: &Metric, trials: &[Trial]) -> usize {
    let rank = |index: usize| {
        trials[index].1.map(|(value, loss)| [metric.oriented(value), -loss].map(|it| it.max(f64::MIN)))
    };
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
        assert_eq!(
            best_index(&Metric::default(), &[(0.1, Some((0.9, 0.1))), (0.2, Some((0.95, 0.2))), (0.4, None)]),
            1
        );
        assert_eq!(
            best_index(&Metric::default(), &[(0.1, None), (0.2, Some((0.9, 0.3))), (0.4, Some((0.9, 0.2)))]),
            2
        );
    }

    #[test]
    fn the_grid_is_extended_by_a_third_of_a_decade() {
        assert_eq!([0.1, 0.215, 0.464, 0.05].map(|lr| neighbor(lr, 1)), [0.215, 0.464, 1.0, 0.108]);
        assert_eq!(neighbor(0.0464, -1), 0.0215);
    }
}
