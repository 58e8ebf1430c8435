//! Records a run's evaluations while it trains, and copies its record to TensorBoard.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use windlass_common::plan::Plan;
use windlass_common::records::{Evaluation, Event, EventLine, Summary};
use windlass_common::wire::Validation;
use windlass_process::unix_us;

use crate::record::{History, RunRecord};
use crate::run_dir::EVALUATIONS_FILE;
use crate::run_dir::tensorboard::EventFile;

/// The shortest time between two searches for a script's own evaluations.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// A search takes longer the more a script has logged. The next one waits at least this many times as long.
const SEARCH_SPACING: u32 = 50;

/// Appends to the metric files. Training continues if they cannot be written.
#[derive(Debug)]
pub struct MetricsWriter {
    record: RunRecord,
    tensorboard: Option<TensorBoard>,
    next_search: Instant,
}

/// An event file, and how far it has the run.
#[derive(Debug)]
struct TensorBoard {
    file: EventFile,
    /// The time of the last line of the log that it has, and that of the script's last evaluation.
    copied_us: u64,
    evaluated_us: u64,
    /// Whether the script logs a `loss`, which takes precedence over the loss of the pushes.
    has_logged_loss: bool,
    error: Option<io::Error>,
}

impl MetricsWriter {
    /// Continues the files of a run from now on.
    pub fn new(run: &Path, plan: &Plan) -> Self {
        Self::with(run, plan, TensorBoard::open(run, plan, unix_us(Instant::now())).ok())
    }

    fn with(run: &Path, plan: &Plan, tensorboard: Option<TensorBoard>) -> Self {
        Self { record: RunRecord::new(run, plan.clone()), tensorboard, next_search: Instant::now() }
    }

    /// Writes the TensorBoard file of a run that has none.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn export(record: &RunRecord) -> io::Result<()> {
        let mut tensorboard = TensorBoard::open(&record.directory, &record.plan, 0)?;
        record
            .evaluations
            .iter()
            .filter(|_| !record.has_own_metrics())
            .for_each(|it| tensorboard.add_evaluation(it));
        let mut writer = Self::with(&record.directory, &record.plan, Some(tensorboard));
        writer.finish(record.summary.clone());
        writer.tensorboard.and_then(|it| it.error).map_or(Ok(()), Err)
    }

    /// The run, as far as it has been followed.
    pub fn record(&self) -> &RunRecord {
        &self.record
    }

    /// Adds an evaluation by the launcher.
    pub fn add_evaluation(&mut self, evaluation: &Evaluation) {
        let line = serde_json::to_string(evaluation).expect("its keys are strings") + "\n";
        let file =
            OpenOptions::new().append(true).create(true).open(self.record.directory.join(EVALUATIONS_FILE));
        if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
            tracing::warn!(%error, "could not record an evaluation");
        }
        self.tensorboard.iter_mut().for_each(|tensorboard| tensorboard.add_evaluation(evaluation));
    }

    /// Copies what has reached the event log. Returns the means of `validate=` that a quorum has reported in it.
    pub fn follow(&mut self) -> Vec<Validation> {
        let (mut means, copied_us) = (Vec::new(), self.tensorboard.as_ref().map_or(0, |it| it.copied_us));
        self.record.follow(|line, history| match &line.event {
            // The log is read again after it has been shortened, and after a resume.
            _ if line.at_us <= copied_us => {}
            Event::Validated { mean, has_quorum: true, .. } => means.push(mean.clone()),
            _ => self.tensorboard.iter_mut().for_each(|tensorboard| tensorboard.add_line(line, history)),
        });
        let began = Instant::now();
        if began >= self.next_search {
            self.record.update_evaluations();
            // The last one may still lack some workers' results.
            self.copy_script_evaluations(self.record.evaluations.len().saturating_sub(1));
            self.next_search = began + SEARCH_INTERVAL.max(began.elapsed() * SEARCH_SPACING);
        }
        means
    }

    /// Copies the rest of a run that has ended with this summary, and returns its record.
    pub fn finish(&mut self, summary: Option<Summary>) -> &RunRecord {
        self.follow();
        self.record.set_summary(summary);
        self.copy_script_evaluations(self.record.evaluations.len());
        if let (Some(tensorboard), Some(summary)) = (&mut self.tensorboard, &self.record.summary) {
            let bytes = summary.wire_bytes_up + summary.wire_bytes_down;
            tensorboard.add_costs(self.record.end_us(), summary.examples, self.record.seconds(), Some(bytes));
        }
        &self.record
    }

    fn copy_script_evaluations(&mut self, count: usize) {
        let Some(tensorboard) = self.tensorboard.as_mut().filter(|_| self.record.has_held_out_metrics())
        else {
            return;
        };
        for evaluation in self.record.shown_evaluations().take(count) {
            if evaluation.at_us > tensorboard.evaluated_us {
                tensorboard.evaluated_us = evaluation.at_us;
                tensorboard.add_evaluation(&evaluation);
            }
        }
    }
}

impl TensorBoard {
    fn open(run: &Path, plan: &Plan, since_us: u64) -> io::Result<Self> {
        let file = EventFile::open(run, plan, unix_us(Instant::now()))?;
        Ok(Self { file, copied_us: since_us, evaluated_us: since_us, has_logged_loss: false, error: None })
    }

    fn add_line(&mut self, &EventLine { at_us, ref event }: &EventLine, history: &History) {
        match event {
            Event::Metrics { metrics, .. } => {
                self.has_logged_loss |= metrics.contains_key("loss");
                for (name, &value) in metrics {
                    self.add(at_us, history.examples(), &format!("train/{name}"), Some(value));
                }
            }
            Event::Restored { examples: Some(examples), .. } => {
                self.error = self.file.discard_from(at_us, examples + 1).err().or(self.error.take());
            }
            _ if history.curve.points.last().is_some_and(|&(last_us, _)| last_us == at_us) => {
                let (point, position) = (history.totals(), history.position(at_us));
                self.add(at_us, point.examples, "train/loss", point.loss.filter(|_| !self.has_logged_loss));
                self.add_costs(at_us, point.examples, position.at_s, position.wire_bytes);
            }
            _ => return,
        }
        self.copied_us = self.copied_us.max(at_us);
    }

    fn add_costs(&mut self, at_us: u64, examples: u64, seconds: f64, bytes: Option<u64>) {
        self.add(at_us, examples, "run/seconds", Some(seconds));
        self.add(at_us, examples, "run/traffic_bytes", bytes.map(|bytes| bytes as f64));
    }

    fn add_evaluation(&mut self, Evaluation { at_us, examples, metrics, .. }: &Evaluation) {
        let others = metrics.metrics.iter().map(|(name, &value)| (name.as_str(), Some(value)));
        for (name, value) in
            [("accuracy", metrics.accuracy), ("loss", metrics.loss)].into_iter().chain(others)
        {
            self.add(*at_us, *examples, &format!("test/{name}"), value);
        }
    }

    /// The step of a scalar is the number of examples, which all modes have.
    fn add(&mut self, at_us: u64, examples: u64, name: &str, value: Option<f64>) {
        if let Some(Err(error)) = value.map(|value| self.file.scalar(at_us, examples, name, value)) {
            self.error = Some(error);
        }
    }
}
