//! Records a run's metrics while it trains, for reports, the dashboard and TensorBoard.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use windlass_common::plan::Plan;
use windlass_common::records::Evaluation;
use windlass_common::wire::{Phase, Status};
use windlass_process::unix_us;

use super::logged::LoggedMetrics;
use super::tail::Tail;
use super::tensorboard::EventFile;
use super::{EVALUATIONS_FILE, is_script_plan};

/// The time between two samples of the training loss.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Follows the evaluations that a [`MetricsWriter`] records.
pub struct EvaluationLog(Tail<Vec<Evaluation>>);

impl EvaluationLog {
    pub fn new(run: &Path) -> Self {
        Self(Tail::new(run.join(EVALUATIONS_FILE)))
    }

    /// Returns all evaluations so far, without those that a rollback has undone.
    pub fn read(&mut self, plan: &Plan) -> &[Evaluation] {
        // In a study, only the round identifies the model, because training continues while the sites validate.
        let position = |of: &Evaluation| (plan.study.is_none().then_some(of.examples), of.step);
        self.0.follow(|evaluations, line| {
            let Ok(next) = serde_json::from_str(line) else { return };
            while evaluations.pop_if(|last| position(last) >= position(&next)).is_some() {}
            evaluations.push(next);
        });
        &self.0.state
    }
}

/// Appends to the metric files. Training continues if they cannot be written.
pub struct MetricsWriter {
    evaluations: PathBuf,
    tensorboard: Option<EventFile>,
    logged: LoggedMetrics,
    /// Until this is true, the event log is not read. Built-in workers log nothing, and their logs grow fast.
    may_have_logged: bool,
    /// The time and the step of the last sample of the loss.
    last_loss: Option<(Instant, u64)>,
}

impl MetricsWriter {
    pub fn new(run: &Path, plan: &Plan) -> Self {
        let now_us = unix_us(Instant::now());
        Self {
            evaluations: run.join(EVALUATIONS_FILE),
            tensorboard: EventFile::open(run, plan, now_us).ok(),
            logged: LoggedMetrics::new(run, now_us),
            may_have_logged: is_script_plan(plan),
            last_loss: None,
        }
    }

    pub fn add_evaluation(&mut self, evaluation: &Evaluation) {
        let line = serde_json::to_string(evaluation).expect("its keys are strings") + "\n";
        let written = (OpenOptions::new().append(true).create(true).open(&self.evaluations))
            .and_then(|mut file| file.write_all(line.as_bytes()))
            .and_then(|()| self.tensorboard.as_mut().map_or(Ok(()), |file| file.evaluation(evaluation)));
        if let Err(error) = written {
            tracing::warn!(%error, "could not record an evaluation");
        }
    }

    /// Copies the metrics of `windlass.log`, and samples the training loss. Its final value is always recorded.
    pub fn add_status(&mut self, status: &Status) {
        self.may_have_logged |= !status.metrics.is_empty();
        self.add_logged();
        // The status can be ahead of the event log.
        let has_logged_loss = self.logged.has_loss() || status.metrics.iter().any(|(name, _)| name == "loss");
        let (Some(file), Some(loss), false) = (&mut self.tensorboard, status.loss, has_logged_loss) else {
            return;
        };
        let (step, is_training) = (status.examples.0, status.phase == Phase::Training);
        if self.last_loss.is_none_or(|(at, last_step)| {
            last_step != step && (!is_training || at.elapsed() >= SAMPLE_INTERVAL)
        }) {
            self.last_loss = Some((Instant::now(), step));
            let _ = file.scalar(unix_us(Instant::now()), step, "train/loss", loss.into());
        }
    }

    /// Copies the metrics of `windlass.log` that have reached the event log.
    pub fn add_logged(&mut self) {
        if let Some(file) = self.tensorboard.as_mut().filter(|_| self.may_have_logged) {
            let _ = self.logged.copy_to(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::records::Metrics;

    use super::*;
    use crate::testing::built_in_plan;

    #[test]
    fn a_rollback_undoes_evaluations_but_a_step_without_examples_does_not() {
        let (run, plan) = (tempfile::tempdir().unwrap(), built_in_plan());
        let mut writer = MetricsWriter::new(run.path(), &plan);
        for (examples, step) in [(10, 1), (10, 2), (20, 3), (30, 4), (20, 3)] {
            writer.add_evaluation(&Evaluation::new(&plan, examples, step, Metrics::default()));
        }
        let mut log = EvaluationLog::new(run.path());
        assert_eq!(Vec::from_iter(log.read(&plan).iter().filter_map(|found| found.step)), [1, 2, 3]);
    }
}
