//! Computes the throughput of a run, from the statuses of the last seconds.

use std::collections::VecDeque;

use windlass_common::wire::{Phase, Status};

/// Rates are averaged over this many seconds.
const WINDOW_S: f64 = 5.0;

/// The recent throughput of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pace {
    samples: VecDeque<Sample>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at_s: f64,
    examples: u64,
    rounds: u64,
    steps: u64,
    bytes: u64,
}

/// Rates per second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Rates {
    pub(crate) examples: f64,
    pub(crate) rounds: f64,
    pub(crate) steps: f64,
    /// UDP payload in both directions.
    pub(crate) bytes: f64,
}

impl Pace {
    /// Adds a status that was seen at this time, in seconds from any fixed point. Only training counts.
    pub(crate) fn add(&mut self, at_s: f64, status: &Status) {
        if status.phase != Phase::Training {
            return;
        }
        let bytes = status.meter.wire_up.saturating_add(status.meter.wire_down);
        let (examples, rounds, steps) = (status.examples.0, status.rounds, status.steps);
        self.samples.push_back(Sample { at_s, examples, rounds, steps, bytes });
        // The oldest sample is at least as old as the window, so that the mean covers all of the window.
        while self.samples.get(1).is_some_and(|second| second.at_s <= at_s - WINDOW_S) {
            self.samples.pop_front();
        }
    }

    /// `None` until two samples can be compared.
    pub(crate) fn rates(&self) -> Option<Rates> {
        let (first, last) = (self.samples.front()?, self.samples.back()?);
        let seconds = last.at_s - first.at_s;
        let rate = |part: fn(&Sample) -> u64| part(last).saturating_sub(part(first)) as f64 / seconds;
        (seconds > 0.0).then(|| Rates {
            examples: rate(|s| s.examples),
            rounds: rate(|s| s.rounds),
            steps: rate(|s| s.steps),
            bytes: rate(|s| s.bytes),
        })
    }

    /// Seconds until the run reaches its goal at the current throughput, or by a study's own estimate.
    pub(crate) fn left_s(&self, status: &Status) -> Option<f64> {
        if let Some(study) = &status.study {
            return study.left_s;
        }
        let rates = self.rates()?;
        let (rate, left) = match status.rounds_target {
            0 if status.examples_target.0 == 0 => return None,
            0 => (rates.examples, status.examples_target.0.saturating_sub(status.examples.0)),
            target => (rates.rounds, target.saturating_sub(status.rounds)),
        };
        (rate > 0.0).then(|| left as f64 / rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::status;

    #[test]
    fn rates_are_those_of_the_last_seconds() {
        let mut pace = Pace::default();
        assert_eq!(pace.rates(), None);
        for second in 0..20_u64 {
            // Ten times faster from second 10 on.
            let examples = if second < 10 { second * 100 } else { 1_000 + (second - 10) * 1_000 };
            pace.add(second as f64, &status(examples, 50_000));
        }
        let rates = pace.rates().unwrap();
        assert_eq!((rates.examples, rates.steps, rates.bytes), (1_000.0, 10.0, 4_000.0));
        assert_eq!(pace.left_s(&status(10_000, 50_000)), Some(40.0));
        assert_eq!(pace.samples.len(), 6);
    }

    #[test]
    fn a_stalled_run_has_no_estimate() {
        let mut pace = Pace::default();
        pace.add(0.0, &status(100, 200));
        pace.add(1.0, &status(100, 200));
        assert_eq!(pace.left_s(&status(100, 200)), None);
    }
}
