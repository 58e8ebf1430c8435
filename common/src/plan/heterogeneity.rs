//! Describes the emulated cluster: how fast and how reliable its machines are.
//!
//! On one machine all workers are equally fast, and the network is memory. Emulation shows what unequal
//! machines would do to a mode: steps last as long as a draw says, some workers are slow, clients drop out,
//! links have a rate. All draws are keyed by the seed, the worker and its step, so that a repeated run has
//! the same ones whatever happens in between.

mod text;

#[cfg(test)]
mod tests;

use std::f64::consts::PI;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use self::text::Microseconds;
use super::PlanError;
use super::federated::check_float;
use crate::ids::{Step, WorkerId};
use crate::rng::{Rng, RngPurpose};

/// Longest mean of an emulated step, in microseconds: ten minutes.
pub const STEP_TIME_MAX_US: u64 = 600_000_000;
/// Largest deviation of the logarithm of a step's time; beyond it hardly any draw is near the mean.
pub const SIGMA_MAX: f64 = 3.0;
/// Largest factor by which a slow worker is slower.
pub const SLOW_FACTOR_MAX: f64 = 1000.0;
/// Slowest and fastest emulated link, in bits per second.
pub const LINK_RATE_RANGE: RangeInclusive<u64> = 100_000..=1_000_000_000_000;

/// Timers cannot emulate a shorter round trip, and a longer one would exceed the protocol's timeouts.
const LINK_LATENCY_RANGE: RangeInclusive<u64> = 1_000..=1_000_000;

/// What is emulated of a cluster of unequal machines; by default nothing.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Heterogeneity {
    /// How long a step takes at least; `None` emulates no time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step_time: Option<StepTime>,
    /// How many workers are slow at a time.
    pub slow_workers: u32,
    /// How many times longer a slow worker's step takes.
    pub slow_factor: f64,
    /// Which workers are the slow ones.
    pub slow_pattern: SlowPattern,
    /// The share of a round's clients that drop out; in [0, 1).
    pub dropout: f64,
    /// The rate of each worker's link in each direction; `None` is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link_rate: Option<LinkRate>,
    /// The round-trip time between a worker and the servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link_latency: Option<LinkLatency>,
    /// The bandwidth of each server's link in each direction, which all workers share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_link_rate: Option<LinkRate>,
}

impl Default for Heterogeneity {
    fn default() -> Self {
        Self {
            step_time: None,
            slow_workers: 0,
            slow_factor: 4.0,
            slow_pattern: SlowPattern::Permanent,
            dropout: 0.0,
            link_rate: None,
            link_latency: None,
            server_link_rate: None,
        }
    }
}

/// How long an emulated step takes, before slowness. As a flag and in TOML it is a text such as `exp:20ms`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StepTime {
    /// `const:20ms`: always the same.
    Const {
        /// The time in microseconds.
        mean_us: u64,
    },
    /// `exp:20ms`: exponentially distributed (Dutta et al. 2018, "Slow and Stale Gradients Can Win the
    /// Race").
    Exp {
        /// The mean in microseconds.
        mean_us: u64,
    },
    /// `lognormal:20ms:0.5`: its logarithm is normally distributed.
    Lognormal {
        /// The mean in microseconds, that of the time and not of its logarithm.
        mean_us: u64,
        /// The standard deviation of the logarithm.
        sigma: f64,
    },
}

/// Which workers are slow. As a flag and in TOML it is `permanent` or `rotate:5`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlowPattern {
    /// The last ones by rank, always.
    #[default]
    Permanent,
    /// `rotate:5`: each set in turn, for 5 steps. Steps are counted by each worker itself.
    Rotate {
        /// The number of steps for which a set is slow.
        steps: u64,
    },
}

/// The rate of a link in bits per second. As a flag and in TOML it is a text such as `100mbit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkRate(pub u64);

/// The round-trip time of an emulated link, in microseconds. As a flag and in TOML it is a text such as `40ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkLatency(pub u64);

impl Heterogeneity {
    /// Whether the bandwidth or the latency of any link is emulated.
    pub fn has_links(&self) -> bool {
        self.link_rate.is_some() || self.link_latency.is_some() || self.server_link_rate.is_some()
    }

