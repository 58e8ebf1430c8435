//! Copies the metrics of `windlass.log` from the event log to TensorBoard.

use std::io;
use std::path::Path;

use windlass_common::records::{Event, EventLine};

use super::EVENTS_FILE;
use super::tail::Tail;
use super::tensorboard::EventFile;

/// Follows the event log of a run.
pub struct LoggedMetrics {
    events: Tail<Reading>,
    /// The time of the last metrics that were copied.
    copied_us: u64,
    has_loss: bool,
}

/// The state of one pass over the log. A new pass begins when server 0 shortens the log.
#[derive(Default)]
struct Reading {
    /// Metrics up to this time were copied before this pass.
    skip_until_us: Option<u64>,
    /// The examples that had been trained on at the current line.
    examples: u64,
}

impl LoggedMetrics {
    /// Ignores metrics that were logged before `since_us`.
    pub fn new(run: &Path, since_us: u64) -> Self {
        Self { events: Tail::new(run.join(EVENTS_FILE)), copied_us: since_us, has_loss: false }
    }

    /// Writes every value that has been logged since the last call as `train/NAME`.
    ///
    /// # Errors
    /// If the event file cannot be written.
    pub fn copy_to(&mut self, file: &mut EventFile) -> io::Result<()> {
        let mut result = Ok(());
        self.events.follow(|reading, line| {
            let skip_until_us = *reading.skip_until_us.get_or_insert(self.copied_us);
            let Some(EventLine { at_us, event }) = EventLine::parse(line) else { return };
            match event {
                Event::Applied(push) => reading.examples = push.examples_applied.0,
                Event::Metrics { metrics, .. } if at_us > skip_until_us && result.is_ok() => {
                    self.copied_us = at_us;
                    self.has_loss |= metrics.contains_key("loss");
                    result = metrics.iter().try_for_each(|(name, value)| {
                        file.scalar(at_us, reading.examples, &format!("train/{name}"), *value)
                    });
                }
                _ => {}
            }
        });
        result
    }

    /// Whether a metric named `loss` has been copied. It takes precedence over the loss of the pushes.
    pub fn has_loss(&self) -> bool {
        self.has_loss
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use windlass_common::ids::{Step, WorkerId};

    use super::*;
    use crate::run_dir::TENSORBOARD_FILE;
    use crate::testing::built_in_plan;

    #[test]
    fn metrics_are_copied_once_across_a_resume_and_a_replaced_log() {
        let directory = tempfile::tempdir().unwrap();
        let run = directory.path();
        let mut file = EventFile::open(run, &built_in_plan(), 0).unwrap();
        let mut logged = LoggedMetrics::new(run, 10);
        let lines = [(5, "before"), (20, "first"), (20, "second"), (30, "third")].map(|(at_us, name)| {
            let event =
                Event::Metrics { worker: WorkerId(0), step: Step(0), metrics: [(name.into(), 1.0)].into() };
            serde_json::to_string(&EventLine { at_us, event }).unwrap() + "\n"
        });
        for count in [3, 4] {
            fs::write(run.join("new"), lines[..count].concat()).unwrap();
            fs::rename(run.join("new"), run.join(EVENTS_FILE)).unwrap();
            logged.copy_to(&mut file).unwrap();
        }
        let written = String::from_utf8_lossy(&fs::read(run.join(TENSORBOARD_FILE)).unwrap()).into_owned();
        let counts = ["before", "first", "second", "third"].map(|name| written.matches(name).count());
        assert_eq!(counts, [0, 1, 1, 1]);
    }
}
