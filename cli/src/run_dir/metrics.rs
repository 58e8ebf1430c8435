//! Records a run's metrics while it trains, for the dashboard and for TensorBoard.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use windlass_common::plan::Plan;
use windlass_common::records::Evaluation;
use windlass_common::wire::{Phase, Status};
use windlass_process::unix_us;

use super::EVALUATIONS_FILE;
use super::tensorboard::EventFile;

/// The time between two samples of a training metric.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Appends to the metric files. Training continues if they cannot be written.
pub(crate) struct MetricsWriter {
    evaluations: PathBuf,
    tensorboard: Option<EventFile>,
    /// The time and the step of each metric's last sample.
    last_samples: BTreeMap<String, (Instant, u64)>,
}

impl MetricsWriter {
    pub(crate) fn new(run: &Path, plan: &Plan) -> Self {
        let tensorboard = EventFile::open(run, plan, unix_us(Instant::now())).ok();
        Self { evaluations: run.join(EVALUATIONS_FILE), tensorboard, last_samples: BTreeMap::new() }
    }

    pub(crate) fn add_evaluation(&mut self, evaluation: &Evaluation) {
        let line = serde_json::to_string(evaluation).expect("its keys are strings") + "\n";
        let written = (OpenOptions::new().append(true).create(true).open(&self.evaluations))
            .and_then(|mut file| file.write_all(line.as_bytes()))
            .and_then(|()| self.tensorboard.as_mut().map_or(Ok(()), |file| file.evaluation(evaluation)));
        if let Err(error) = written {
            tracing::warn!(%error, "could not record an evaluation");
        }
    }

    /// Samples the training loss and the metrics of `windlass.log`. Their final values are always recorded.
    pub(crate) fn add_status(&mut self, status: &Status) {
        let Some(file) = &mut self.tensorboard else { return };
        let logged = status.metrics.iter().map(|(name, value)| (name.as_str(), *value));
        let (step, is_training) = (status.examples.0, status.phase == Phase::Training);
        // A logged metric named "loss" takes precedence over the loss of the pushes.
        for (name, value) in logged.chain(status.loss.map(|loss| ("loss", loss.into()))) {
            let is_due = self.last_samples.get(name).is_none_or(|&(at, last_step)| {
                last_step != step && (!is_training || at.elapsed() >= SAMPLE_INTERVAL)
            });
            if is_due {
                self.last_samples.insert(name.to_owned(), (Instant::now(), step));
                let _ = file.scalar(unix_us(Instant::now()), step, &format!("train/{name}"), value);
            }
        }
    }
}
