//! Writes what a viewer sees of a remote run in the form of a run directory.

use std::path::{Path, PathBuf};
use std::time::Instant;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::records::{COMPLETED, Evaluation, Event, EventLine, Summary};
use windlass_common::wire::{Status, StopReason, Validation};
use windlass_process::{OrExit, Outcome, unix_us};
use windlass_ps::{LastStatus, STATUS_FILE, append_event};
use windlass_runs::MetricsWriter;
use windlass_runs::run_dir::ranking::Ranking;
use windlass_runs::run_dir::{self, PLAN_FILE, SUMMARY_FILE, summary};

/// The local record of a remote run. It has only the rounds during which the viewer was connected.
pub(super) struct RunMirror {
    directory: PathBuf,
    plan: Plan,
    writer: MetricsWriter,
    last: Option<Status>,
}

impl RunMirror {
    /// Starts or continues the record of a run, in a subdirectory of `root`.
    pub(super) fn open(root: &Path, plan: &Plan) -> Outcome<Self> {
        // The server chooses the name, so it must not be able to act as a path.
        let directory = root.join(plan.name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-"));
        run_dir::create(&directory)?;
        // A run that has ended can be resumed.
        let _ = std::fs::remove_file(directory.join(SUMMARY_FILE));
        run_dir::write_whole(&directory, PLAN_FILE, &plan.to_text())?;
        let mirror =
            Self { writer: MetricsWriter::new(&directory, plan), directory, plan: plan.clone(), last: None };
        mirror.log(Event::Started)?;
        Ok(mirror)
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Records the validation result in a status, if it is new.
    pub(super) fn add(&mut self, status: Status) -> Outcome<()> {
        let known = self.last.as_ref().and_then(validation_of);
        if let Some(mean) = validation_of(&status).filter(|&mean| Some(mean) != known) {
            if let (None, Some(metric)) = (&self.plan.metric, mean.default_metric()) {
                Ranking::new(self.plan.metric.insert(metric).clone()).save(&self.directory)?;
            }
            self.writer.add_evaluation(&Evaluation {
                at_us: unix_us(Instant::now()),
                step: Some(mean.round),
                ..Evaluation::new(&self.plan, status.examples.0, mean.round, mean.to_metrics())
            });
        }
        self.last = Some(status);
        Ok(())
    }

    /// Records how the run has ended.
    pub(super) fn finish(mut self, stop: StopReason) -> Outcome<()> {
        let Some(status) = self.last.take() else { return Ok(()) };
        let (completed, reason) = match stop {
            StopReason::Completed => (true, COMPLETED.to_owned()),
            StopReason::Failed { reason, .. } => (false, reason),
        };
        self.log(Event::Ended { reason: reason.clone() })?;
        let result = Summary {
            completed,
            reason,
            steps: status.steps,
            examples: status.examples.0,
            wire_bytes_up: status.meter.wire_up,
            wire_bytes_down: status.meter.wire_down,
            ..Summary::default()
        };
        let last =
            serde_json::to_string(&LastStatus { status, profiles: Vec::new() }).or_exit(Exit::System)?;
        run_dir::write_whole(&self.directory, STATUS_FILE, &last)?;
        summary::write(&self.directory, &result)
    }

    fn log(&self, event: Event) -> Outcome<()> {
        append_event(&self.directory, &EventLine { at_us: unix_us(Instant::now()), event })
            .or_exit(Exit::System)
    }
}

fn validation_of(status: &Status) -> Option<&Validation> {
    status.study.as_ref()?.validation.as_ref()
}
