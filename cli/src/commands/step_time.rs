//! Measures the step time of a simulation, in a short run on one worker.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::StepTime;
use windlass_process::{Failure, OrExit, Outcome, remark};
use windlass_runs::record::RunRecord;

use crate::config::RunConfig;
use crate::launcher::signals::Interrupts;
use crate::launcher::{self, LaunchOptions, Start};

/// The result of a measurement.
pub(super) struct Measurement {
    pub(super) step_time: StepTime,
    /// The run that has made it, whose files a later run may find.
    pub(super) record: RunRecord,
}

impl Measurement {
    pub(super) fn show(&self) {
        remark(&format!("simulating with `--step-time {}`", self.step_time));
    }

    pub(super) fn announce() {
        remark("measuring the step time on one worker; `--step-time` skips this");
    }

    /// Makes the measurement for a single run.
    ///
    /// # Errors
    /// If the run fails before it has timed a step, or on an interruption.
    pub(super) async fn take(
        config: &RunConfig,
        options: &LaunchOptions,
        interrupts: &mut Interrupts,
    ) -> Outcome<Self> {
        // A mistake in the flags should not show only after the measurement.
        config.draft("any")?;
        Self::announce();
        let parent = tempfile::tempdir().or_fail(Exit::System, "could not create a temporary directory")?;
        let directory = parent.path().join("step-time");
        let start = Start::New { name: None, directory: Some(directory.clone()), planned: None };
        let options = LaunchOptions { quiet: true, json: false, ..options.clone() };
        let run = launcher::prepare(&config.for_measurement(), start, options, interrupts).await?;
        match run.execute(interrupts).await {
            Err(failure) if failure.exit == Exit::Interrupted => Err(failure),
            ended => Self::read(&directory, ended.err().map(|failure| failure.message())).inspect(Self::show),
        }
    }

    /// Reads the result from the directory of a run that has ended, with the `failure` if it had one.
    ///
    /// # Errors
    /// If the run has timed no step.
    pub(super) fn read(directory: &Path, failure: Option<String>) -> Outcome<Self> {
        let record = RunRecord::read(directory)?;
        let timed = record.summary.as_ref().map(|summary| summary.step_time).unwrap_or_default();
        let Some(mean_us) = timed.lost_us.checked_div(timed.steps) else {
            let reason = failure.unwrap_or_else(|| "the run has too few steps".into());
            return Err(Failure::new(Exit::Run, format!("could not measure the step time: {reason}"))
                .with_hint("pass `--step-time`, such as `--step-time const:20ms`"));
        };
        // Further digits would be noise.
        let unit = 10_u64.pow(mean_us.max(1).ilog10().saturating_sub(1));
        let step_time = StepTime::Const { mean_us: ((mean_us + unit / 2) / unit * unit).max(1) };
        Ok(Self { step_time, record })
    }
}
