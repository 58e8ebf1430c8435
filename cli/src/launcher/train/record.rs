//! Writes down what the launcher learns of a run, for those who look at it in a browser or in TensorBoard.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use windlass_common::plan::Plan;
use windlass_common::wire::Status;

use crate::evaluation::evaluator::Evaluation;
use crate::run_dir::EVALUATIONS_FILE;
use crate::run_dir::tensorboard::EventFile;
use crate::ui::progress::now_us;

/// Time between two numbers of the training.
const EVERY: Duration = Duration::from_secs(2);

/// The files. A training goes on without them if they cannot be written.
pub(super) struct Record {
    evaluations: PathBuf,
    events: Option<EventFile>,
    noted: Option<Instant>,
}

impl Record {
    pub(super) fn new(directory: &Path, plan: &Plan) -> Self {
        let events = EventFile::open(directory, plan, now_us()).ok();
        Self { evaluations: directory.join(EVALUATIONS_FILE), events, noted: None }
    }

    pub(super) fn evaluated(&mut self, evaluation: &Evaluation) {
        let line = serde_json::to_string(evaluation).expect("its keys are strings") + "\n";
        let file = OpenOptions::new().append(true).create(true).open(&self.evaluations);
        let kept = file.and_then(|mut file| file.write_all(line.as_bytes()));
        let kept =
            kept.and_then(|()| self.events.as_mut().map_or(Ok(()), |file| file.evaluation(evaluation)));
        if let Err(error) = kept {
            tracing::warn!(%error, "an evaluation is not written down");
        }
    }

    /// Notes the loss of the training, now and then.
    pub(super) fn status(&mut self, status: &Status) {
        let (Some(file), Some(loss)) = (&mut self.events, status.loss) else { return };
        if self.noted.is_none_or(|noted| noted.elapsed() >= EVERY) {
            self.noted = Some(Instant::now());
            let _ = file.scalar(now_us(), status.examples.0, "train/loss", loss.into());
        }
    }
}
