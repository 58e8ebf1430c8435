//! Computes the learning rate from the number of examples applied.
//!
//! A `Schedule` consists of a linear warmup followed by a `ScheduleShape`. It is a function of the examples
//! applied over all workers and epochs, rather than of steps. Runs in different modes, or with different
//! numbers of workers, therefore use the same learning rate after the same amount of work. The schedule is
//! evaluated in f64 with `libm`, which gives bitwise identical results on every machine, and is rounded to
//! f32 once.

#[cfg(test)]
mod tests;

use std::f64::consts::PI;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text::no_fields;

/// The maximum number of milestones in a step schedule.
pub const MILESTONES_MAX: usize = 64;

/// The fraction of the peak learning rate at which the warmup starts.
///
/// Goyal et al. start at the learning rate of a single worker, which is 1/n of the peak for n workers. A
/// schedule does not know n, so it uses a fixed fraction.
pub const WARM_UP_START_FRACTION: f64 = 0.1;

/// The allowed values of the peak learning rate.
const LEARNING_RATE_RANGE: RangeInclusive<f64> = 1e-30..=1e6;

/// The learning rate schedule of a run.
///
/// During the warmup, the learning rate rises linearly from [`WARM_UP_START_FRACTION`] of the peak to the
/// peak (Goyal et al. 2017, "Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour", section 2.2,
/// "gradual warmup"). It then follows `shape`, with no discontinuity at the transition.
///
/// Deserializing from TOML does not validate ranges, so call [`Schedule::check`] afterward.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Schedule {
    /// The peak learning rate, which is reached at the end of the warmup.
    pub rate: f64,
    /// The length of the warmup as a fraction of all examples, in [0, 1).
    pub warm_up: f64,
    /// How the learning rate decays after the warmup.
    pub shape: ScheduleShape,
}

impl Default for Schedule {
    fn default() -> Self {
        Self { rate: 0.1, warm_up: 0.03, shape: ScheduleShape::default() }
    }
}

/// How the learning rate decays after the warmup.
///
/// In TOML, this is a table whose `name` selects the shape. On the command line, it is written as `constant`,
/// `cosine`, `cosine:0.01`, `step` or `step:0.5,0.75:0.1`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "lowercase", deny_unknown_fields)]
pub enum ScheduleShape {
    /// The learning rate stays at its peak.
    #[serde(deserialize_with = "no_fields")]
    Constant,
    /// The learning rate is multiplied by a factor at each milestone. The default is a factor of 0.1 at 50%
    /// and 75% of the run, as in He et al. 2016, "Deep Residual Learning for Image Recognition", section 4.2.
    Step {
        /// The milestones as fractions of all examples, in ascending order. Each must be after the warmup and
        /// below 1.
        #[serde(default = "step_at")]
        at: Vec<f64>,
        /// The factor that multiplies the learning rate at each milestone, in (0, 1].
        #[serde(default = "step_factor")]
        factor: f64,
    },
    /// Cosine annealing from the end of the warmup to the end of the run (Loshchilov and Hutter 2017, "SGDR:
    /// Stochastic Gradient Descent with Warm Restarts", equation 5, with one period and no restart).
    Cosine {
        /// The final learning rate as a fraction of the peak, in [0, 1].
        #[serde(default = "cosine_final_share")]
        final_share: f64,
    },
}

impl Default for ScheduleShape {
    fn default() -> Self {
        Self::Cosine { final_share: cosine_final_share() }
    }
}

fn cosine_final_share() -> f64 {
    0.01
}

fn step_at() -> Vec<f64> {
    vec![0.5, 0.75]
}

fn step_factor() -> f64 {
    0.1
}

/// An error from parsing or validating a learning rate schedule.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs)]
pub enum ScheduleError {
    #[error("unknown schedule {text:?}; hint: use constant, cosine, cosine:0.01, step or step:0.5,0.75:0.1")]
    Unknown { text: String },
    #[error("{part:?} in schedule {text:?} is not a number; hint: for example, {example}")]
    Number { text: String, part: String, example: &'static str },
    #[error("the learning rate cannot be {found:?}; hint: use a value from 1e-30 to 1e6")]
    Rate { found: f64 },
    #[error("the warmup cannot be {found:?} of the run; hint: use a fraction of at least 0 and below 1")]
    WarmUp { found: f64 },
    #[error(
        "the cosine schedule cannot end at {found:?} of the peak learning rate; hint: use a fraction from 0 \
         to 1"
    )]
    FinalShare { found: f64 },
    #[error(
        "the step schedule cannot multiply the learning rate by {found:?}; hint: use a factor above 0 and \
         at most 1"
    )]
    Factor { found: f64 },
    #[error("the step schedule has {found} milestones, but must have 1 to {MILESTONES_MAX}")]
    Drops { found: usize },
    #[error(
        "the step schedule has a milestone at {found:?} of the run, but it must be after {after:?} and \
         before 1"
    )]
    At { found: f64, after: f64 },
}

