//! Measures how closely workers matched the step times that `--step-time` emulates.

// The types that the archive macros derive cannot have docs or Debug.
#![allow(missing_docs, missing_debug_implementations)]

use std::ops::AddAssign;

/// The largest fraction of extra step time at which a run's timings still represent the emulated machines.
const EXTRA_FRACTION_MAX: f64 = 0.05;

/// Counts how often, and by how much, emulated steps took longer than requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize)]
pub struct StepTimeOverruns {
    /// Emulated steps. In federated modes these are local steps.
    pub steps: u64,
    /// Steps whose computation took longer than their emulated time.
    pub overruns: u64,
    /// The sum of the emulated step times, in microseconds.
    pub emulated_us: u64,
    /// The time in excess of `emulated_us`, in microseconds, caused by overruns and by workers that woke up
    /// late.
    pub lost_us: u64,
}

impl StepTimeOverruns {
    /// Whether no step was emulated.
    pub fn is_empty(&self) -> bool {
        self.steps == 0
    }

    /// The lost time as a fraction of the emulated time: 0.1 means that steps took 10% longer than requested.
    pub fn extra_fraction(&self) -> f64 {
        self.lost_us as f64 / self.emulated_us.max(1) as f64
    }

    /// Whether steps took over 5% longer than requested, so that timings reflect the real machine.
    pub fn distort_timings(&self) -> bool {
        self.extra_fraction() > EXTRA_FRACTION_MAX
    }
}

impl AddAssign for StepTimeOverruns {
    fn add_assign(&mut self, other: Self) {
        self.steps = self.steps.saturating_add(other.steps);
        self.overruns = self.overruns.saturating_add(other.overruns);
        self.emulated_us = self.emulated_us.saturating_add(other.emulated_us);
        self.lost_us = self.lost_us.saturating_add(other.lost_us);
    }
}
