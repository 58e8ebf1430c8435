//! Compares training modes on the same model, data, seeds and budget, one run at a time.

mod baselines;
mod report;
mod setup;
mod tuning;

use windlass_common::exit::Exit;
use windlass_report::{ModeResult, Outcome as RunStatus, RateChoice, RunResult};

use crate::args::{CompareFlags, Given, LearningRate};
use crate::error::{Failure, Outcome};
use crate::launcher::experiment::failed_run;
use crate::launcher::signals::Interrupts;
use crate::ui::format::{percent, time};
use crate::ui::remark;
use crate::ui::summary::overrun_warning;
use report::Results;
use setup::{Row, RowKind, Setup};

/// Runs `windlass compare`. A run that fails is a row of the report, not an error.
pub(super) async fn run(flags: CompareFlags, given: Given) -> Outcome<()> {
    let interrupts = &mut Interrupts::listen()?;
    let setup = Setup::new(flags, given)?;
    let (rows, lr_choice) = rows(&setup, interrupts).await?;
    let mut results = run_rows(&setup, &rows, interrupts).await?;
    if !setup.flags.no_baselines {
        match baselines::load_or_train(&results.first, setup.common_lr, &setup.out, interrupts).await {
            Ok(baselines) => results.baselines = baselines,
            Err(failure) if failure.exit == Exit::Interrupted => return Err(failure),
            Err(failure) => results.warnings.push(format!("the baselines failed: {}", failure.message())),
        }
    }
    report::write(&setup, results, lr_choice)
}

/// Each mode at the common learning rate, followed by the same mode at its own if it has one.
async fn rows(setup: &Setup, interrupts: &mut Interrupts) -> Outcome<(Vec<Row>, RateChoice)> {
    let mut rows = setup.common_rows();
    if setup.workload.script().is_some() {
        rows.extend(setup.single_worker_row());
        return Ok((rows, RateChoice::Script));
    }
    let (mut own_lrs, mut choice) =
        (setup.flags.mode_lrs.clone(), RateChoice::Common { rate: setup.common_lr });
    if setup.flags.training.optimization.lr == Some(LearningRate::Auto) {
        let tuned = tuning::tune(setup, interrupts).await?;
        own_lrs.extend(tuned.lrs);
        choice = tuned.choice;
    }
    for (mode, lr) in own_lrs {
        let index = rows.iter().position(|row| row.mode == mode).expect("the setup has checked the modes");
        if !rows.iter().any(|row| (row.mode, row.lr) == (mode, lr)) {
            rows.insert(index + 1, Row { mode, lr, kind: RowKind::TunedLr });
        }
    }
    Ok((rows, choice))
}

async fn run_rows(setup: &Setup, rows: &[Row], interrupts: &mut Interrupts) -> Outcome<Results> {
    let (seeds, is_script) = (setup.seeds(), setup.workload.script().is_some());
    let (mut modes, mut warnings) = (Vec::new(), Vec::new());
    let (mut first, mut first_failure) = (None, None::<Failure>);
    for (row_index, &row) in rows.iter().enumerate() {
        let name = if is_script { row.to_string() } else { format!("{row} at lr {}", row.lr) };
        let mut runs = Vec::new();
        for &seed in &seeds {
            let (run, is_cached) = match setup.experiment(row, seed).run(interrupts).await {
                Ok(result) => {
                    warnings.extend(
                        overrun_warning(&result.summary)
                            .map(|warning| format!("{name}, seed {seed}: {warning}")),
                    );
                    let run = result.for_report(setup.flags.target);
                    first.get_or_insert(result.planned);
                    (run, result.is_cached)
                }
                // If the very first run cannot start, the cause is usually common to all: a flag, or the data. A
                // script, though, may support only some of the modes.
                Err(failure) if failure.exit == Exit::Interrupted => return Err(failure),
                Err(failure) if row_index == 0 && runs.is_empty() && failure.exit != Exit::Run => {
                    return Err(failure);
                }
                Err(failure) => {
                    let run = failed_run(seed, failure.message());
                    first_failure.get_or_insert(failure);
                    (run, false)
                }
            };
            let (number, count) = (row_index * seeds.len() + runs.len() + 1, rows.len() * seeds.len());
            let (outcome, cached) =
                (describe(&run, setup.flags.target), if is_cached { " (cached)" } else { "" });
            remark(&format!("run {number} of {count}: {name}, seed {seed}: {outcome}{cached}"));
            runs.push(run);
        }
        let rate = if is_script { f64::NAN } else { row.lr };
        modes.push(ModeResult {
            name: row.to_string(),
            rate,
            rate_was_chosen: row.kind == RowKind::TunedLr,
            runs,
        });
    }
    let first = first.ok_or_else(|| first_failure.expect("there is at least one run"))?;
    Ok(Results { first, modes, baselines: Vec::new(), warnings })
}

/// The outcome of a run in a few words.
fn describe(run: &RunResult, target: Option<f64>) -> String {
    match (&run.outcome, run.curve.last()) {
        (RunStatus::Completed, Some(end)) => {
            let metric =
                if end.accuracy.is_nan() { format!("loss {:.4}", end.loss) } else { percent(end.accuracy) };
            let to_target = target.map(|target| match &run.at_target {
                Some(cost) => format!(", reached {} after {:.1} s", percent(target), cost.seconds),
                None => format!(", never reached {}", percent(target)),
            });
            format!("{metric} after {:.1} s{}", end.seconds, to_target.unwrap_or_default())
        }
        (RunStatus::Completed, None) => "no evaluation".into(),
        (RunStatus::Diverged { reason }, _) => format!("diverged: {reason}"),
        (RunStatus::TimedOut { after_s }, _) => format!("timed out after {}", time(*after_s as f64)),
        (RunStatus::Failed { reason }, _) => format!("failed: {reason}"),
    }
}