impl Schedule {
    /// The learning rate for the next update, after `applied` of `total` examples have been applied.
    ///
    /// The learning rate is positive for the first update, peaks at the end of the warmup, and stays at its
    /// final value once `applied` reaches `total`. The schedule must have passed [`Schedule::check`].
    pub fn rate(&self, applied: u64, total: u64) -> f32 {
        // The conversion to f64 rounds counts above 2^53, but by less than one part in 10^15.
        let (applied, total) = (applied as f64, total as f64);
        let warm_up = self.warm_up * total;
        let fraction = if applied < warm_up {
            WARM_UP_START_FRACTION + (1.0 - WARM_UP_START_FRACTION) * (applied / warm_up)
        } else {
            self.shape.fraction_of_peak(applied, warm_up, total)
        };
        (self.rate * fraction) as f32
    }

    /// Checks that every setting is within its valid range.
    ///
    /// # Errors
    /// Reports the first invalid setting, with its value and the valid range.
    pub fn check(&self) -> Result<(), ScheduleError> {
        if !LEARNING_RATE_RANGE.contains(&self.rate) {
            return Err(ScheduleError::Rate { found: self.rate });
        }
        if !(0.0..1.0).contains(&self.warm_up) {
            return Err(ScheduleError::WarmUp { found: self.warm_up });
        }
        self.shape.check(self.warm_up)
    }
}

impl ScheduleShape {
    /// The learning rate after the warmup, as a fraction of the peak.
    fn fraction_of_peak(&self, applied: f64, warm_up: f64, total: f64) -> f64 {
        match self {
            Self::Constant => 1.0,
            Self::Step { at, factor } => {
                let passed = at.iter().take_while(|&&at| applied >= at * total);
                passed.fold(1.0, |fraction, _| fraction * factor)
            }
            Self::Cosine { final_share } if applied >= total => *final_share,
            Self::Cosine { final_share } => {
                let progress = (applied - warm_up) / (total - warm_up);
                final_share + (1.0 - final_share) * 0.5 * (1.0 + libm::cos(PI * progress))
            }
        }
    }

    fn check(&self, warm_up: f64) -> Result<(), ScheduleError> {
        match self {
            Self::Constant => Ok(()),
            Self::Cosine { final_share } if (0.0..=1.0).contains(final_share) => Ok(()),
            Self::Cosine { final_share } => Err(ScheduleError::FinalShare { found: *final_share }),
            Self::Step { at, factor } => {
                if !(*factor > 0.0 && *factor <= 1.0) {
                    return Err(ScheduleError::Factor { found: *factor });
                }
                if at.is_empty() || at.len() > MILESTONES_MAX {
                    return Err(ScheduleError::Drops { found: at.len() });
                }
                let mut after = warm_up;
                for &found in at {
                    if !(found > after && found < 1.0) {
                        return Err(ScheduleError::At { found, after });
                    }
                    after = found;
                }
                Ok(())
            }
        }
    }
}

impl FromStr for ScheduleShape {
    type Err = ScheduleError;

    /// Parses `constant`, `cosine`, `cosine:0.01`, `step`, `step:0.5,0.75` or `step:0.5,0.75:0.1`, and
    /// validates the ranges.
    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        let number = |part: &str, example| {
            let error = || ScheduleError::Number { text: text.to_owned(), part: part.to_owned(), example };
            part.trim().parse::<f64>().map_err(|_| error())
        };
        let parse_milestones = |parts: &str| -> Result<Vec<f64>, ScheduleError> {
            parts.split(',').map(|part| number(part, "step:0.5,0.75:0.1")).collect()
        };
        let parts: Vec<&str> = text.trim().split(':').collect();
        let shape = match parts[..] {
            ["constant"] => Self::Constant,
            ["cosine"] => Self::Cosine { final_share: cosine_final_share() },
            ["cosine", fraction] => Self::Cosine { final_share: number(fraction, "cosine:0.01")? },
            ["step"] => Self::Step { at: step_at(), factor: step_factor() },
            ["step", at] => Self::Step { at: parse_milestones(at)?, factor: step_factor() },
            ["step", at, factor] => {
                Self::Step { at: parse_milestones(at)?, factor: number(factor, "step:0.5,0.75:0.1")? }
            }
            _ => {
                return Err(ScheduleError::Unknown { text: text.to_owned() });
            }
        };
        shape.check(0.0)?;
        Ok(shape)
    }
}

impl fmt::Display for ScheduleShape {
    /// Writes the format that [`FromStr`] parses, including settings that have their default values.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Constant => f.write_str("constant"),
            Self::Cosine { final_share } => write!(f, "cosine:{final_share:?}"),
            Self::Step { at, factor } => {
                let at: Vec<String> = at.iter().map(|at| format!("{at:?}")).collect();
                write!(f, "step:{}:{factor:?}", at.join(","))
            }
        }
    }
}