    /// Checks that everything is in its range for this many workers.
    ///
    /// # Errors
    /// Names the first flag that is not, what was found and what would be right.
    pub fn check(&self, workers: u32) -> Result<(), PlanError> {
        if let Some(Err(hint)) = self.step_time.map(StepTime::check) {
            return PlanError::range("--step-time", "", hint);
        }
        if self.slow_workers > workers {
            let hint = format!("use at most {workers}, the number of workers");
            return PlanError::range("--slow-workers", self.slow_workers, hint);
        }
        if self.slow_workers > 0 && self.step_time.is_none() {
            let hint = "slow workers multiply the emulated step time, so add `--step-time`";
            return PlanError::range("--slow-workers", self.slow_workers, hint);
        }
        check_float("--slow-factor", self.slow_factor, 1.0..=SLOW_FACTOR_MAX)?;
        if let Err(hint) = self.slow_pattern.check() {
            return PlanError::range("--slow-pattern", self.slow_pattern, hint);
        }
        if !(0.0..1.0).contains(&self.dropout) {
            let hint = "use a fraction of at least 0 and below 1";
            return PlanError::range("--client-dropout", self.dropout, hint);
        }
        if let Some(Err(hint)) = self.link_rate.map(LinkRate::check) {
            return PlanError::range("--link-rate", "", hint);
        }
        if let Some(Err(hint)) = self.server_link_rate.map(LinkRate::check) {
            return PlanError::range("--server-link-rate", "", hint);
        }
        if let Some(latency) = self.link_latency.filter(|latency| !LINK_LATENCY_RANGE.contains(&latency.0)) {
            return PlanError::range("--link-latency", latency, "use a round-trip time from 1ms to 1s");
        }
        Ok(())
    }

    /// How long this step of the worker lasts, in microseconds; `None` if no time is emulated. It depends on
    /// nothing but the arguments.
    pub fn step_time_us(&self, seed: u64, worker: WorkerId, workers: u32, step: Step) -> Option<u64> {
        let sampled_us = self.step_time?.sample_us(seed, worker, step);
        let factor = if self.is_slow(worker, workers, step) { self.slow_factor } else { 1.0 };
        // The conversion cuts off times beyond u64, which are more than 500,000 years.
        Some(libm::round(sampled_us * factor) as u64)
    }

    /// The mean time of this worker's steps at this point, in microseconds; `None` if no time is emulated.
    pub fn mean_step_time_us(&self, worker: WorkerId, workers: u32, step: Step) -> Option<u64> {
        let factor = if self.is_slow(worker, workers, step) { self.slow_factor } else { 1.0 };
        Some(libm::round(self.step_time?.mean_us() as f64 * factor) as u64)
    }

    /// Whether the worker is slow at this step.
    pub fn is_slow(&self, worker: WorkerId, workers: u32, step: Step) -> bool {
        let [rank, workers, slow] = [worker.0, workers, self.slow_workers].map(u64::from);
        if rank >= workers {
            return false;
        }
        let first = match self.slow_pattern {
            SlowPattern::Permanent => workers.saturating_sub(slow),
            SlowPattern::Rotate { steps } => (step.0 / steps.max(1)) % workers * slow % workers,
        };
        (rank + workers - first) % workers < slow
    }
}

impl StepTime {
    /// The mean over all steps, in microseconds.
    pub fn mean_us(self) -> u64 {
        match self {
            Self::Const { mean_us } | Self::Exp { mean_us } | Self::Lognormal { mean_us, .. } => mean_us,
        }
    }

    fn sample_us(self, seed: u64, worker: WorkerId, step: Step) -> f64 {
        let mut rng = Rng::new(seed, RngPurpose::StepTime { worker: worker.0, step: step.0 });
        let mean = self.mean_us() as f64;
        match self {
            Self::Const { .. } => mean,
            Self::Exp { .. } => -mean * libm::log(rng.unit()),
            Self::Lognormal { sigma, .. } => {
                // Box and Muller 1958. The mean of exp(sigma z) is exp(sigma^2 / 2), by which the result is
                // divided.
                let radius = libm::sqrt(-2.0 * libm::log(rng.unit()));
                let normal = radius * libm::cos(2.0 * PI * rng.unit());
                mean * libm::exp(sigma * normal - sigma * sigma / 2.0)
            }
        }
    }

    fn check(self) -> Result<(), String> {
        if !(1..=STEP_TIME_MAX_US).contains(&self.mean_us()) {
            return Err(format!("use a mean step time from 1us to {}", Microseconds(STEP_TIME_MAX_US)));
        }
        match self {
            Self::Lognormal { sigma, .. } if !(0.0..=SIGMA_MAX).contains(&sigma) => {
                Err(format!("use a sigma from 0 to {SIGMA_MAX}"))
            }
            _ => Ok(()),
        }
    }
}

impl SlowPattern {
    fn check(self) -> Result<(), String> {
        match self {
            Self::Rotate { steps: 0 } => Err("use at least 1 step per turn".into()),
            _ => Ok(()),
        }
    }
}

impl LinkRate {
    fn check(self) -> Result<(), String> {
        let (least, most) = LINK_RATE_RANGE.into_inner();
        match LINK_RATE_RANGE.contains(&self.0) {
            true => Ok(()),
            false => Err(format!("use a bandwidth from {} to {}", Self(least), Self(most))),
        }
    }
}
