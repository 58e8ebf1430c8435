//! Tunes each row's learning rate, by the ranking metric on held-out examples.

use std::collections::BTreeSet;
use std::path::PathBuf;

use windlass_common::metric::{ACCURACY, LOSS, Metric};
use windlass_process::Outcome;
use windlass_report::{LearningRateChoice, LearningRateSearch, Outcome as RunStatus, find_crossing};
use windlass_runs::ModeName;
use windlass_runs::record::{RunRecord, VALIDATION_PREFIX};
use windlass_runs::reporting::Run;
use windlass_runs::run_dir::TRIALS;

use super::countdown::Kind;
use super::experiment::Experiment;
use super::runner::Runner;
use super::search::{self, DECADE, HALF, Score, Search, Start, THIRD, Trial, shifted};
use super::setup::{Candidate, Setup};

/// By default, one in this many training examples is held out, up to a limit.
const VALIDATION_PARTS: u64 = 5;
/// The usual number of trials of a search that starts from a neighbor.
const TRIALS_FROM_NEIGHBOR: usize = 4;

/// The result of a row's search.
pub(super) struct Tuned {
    pub(super) lr: f64,
    /// `None` if no trial has a result.
    pub(super) tuning: Option<LearningRateSearch>,
    /// The trial of a script, which is also its run with the first seed.
    pub(super) run: Option<Run>,
    score: Option<Score>,
}

/// All trials of a comparison so far.
#[derive(Default)]
pub(super) struct Tuner {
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

/// The tuned candidates in the order of their searches, each with the one whose result it starts from. Neither depends on
/// the order of `--modes`, and no mode with reproducible results starts from one without.
fn schedule(setup: &Setup) -> Vec<(usize, Option<usize>)> {
    let all = &setup.candidates;
    let mut order = Vec::from_iter((0..all.len()).filter(|&index| all[index].is_tuned));
    order.sort_by_key(|&index| {
        let Candidate { group, is_baseline, mode, .. } = all[index];
        let is_exact = mode.name == ModeName::Sync && mode.parameter.is_none();
        (group, is_baseline, !is_exact, mode.name != ModeName::Fedavg, mode.to_string())
    });
    let neighbor = |position: usize| {
        let (own, earlier) = (&all[order[position]], &order[..position]);
        let at_previous_value = earlier.iter().rfind(|&&other| all[other].name == own.name);
        // The modes of a built-in model can have different optimizers.
        at_previous_value.or(earlier.first().filter(|_| setup.is_script())).copied()
    };
    let follows_neighbors = setup.flags.grid.is_empty() && !setup.groups[0].conditions.has_own_lr();
    (0..order.len()).map(|at| (order[at], neighbor(at).filter(|_| follows_neighbors))).collect()
}

/// The number of trials that all searches usually take.
pub(super) fn expected_trials(setup: &Setup) -> usize {
    schedule(setup).iter().map(|(_, neighbor)| usual_trials(setup, neighbor.is_some())).sum()
}

fn usual_trials(setup: &Setup, has_neighbor: bool) -> usize {
    match setup.flags.grid.len() {
        _ if has_neighbor => TRIALS_FROM_NEIGHBOR,
        0 if setup.groups[0].conditions.has_own_lr() => TRIALS_FROM_NEIGHBOR,
        // The default grids are usually extended once, and a script's is then refined.
        0 => 5 + usize::from(setup.is_script()),
        given => given,
    }
}

impl Tuner {
    /// Returns the result for each candidate that has `--lr auto`.
    pub(super) async fn tune(&mut self, runner: &mut Runner<'_>) -> Outcome<Vec<Option<Tuned>>> {
        let setup = runner.setup;
        let mut tuned = Vec::from_iter(setup.candidates.iter().map(|_| None::<Tuned>));
        for (index, neighbor) in schedule(setup) {
            let candidate = &setup.candidates[index];
            let is_coarse = setup.is_script() && setup.flags.grid.is_empty();
            let (start, coarse_step) = match neighbor.and_then(|other| tuned[other].as_ref()) {
                Some(&Tuned { lr, score: Some(Score { metric, .. }), .. }) => {
                    (Start::Neighbor { lr, metric }, HALF)
                }
                // The script's author has already searched for a similar row.
                _ if is_coarse && candidate.conditions.has_own_lr() => {
                    (Start::Neighbor { lr: 1.0, metric: f64::MIN }, HALF)
                }
                _ => (Start::Grid(grid(setup, candidate)?), DECADE),
            };
            let search = Search { start, step: if is_coarse { coarse_step } else { THIRD } };
            runner.countdown.begin_search(usual_trials(setup, neighbor.is_some()));
            tuned[index] = Some(self.search(candidate, &search, runner).await?);
            runner.countdown.end_search();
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
            // A logged `loss` would be taken for the training loss.
            let prefix = if name == plain { "" } else { "test_" };
            self.warnings.push(format!(
                "The learning rates were chosen by the same {name} that is reported, which flatters every \
                 mode. To tune on separate data, have the script report both {VALIDATION_PREFIX}{plain} and \
                 {prefix}{plain}. [test-overlap]"
            ));
        }
        self.warnings
    }

