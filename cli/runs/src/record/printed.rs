//! Collects the metrics that a pattern finds in the output of rank 0.

use super::MetricPattern;
use super::logged::Logged;
use crate::run_dir::transcript::{PrintedLine, ScriptPosition};

/// The lines that have matched.
#[derive(Debug, Default)]
pub(super) struct Printed {
    /// All of them, timed by their arrival at the launcher.
    piped: Vec<Logged>,
    /// Those that the script has recorded itself, with their steps.
    recorded: Vec<Logged>,
}

impl Printed {
    /// `unnamed` is the metric that a pattern without named groups finds.
    pub(super) fn add(&mut self, line: &str, pattern: &MetricPattern, unnamed: &str) {
        let Some(PrintedLine { at_us, text, script }) = PrintedLine::parse(line) else { return };
        let metrics = Vec::from_iter(pattern.find(&text, unnamed));
        match script {
            _ if metrics.is_empty() => {}
            None => self.piped.push(Logged { at_us, step: None, local_examples: 0, metrics }),
            Some(ScriptPosition { step, local_examples }) => {
                self.recorded.push(Logged { at_us, step, local_examples, metrics });
            }
        }
    }

    /// Each line once. The script's own record lacks what a native library or a child process has printed, and is then not used.
    pub(super) fn lines(&self) -> impl Iterator<Item = &Logged> {
        let since_us = self.recorded.first().map_or(u64::MAX, |first| first.at_us);
        let (earlier, later) = self.piped.split_at(self.piped.partition_point(|line| line.at_us < since_us));
        earlier.iter().chain(if later.len() > self.recorded.len() { later } else { &self.recorded })
    }
}
