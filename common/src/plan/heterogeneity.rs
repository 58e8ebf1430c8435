//! Configures the emulation of a cluster whose nodes differ in speed and reliability.
//!
//! On a single machine, all workers are equally fast and communicate at memory speed. Emulation shows how a
//! mode would behave on heterogeneous nodes, with random step times, slow workers, client dropouts and
//! limited bandwidth. All random draws are keyed by the seed, the worker and its step, so a repeated run gets
//! the same draws regardless of other events.

mod text;

#[cfg(test)]
mod tests;

use std::f64::consts::PI;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use self::text::Microseconds;
use super::{PlanError, Simulation, check_range};
use crate::ids::{Step, WorkerId};
use crate::rng::{Rng, RngPurpose};

/// The maximum mean of the emulated step time, in microseconds (ten minutes).
pub const STEP_TIME_MAX_US: u64 = 600_000_000;
/// The maximum sigma of a log-normal step time. With a larger sigma, hardly any sample would be near the
/// mean.
pub const SIGMA_MAX: f64 = 3.0;
/// The maximum slowdown factor of a slow worker.
pub const SLOW_FACTOR_MAX: f64 = 1000.0;
/// The valid range of an emulated link's bandwidth, in bits per second.
pub const LINK_RATE_RANGE: RangeInclusive<u64> = 100_000..=1_000_000_000_000;

/// The valid range of an emulated round-trip time, in microseconds. Timers cannot emulate a shorter one, and
/// a longer one would exceed the protocol's timeouts.
const LINK_LATENCY_RANGE: RangeInclusive<u64> = 1_000..=1_000_000;

/// The settings for emulating slow workers, client dropouts and slow links. By default, nothing is emulated.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Heterogeneity {
    /// The distribution of a step's minimum duration, or `None` if step times are not emulated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step_time: Option<StepTime>,
    /// The number of workers that are slow at any one time.
    pub slow_workers: u32,
    /// The factor that multiplies a slow worker's step time.
    pub slow_factor: f64,
    /// The rule that selects the slow workers.
    pub slow_pattern: SlowPattern,
    /// The fraction of a round's clients that drop out, in the range `[0, 1)`.
    pub dropout: f64,
    /// The bandwidth of each worker's link in each direction, or `None` for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link_rate: Option<LinkRate>,
    /// The round-trip time between a worker and the servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link_latency: Option<LinkLatency>,
    /// The bandwidth of each server's link in each direction, which all workers share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_link_rate: Option<LinkRate>,
    /// Present if steps and transfers take their time on a computed clock, instead of being delayed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub simulation: Option<Simulation>,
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
            simulation: None,
        }
    }
}

/// The distribution of emulated step times, before any slowdown factor. In flags and TOML, it is a string
/// such as `exp:20ms`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StepTime {
    /// A constant step time, written as `const:20ms`.
    Const {
        /// The time in microseconds.
        mean_us: u64,
    },
    /// An exponential distribution, written as `exp:20ms` (Dutta et al. 2018, "Slow and Stale Gradients Can
    /// Win the Race").
    Exp {
        /// The mean in microseconds.
        mean_us: u64,
    },
    /// A log-normal distribution, written as `lognormal:20ms:0.5`.
    Lognormal {
        /// The mean of the step time itself (not of its logarithm), in microseconds.
        mean_us: u64,
        /// The standard deviation of the logarithm.
        sigma: f64,
    },
}

/// The rule that selects which workers are emulated as slow. In flags and TOML, it is `permanent` or
/// `rotate:5`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlowPattern {
    /// The workers with the highest ranks are always slow.
    #[default]
    Permanent,
    /// Groups of workers take turns being slow. With `rotate:5`, each turn lasts 5 steps. Each worker counts
    /// its own steps.
    Rotate {
        /// The number of steps for which a group stays slow.
        steps: u64,
    },
}

/// The bandwidth of an emulated link, in bits per second. In flags and TOML, it is a string such as
/// `100mbit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkRate(pub u64);

/// The round-trip time of an emulated link, in microseconds. In flags and TOML, it is a string such as
/// `40ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkLatency(pub u64);

impl Heterogeneity {
    /// Whether the bandwidth or the latency of any link is emulated.
    pub fn has_links(&self) -> bool {
        self.link_rate.is_some() || self.link_latency.is_some() || self.server_link_rate.is_some()
    }

    /// Checks that every setting is in range for a run with `workers` workers.
    ///
    /// # Errors
    /// Reports the first invalid flag, with its value and a hint on what is allowed.
    pub fn check(&self, workers: u32) -> Result<(), PlanError> {
        if let Some(Err(hint)) = self.step_time.map(StepTime::check) {
            return PlanError::range("--step-time", "", hint);
        }
        if self.slow_workers > workers {
            let hint = format!("use at most {workers}, the number of workers");
            return PlanError::range("--slow-workers", self.slow_workers, hint);
        }
        if self.slow_workers > 0 && self.step_time.is_none() && self.simulation.is_none() {
            let hint = "slow workers multiply the emulated step time, so add `--step-time`";
            return PlanError::range("--slow-workers", self.slow_workers, hint);
        }
        check_range("--slow-factor", self.slow_factor, 1.0..=SLOW_FACTOR_MAX)?;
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

    /// Returns the emulated duration of a worker's step in microseconds, or `None` if step times are not
    /// emulated. The result depends only on the arguments.
    pub fn step_time_us(&self, seed: u64, worker: WorkerId, workers: u32, step: Step) -> Option<u64> {
        let sampled_us = self.step_time?.sample_us(seed, worker, step);
        let factor = if self.is_slow(worker, workers, step) { self.slow_factor } else { 1.0 };
        // The cast saturates at `u64::MAX` microseconds, which is more than 500,000 years.
        Some(libm::round(sampled_us * factor) as u64)
    }

    /// Returns the expected duration of a worker's step in microseconds, including any slowdown, or `None` if
    /// step times are not emulated.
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
    /// Returns the mean of the distribution, in microseconds.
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
                // Sample a standard normal z (Box and Muller 1958). Dividing exp(sigma z) by its mean,
                // exp(sigma^2 / 2), preserves the configured mean.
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