    async fn search(
        &mut self,
        candidate: &Candidate,
        search: &Search,
        runner: &mut Runner<'_>,
    ) -> Outcome<Tuned> {
        let (setup, mut runs, mut trials) = (runner.setup, Vec::<Run>::new(), Vec::<Trial>::new());
        let mut has_failed = false;
        while let Some(lr) = search.next(&trials).filter(|_| !has_failed) {
            let experiment = trial(setup, candidate, lr)?;
            self.validation_examples = experiment.config.settings.data.validation;
            let run = runner
                .run(&experiment, Kind::Trial, &format!("tuning {}", candidate.label(Some(lr))))
                .await?;
            // Any other failure would recur with every learning rate.
            has_failed = !matches!(
                run.record().map(|it| &it.status),
                Some(RunStatus::Completed | RunStatus::Diverged { .. })
            );
            run.record().into_iter().for_each(|record| self.add_cost(record));
            runs.push(run);
            trials.push((lr, None));
            // This can change the earlier results.
            RunRecord::agree_on_percent(runs.iter_mut().filter_map(Run::record_mut).collect());
            for (trial, run) in trials.iter_mut().zip(&runs) {
                trial.1 = run.record().and_then(|record| self.score(setup, record));
            }
        }
        self.lrs.extend(trials.iter().map(|(lr, _)| lr));
        let (best, last, row) = (search::best(&trials), trials.len() - 1, candidate.label(None));
        let (mut lr, score) = trials[best.unwrap_or(last)];
        if best.is_some() && has_failed {
            self.warnings.push(format!(
                "The search for {row} ended early, because the trial of {} failed or timed out. Fix that, \
                 or choose other learning rates with `--grid`. [untuned-learning-rate]",
                candidate.label(Some(trials[last].0))
            ));
        } else if best.is_none() && !setup.is_script() {
            self.warnings.push(format!(
                "Every trial of {row} failed, so it has the default learning rate. [untuned-learning-rate]"
            ));
            lr = candidate.conditions.untuned_lr(candidate.mode)?.unwrap_or(lr);
        }
        let run = runs.swap_remove(best.unwrap_or(last));
        let tuning = best.map(|_| {
            let is_by_loss =
                self.script_metric.as_ref().is_some_and(|(name, _)| !name.ends_with(&setup.metric.name));
            let metric = if is_by_loss { Metric::standard(LOSS) } else { setup.metric.clone() };
            trials.sort_by(|a, b| a.0.total_cmp(&b.0));
            let value = |&(lr, score): &Trial| (lr, score.map(|score| metric.oriented(score.metric)));
            LearningRateSearch { trials: trials.iter().map(value).collect(), metric }
        });
        Ok(Tuned { lr, tuning, run: setup.is_script().then_some(run), score })
    }

    fn add_cost(&mut self, record: &RunRecord) {
        if let Some(end) = record.result(None, None).at_end
            && self.directories.insert(record.directory.clone())
        {
            self.examples += end.gradient_evaluations;
            self.seconds += end.seconds;
        }
    }

