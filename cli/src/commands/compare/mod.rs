//! Implements `windlass compare`: it runs the modes under equal conditions, and reports their run directories.

mod advice;
mod baselines;
mod conditions;
mod countdown;
pub(super) mod experiment;
mod missing_metric;
mod rows;
mod runner;
mod search;
mod setup;
#[cfg(test)]
mod tests;
mod tuning;

use std::path::PathBuf;
use std::sync::Arc;

use windlass_common::exit::Exit;
use windlass_hosts::Cluster;
use windlass_process::{Failure, Outcome};
use windlass_runs::reporting::{self, ReportInput, Row};

use super::independence::{self, Independence};
use super::step_time::Measurement;
use crate::args::{CompareFlags, Given};
use crate::launcher::signals::Interrupts;
use countdown::Countdown;
use experiment::{State, set_state};
use runner::Runner;
use setup::Setup;
use tuning::Tuner;

/// Runs `windlass compare`. A run that fails is a row of the report, and an error only if all do.
pub(super) async fn run(flags: CompareFlags, given: Given, cluster: Option<Arc<Cluster>>) -> Outcome<()> {
    let interrupts = &mut Interrupts::listen()?;
    let mut setup = interrupts.run_blocking(move || Setup::new(flags, &given)).await?;
    cluster.iter().try_for_each(|cluster| setup.place_on(cluster))?;
    let _lock = setup.lock()?;
    setup.collection().check()?;
    independence::check_start(&setup.out)?;
    let mut independence = Independence::new(&setup.out, setup.groups[0].conditions.workload.command());
    let measurement = setup.measure_step_time(interrupts).await?;
    if let Some(Measurement { step_time, record }) = &measurement {
        independence.add(record);
        setup.set_step_time(*step_time);
    }
    let (input, mut directories) = run_all(&setup, independence, interrupts).await?;
    directories.extend(measurement.filter(|_| setup.is_script()).map(|it| it.record.directory));
    let facts = Vec::from_iter(input.rows.iter().map(advice::Facts::of));
    let mut comparison = interrupts.run_blocking(move || reporting::assemble(input)).await?;
    comparison.next_step = advice::next_step(&setup, &comparison, &facts);
    crate::ui::report::write(&comparison, &setup.out)?;
    directories.iter().try_for_each(|directory| set_state(directory, State::Reported))?;
    if let Some(cluster) = cluster {
        cluster.produces(&setup.out);
        interrupts.race(cluster.end_run()).await?;
    }
    if !comparison.has_result() {
        return Err(Failure::new(Exit::Run, "every run of the comparison has failed, diverged or timed out")
            .with_hint("the report gives the reason for each"));
    }
    Ok(())
}

/// Returns what the report needs, and the directories of all runs of a script.
async fn run_all(
    setup: &Setup,
    independence: Independence,
    interrupts: &mut Interrupts,
) -> Outcome<(ReportInput, Vec<PathBuf>)> {
    let trial_length = setup.trial_epochs(&setup.groups[0]) / setup.groups[0].epochs();
    let countdown = Countdown::new(rows::count(setup)?, tuning::expected_trials(setup), trial_length);
    let (mut runner, mut tuner) = (Runner::new(setup, countdown, independence, interrupts), Tuner::default());
    let planned = rows::plan(setup, tuner.tune(&mut runner).await?)?;
    let rows = rows::run(planned, &mut runner).await?;
    if let Some(failure) =
        runner.first_failure.filter(|_| rows.iter().flat_map(Row::records).next().is_none())
    {
        return Err(failure);
    }
    // The best trials have been moved.
    let reported = rows.iter().flat_map(Row::records).map(|record| record.directory.clone());
    let directories = runner.directories.into_iter().chain(reported).filter(|_| setup.is_script()).collect();
    let mut input = ReportInput {
        version: crate::args::VERSION,
        rows,
        target: setup.flags.target,
        sweep: setup.sweep(),
        search: tuner.summary(),
        warnings: tuner.into_warnings(),
        shared_files: runner.independence.shared_files,
        ..ReportInput::default()
    };
    match baselines::train(setup, &input.rows, interrupts).await {
        Ok(baselines) => input.baselines = baselines,
        Err(failure) if failure.exit == Exit::Interrupted => return Err(failure),
        Err(failure) => {
            input.warnings.push(format!("The baselines failed: {}. [failed-baselines]", failure.message()));
        }
    }
    Ok((input, directories))
}
