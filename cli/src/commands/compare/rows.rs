//! Lists the rows of a comparison, and runs each of them with every seed.

use std::collections::BTreeMap;

use windlass_common::plan::Mode;
use windlass_process::Outcome;
use windlass_runs::ModeName;
use windlass_runs::record::RunRecord;
use windlass_runs::reporting::{Row, Run};

use super::countdown::Kind;
use super::experiment::Experiment;
use super::runner::Runner;
use super::setup::{Candidate, Setup};
use super::tuning::Tuned;

/// A row of the report, with what it takes to run it.
pub(super) struct PlannedRow<'a> {
    pub(super) row: Row,
    pub(super) candidate: &'a Candidate,
    pub(super) lr: Option<f64>,
    /// The trial that is also the row's run with the first seed.
    trial: Option<Run>,
}

/// Each candidate at its tuned or common learning rate, followed by the same at those of `--mode-lrs`.
pub(super) fn plan(setup: &Setup, tuned: Vec<Option<Tuned>>) -> Outcome<Vec<PlannedRow<'_>>> {
    let (mut rows, mut tuned) = (Vec::<PlannedRow>::new(), tuned.into_iter());
    for candidate in &setup.candidates {
        let (lr, mut tuning, mut trial) = match tuned.next().flatten() {
            Some(Tuned { lr, tuning, run, .. }) => (Some(lr), tuning, run),
            // The modes may have their learning rates only from `--set`.
            None if candidate.is_baseline && setup.is_script() => (
                rows.iter().find(|row| row.candidate.group == candidate.group).and_then(|row| row.lr),
                None,
                None,
            ),
            None => (candidate.conditions.untuned_lr(candidate.mode)?, None, None),
        };
        let mut lrs = vec![lr];
        for (row, lr) in &setup.flags.mode_lrs {
            if !candidate.is_baseline && candidate.mode.is_called(row) && !lrs.contains(&Some(*lr)) {
                lrs.push(Some(*lr));
            }
        }
        for (index, lr) in lrs.into_iter().enumerate() {
            let row = Row {
                name: candidate.name.clone(),
                sweep_value: candidate.sweep_value.clone(),
                is_named: candidate.mode.row_name.is_some(),
                has_own_lr: index > 0 || tuning.is_some(),
                tuning: tuning.take(),
                is_baseline: candidate.is_baseline,
                runs: Vec::new(),
            };
            rows.push(PlannedRow { row, candidate, lr, trial: trial.take() });
        }
    }
    Ok(rows)
}

/// The number of runs besides the trials.
pub(super) fn count(setup: &Setup) -> Outcome<usize> {
    let runs = plan(setup, Vec::new())?.len() * setup.seeds().len();
    Ok(runs - setup.candidates.iter().filter(|it| it.is_tuned && setup.is_script()).count())
}

/// Runs all rows with one seed before the next, so that a change in the machine's speed affects every mode.
///
/// # Errors
/// As [`Runner::run`].
pub(super) async fn run(mut rows: Vec<PlannedRow<'_>>, runner: &mut Runner<'_>) -> Outcome<Vec<Row>> {
    let (setup, mut rounds) = (runner.setup, BTreeMap::<usize, Rounds>::new());
    let needs_rounds = |row: &PlannedRow| {
        setup.is_script() && matches!(row.candidate.mode.name, ModeName::Fedbuff | ModeName::Fedasync)
    };
    let mut order = Vec::from_iter(&mut rows);
    order.sort_by_key(|row| needs_rounds(row));
    for seed in setup.seeds() {
        for planned in &mut order {
            let (group, mut trial) = (planned.candidate.group, planned.trial.take());
            let mut experiment = setup.experiment(planned.candidate, planned.lr, seed)?;
            if let Some(rounds) = rounds.get(&group).filter(|_| needs_rounds(planned)) {
                experiment.config.client_updates = Some(rounds.client_updates);
                experiment.config.settings.optimization.evaluate_every = rounds.examples_each;
                trial = None;
            }
            let label = format!("{}, seed {seed}", planned.candidate.label(planned.lr));
            let run = match adopt(trial, &experiment).await? {
                Some(run) => run,
                None => runner.run(&experiment, Kind::Reported, &label).await?,
            };
            if let Some(record) = run.record() {
                planned.row.annotate(record)?;
                Rounds::of(record).into_iter().for_each(|found| _ = rounds.entry(group).or_insert(found));
            }
            planned.row.runs.push(run);
        }
    }
    Ok(rows.into_iter().map(|planned| planned.row).collect())
}

/// Moves a trial to the reported runs, unless a row for another value of the sweep has done so.
async fn adopt(trial: Option<Run>, experiment: &Experiment) -> Outcome<Option<Run>> {
    let mut trial = trial.filter(|run| run.record().is_none_or(|record| record.directory.exists()));
    if let Some(record) = trial.as_mut().and_then(Run::record_mut) {
        record.directory = experiment.adopt(&record.directory).await?;
    }
    Ok(trial)
}

/// The budget and the evaluation interval that `train_clients` gets in the modes without rounds. Only the script knows
/// its rounds and its clients' data, so these come from its first `fedavg` run.
struct Rounds {
    client_updates: u64,
    examples_each: Option<u64>,
}

impl Rounds {
    fn of(record: &RunRecord) -> Option<Self> {
        // A script with a strategy trains for its own epochs in every mode.
        let (Mode::Fedavg(plan), None) = (&record.plan.mode, record.plan.training.share) else { return None };
        let each = record.summary.as_ref().and_then(|summary| summary.examples.checked_div(summary.rounds));
        Some(Self {
            client_updates: plan.rounds.saturating_mul(plan.cohort.into()),
            examples_each: each.filter(|&examples| examples > 0),
        })
    }
}