    /// The result of a trial, unless it has diverged or failed.
    fn score(&mut self, setup: &Setup, record: &RunRecord) -> Option<Score> {
        let last = record.final_metrics()?;
        let [metric, loss] = match setup.is_script() {
            true => self.metrics_of_script(record)?,
            false => last.loss.map(|_| [setup.metric.clone(), Metric::standard(LOSS)])?,
        };
        // Only the reported accuracy has been converted to a fraction.
        let is_percent =
            record.is_in_percent && metric.name.strip_prefix(VALIDATION_PREFIX) == Some(ACCURACY);
        let scale = if is_percent { 100.0 } else { 1.0 };
        let (value, loss) = (metric.value_in(last)? / scale, loss.value_in(last));
        // Within a mode, the examples stand for the time, and do not depend on the load of the machine.
        let target =
            setup.flags.target.filter(|_| setup.is_script() && metric.name.ends_with(&setup.metric.name));
        let crossing = target
            .and_then(|target| find_crossing(&record.result(None, None).curve, &metric, target * scale));
        (value.is_finite() && loss.is_none_or(f64::is_finite)).then(|| Score {
            speed: crossing.map(|crossing| -crossing.cost.gradient_evaluations),
            metric: metric.oriented(value),
            fit: loss.map(|loss| -loss),
        })
    }

    /// The metric and the loss on a script's validation set, or else those that the report shows.
    fn metrics_of_script(&mut self, record: &RunRecord) -> Option<[Metric; 2]> {
        let (last, shown) = (record.final_metrics()?, [record.shown_metric(), Metric::standard(LOSS)]);
        let [metric, loss] =
            shown.clone().map(|it| Metric { name: format!("{VALIDATION_PREFIX}{}", it.name), ..it });
        // Without `--metric`, a script need not validate its accuracy.
        let choices = [Some(metric), record.plan.metric.is_none().then(|| loss.clone())];
        let on_validation = choices.into_iter().flatten().find(|it| it.value_in(last).is_some());
        let is_separate = on_validation.is_some() && !record.reports_validation();
        let chosen = on_validation.map_or(shown, |metric| [metric, loss]);
        self.script_metric = Some((chosen[0].name.clone(), is_separate));
        Some(chosen)
    }
}

/// The learning rates that are tried first, if no similar row has been tuned.
pub(super) fn grid(setup: &Setup, candidate: &Candidate) -> Outcome<Vec<f64>> {
    Ok(match candidate.conditions.untuned_lr(candidate.mode)?.filter(|_| setup.flags.grid.is_empty()) {
        Some(lr) if setup.is_script() => [-DECADE, 0.0, DECADE].map(|decades| shifted(lr, decades)).into(),
        Some(lr) => (-1..=2).map(|steps| shifted(lr, THIRD * f64::from(steps))).collect(),
        None if candidate.conditions.has_own_lr() => sorted([&setup.flags.grid[..], &[1.0]].concat()),
        None => sorted(setup.flags.grid.clone()),
    })
}

/// A run with the first seed. That of a built-in model is shorter, and is evaluated on a validation set.
pub(super) fn trial(setup: &Setup, candidate: &Candidate, lr: f64) -> Outcome<Experiment> {
    let mut run = setup.experiment(candidate, Some(lr), setup.seeds()[0])?;
    let directory = setup.out.join(TRIALS).join(run.directory.file_name().unwrap_or_default());
    if setup.is_script() {
        // Only the script could shorten its run, or hold out examples.
        return Ok(Experiment { directory, adopted_as: Some(run.directory), ..run });
    }
    let (group, settings) = (&setup.groups[candidate.group], &mut run.config.settings);
    let held_out_max = group.conditions.family().unwrap_or_default().validation_max();
    let held_out = (group.examples / VALIDATION_PARTS).clamp(1, held_out_max);
    settings.data.validation = group.conditions.validation.unwrap_or(held_out);
    settings.federated.rounds = None;
    settings.optimization.epochs = Some(setup.trial_epochs(group));
    settings.optimization.evaluate_every = Some(windlass_common::plan::EVALUATE_NEVER);
    run.config.budget = None;
    Ok(Experiment { directory, ..run })
}

fn sorted(mut lrs: Vec<f64>) -> Vec<f64> {
    lrs.sort_by(f64::total_cmp);
    lrs.dedup();
    lrs
}
