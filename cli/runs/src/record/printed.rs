//! Collects the metrics that a pattern finds in the output of rank 0.

use super::logged::Logged;
use super::{History, MetricPattern};
use crate::run_dir::transcript::{PrintedLine, ScriptPosition};

/// The lines that have matched.
#[derive(Debug, Default)]
pub(super) struct Printed {
    /// All of them, timed by their arrival at the launcher.
    piped: Vec<Logged>,
    /// Those that the script has recorded itself, with their steps.
    recorded: Vec<Logged>,
    /// In a simulated run, the time of the milestone before each recorded line, or 0.
    milestones_us: Vec<u64>,
}

impl Printed {
    /// `unnamed` is the metric that a pattern without named groups finds.
    pub(super) fn add(&mut self, line: &str, pattern: &MetricPattern, unnamed: &str) {
        let Some(PrintedLine { at_us, text, script }) = PrintedLine::parse(line) else { return };
        let metrics = Vec::from_iter(pattern.find(&text, unnamed));
        match script {
            _ if metrics.is_empty() => {}
            None => self.piped.push(Logged { at_us, step: None, local_examples: 0, metrics }),
            Some(ScriptPosition { step, local_examples, milestone_us }) => {
                self.milestones_us.push(milestone_us.unwrap_or(0));
                self.recorded.push(Logged { at_us, step, local_examples, metrics });
            }
        }
    }

    /// Each line once. The script's own record lacks what a native library or a child process has printed, and is then not used.
    pub(super) fn lines(&self) -> impl Iterator<Item = &Logged> {
        let (earlier, later) = self.split_piped();
        earlier.iter().chain(if later.len() > self.recorded.len() { later } else { &self.recorded })
    }

    /// The lines on the clock of a simulated run, which has ended at `end_us` unless that is `None`. The time at which a
    /// line has reached the launcher says nothing there, so of the lines without a step, only the last can be placed.
    pub(super) fn simulated_lines(
        &self,
        history: &History,
        workers: u64,
        end_us: Option<u64>,
    ) -> Vec<Logged> {
        let later = if self.recorded.is_empty() { &self.piped } else { self.split_piped().1 };
        if later.len() > self.recorded.len() {
            return Vec::from_iter(
                later.last().zip(end_us).map(|(line, at_us)| Logged { at_us, ..line.clone() }),
            );
        }
        let place = |(line, &milestone_us): (&Logged, &u64)| {
            let stepped_us =
                line.step.and_then(|step| history.time_after(step, line.local_examples * workers));
            Logged { at_us: stepped_us.unwrap_or(0).max(milestone_us), ..line.clone() }
        };
        self.recorded.iter().zip(&self.milestones_us).map(place).collect()
    }

    /// The piped lines before the script's own record begins, and the others.
    fn split_piped(&self) -> (&[Logged], &[Logged]) {
        let since_us = self.recorded.first().map_or(u64::MAX, |first| first.at_us);
        self.piped.split_at(self.piped.partition_point(|line| line.at_us < since_us))
    }
}
