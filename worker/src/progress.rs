//! Logs the progress of a built-in model's training, for a worker that runs without the launcher.

use std::time::{Duration, Instant};

use windlass_common::ids::WorkerId;
use windlass_common::wire::WorkerReport;

use crate::training::microseconds;

const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Counts a worker's pushes, and logs their mean loss since the previous line.
#[derive(Debug)]
pub(crate) struct Progress {
    worker: WorkerId,
    report: WorkerReport,
    last_line: Option<Instant>,
    loss_sum: f64,
    losses: u32,
    logged_loss: f64,
}

impl Progress {
    pub(crate) fn new(worker: WorkerId) -> Self {
        let report = WorkerReport::default();
        Self { worker, report, last_line: None, loss_sum: 0.0, losses: 0, logged_loss: 0.0 }
    }

    pub(crate) fn add(&mut self, examples: u64, loss: f32) {
        self.report.steps += 1;
        self.report.work += examples;
        (self.loss_sum, self.losses) = (self.loss_sum + f64::from(loss), self.losses + 1);
        if self.last_line.is_none_or(|last| last.elapsed() >= LINE_INTERVAL) {
            self.last_line = Some(Instant::now());
            self.log("is training");
        }
    }

    /// Logs the totals, and returns them as the report of a worker that has finished.
    pub(crate) fn finish(mut self, computing: Duration, active: Duration) -> WorkerReport {
        self.log("has finished");
        let (compute_us, active_us) = (microseconds(computing), microseconds(active));
        WorkerReport { finished: true, compute_us, active_us, ..self.report }
    }

    fn log(&mut self, state: &str) {
        if self.losses > 0 {
            self.logged_loss =
                std::mem::take(&mut self.loss_sum) / f64::from(std::mem::take(&mut self.losses));
        }
        let WorkerReport { steps, work: examples, .. } = self.report;
        let loss = (steps > 0).then(|| tracing::field::display(format!("{:.4}", self.logged_loss)));
        tracing::info!(steps, examples, loss, "{} {state}", self.worker);
    }
}
