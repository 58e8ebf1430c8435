//! Counts the runs of a comparison, and estimates the time that the remaining ones take.

use std::time::Duration;

use windlass_report::format::{duration, pluralize};

/// The purpose of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Trial,
    Reported,
}

/// The runs that are done, and those that are expected.
#[derive(Debug, Default)]
pub(super) struct Countdown {
    done: usize,
    reported: usize,
    /// The expected trials of the searches that have not begun, and of the one in progress.
    later_trials: usize,
    current_trials: Option<usize>,
    /// The length of a trial, as a fraction of a reported run.
    trial_length: f64,
    /// The seconds and the length of the runs that this command has completed.
    measured: (f64, f64),
}

impl Countdown {
    pub(super) fn new(reported: usize, trials: usize, trial_length: f64) -> Self {
        Self { reported, later_trials: trials, trial_length, ..Self::default() }
    }

    pub(super) fn announcement(&self) -> String {
        let runs = pluralize((self.reported + self.later_trials) as u64, "run");
        match self.later_trials {
            0 => format!("the comparison has {runs}"),
            trials => format!("the comparison has about {runs}, of which {trials} tune the learning rates"),
        }
    }

    pub(super) fn is_at_first_run(&self) -> bool {
        self.done == 0
    }

    pub(super) fn begin_search(&mut self, trials: usize) {
        (self.later_trials, self.current_trials) = (self.later_trials - trials, Some(trials));
    }

    pub(super) fn end_search(&mut self) {
        self.current_trials = None;
    }

    /// Counts a run, and returns its line of progress. `took` is `None` if it says nothing about the other runs.
    pub(super) fn count(&mut self, kind: Kind, took: Option<Duration>, outcome: &str) -> String {
        let (left, length) = match kind {
            Kind::Trial => (self.current_trials.get_or_insert(0), self.trial_length),
            Kind::Reported => (&mut self.reported, 1.0),
        };
        (*left, self.done) = (left.saturating_sub(1), self.done + 1);
        if let Some(took) = took {
            self.measured = (self.measured.0 + took.as_secs_f64(), self.measured.1 + length);
        }
        let trials = self.later_trials + self.current_trials.unwrap_or(0);
        let seconds =
            (self.reported as f64 + trials as f64 * self.trial_length) * self.measured.0 / self.measured.1;
        let estimate =
            if seconds > 0.0 { format!("; about {} left", duration(seconds.ceil())) } else { String::new() };
        let about = if kind == Kind::Trial { "about " } else { "" };
        format!("run {} of {about}{}: {outcome}{estimate}", self.done, self.done + self.reported + trials)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_search_and_ignores_reused_runs() {
        let (mut countdown, five) = (Countdown::new(2, 3, 0.25), Some(Duration::from_secs(5)));
        countdown.begin_search(3);
        assert_eq!(countdown.count(Kind::Trial, None, "a"), "run 1 of about 5: a");
        assert_eq!(countdown.count(Kind::Trial, five, "b"), "run 2 of about 5: b; about 45 s left");
        countdown.end_search();
        assert_eq!(countdown.count(Kind::Reported, None, "c"), "run 3 of 4: c; about 20 s left");
        assert_eq!(countdown.count(Kind::Reported, five, "d"), "run 4 of 4: d");
    }
}
