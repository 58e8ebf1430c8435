//! Names the modes of training: how pushes are combined and how far workers may drift apart.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Fedavg, Hosting, LocalWork, PlanError};
use crate::text::written_as_text;

/// How pushes are combined and how far workers may drift apart.
///
/// A new mode is a variant with its checks and goal, and a line in `rules::rules`. If its apply rule holds
/// pushes, see also `rules::rejoin`, `rules::outcomes_max`, `Coordinator::new`, and what a push waits for in
/// worker/core.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Mode {
    /// Every step averages one gradient per worker.
    Sync {
        /// The k slowest workers of each step are left out (Chen et al. 2016, "Revisiting Distributed
        /// Synchronous SGD"). 0 waits for all.
        #[serde(default)]
        backup: u32,
    },
    /// Every gradient is applied at once, whatever it was computed on.
    Async {
        /// How staleness scales the learning rate.
        #[serde(default)]
        scaling: StalenessScaling,
        /// Delay compensation: the lambda of [`compensate`](crate::kernels::compensate::compensate), finite
        /// and not negative. `None` and 0 compensate nothing.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        compensation: Option<f32>,
        /// Gradients of one worker in flight, 1 or 2. With 2 it computes the next one on the values that it
        /// has, while the last one is on its way and its pull is answered. With 1 it waits.
        #[serde(default = "one", skip_serializing_if = "is_one")]
        in_flight: u32,
    },
    /// As async, but no worker is more than `staleness` steps ahead of the slowest (Ho et al. 2013).
    Ssp {
        /// Most steps that a worker may be ahead; `None` is no bound.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        staleness: Option<u64>,
        /// How staleness scales the learning rate.
        #[serde(default)]
        scaling: StalenessScaling,
        /// As in async.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        compensation: Option<f32>,
        /// As in async. 2 needs a bound of at least 1.
        #[serde(default = "one", skip_serializing_if = "is_one")]
        in_flight: u32,
    },
    /// The next gradients together make one step, whichever workers computed them, and no worker waits (Zhang
    /// et al. 2016, "Staleness-aware Async-SGD", n-softsync; Dutta et al. 2018, "Slow and Stale Gradients Can
    /// Win the Race", K-batch-async).
    Softsync {
        /// Gradients that make one step.
        buffer: u32,
        /// How staleness scales a gradient.
        #[serde(default)]
        scaling: StalenessScaling,
        /// What becomes of a gradient that was computed on values that are no longer the newest.
        #[serde(default)]
        stale: StaleGradientPolicy,
    },
    /// Federated averaging: in each round some clients train on their own data. The weighted mean of how
    /// their values have changed is a pseudo-gradient (McMahan et al. 2017; Reddi et al. 2021).
    Fedavg(Fedavg),
    /// The next pseudo-gradients of clients together make one step, and no worker waits (Nguyen et al. 2022,
    /// "Federated Learning with Buffered Asynchronous Aggregation").
    Fedbuff {
        /// Pseudo-gradients that make one step (K).
        buffer: u32,
        /// How staleness scales a pseudo-gradient.
        #[serde(default)]
        scaling: StalenessScaling,
        /// The local work of a client.
        local: LocalWork,
    },
    /// Each client's values are mixed into the newest ones at once (Xie et al. 2019, "Asynchronous Federated
    /// Optimization"). The learning rate is the share of the client's values.
    Fedasync {
        /// How staleness scales that share.
        #[serde(default)]
        scaling: StalenessScaling,
        /// The local work of a client.
        local: LocalWork,
    },
}

fn one() -> u32 {
    1
}

fn is_one(number: &u32) -> bool {
    *number == 1
}

/// What becomes of a gradient that was computed on values that are no longer the newest, in modes where
/// several gradients make one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StaleGradientPolicy {
    /// It counts like any other.
    #[default]
    Kept,
    /// It is late (Dutta et al. 2018, K-batch-sync).
    Late,
}

/// How the staleness tau of a push scales the learning rate that it is applied with.
///
/// As a flag and in TOML it is `none`, `inverse`, `polynomial`, `polynomial:0.5` or `hinge:10:4`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum StalenessScaling {
    /// Not at all.
    #[default]
    None,
    /// Divides the rate by max(1, tau) (Zhang et al. 2015, "Staleness-aware Async-SGD").
    Inverse,
    /// Multiplies the rate by (1 + tau)^(-exponent) (Xie et al. 2019, "Asynchronous Federated Optimization",
    /// section 5.2; with 1/2 also Nguyen et al. 2022, "Federated Learning with Buffered Asynchronous
    /// Aggregation").
    Polynomial {
        /// The paper's a, by default [`POLYNOMIAL_EXPONENT`]; from 0 to 100.
        exponent: f64,
    },
    /// Multiplies the rate by 1 up to a staleness of b, and by 1 / (a (tau - b) + 1) beyond (Xie et al.
    /// 2019).
    Hinge {
        /// How fast it falls; from 0 to 1e6.
        a: f64,
        /// The largest staleness that changes nothing; from 0 to 1e6.
        b: f64,
    },
}

/// The exponent of [`StalenessScaling::Polynomial`] if none is given.
pub const POLYNOMIAL_EXPONENT: f64 = 0.5;

impl StalenessScaling {
    /// The factor for a push of this staleness, from 0 to 1; computed in f64 and rounded once.
    pub fn factor(self, staleness: u64) -> f32 {
        let tau = staleness as f64;
        let factor = match self {
            Self::None => 1.0,
            Self::Inverse => 1.0 / tau.max(1.0),
            Self::Polynomial { exponent } => libm::pow(1.0 + tau, -exponent),
            Self::Hinge { b, .. } if tau <= b => 1.0,
            Self::Hinge { a, b } => 1.0 / (a * (tau - b) + 1.0),
        };
        factor as f32
    }
}

impl FromStr for StalenessScaling {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |part: &str, most: f64| {
            let number = part.parse().ok().filter(|number| (0.0..=most).contains(number));
            number.ok_or_else(|| format!("{part:?} in {text:?} must be a number from 0 to {most}"))
        };
        let parts: Vec<&str> = text.trim().split(':').collect();
        match parts[..] {
            ["none"] => Ok(Self::None),
            ["inverse"] => Ok(Self::Inverse),
            ["polynomial"] => Ok(Self::Polynomial { exponent: POLYNOMIAL_EXPONENT }),
            ["polynomial", exponent] => Ok(Self::Polynomial { exponent: number(exponent, 100.0)? }),
            ["hinge", a, b] => Ok(Self::Hinge { a: number(a, 1e6)?, b: number(b, 1e6)? }),
            _ => Err(format!(
                "unknown staleness scaling {text:?}; hint: use none, inverse, polynomial:0.5 or hinge:10:4"
            )),
        }
    }
}

impl fmt::Display for StalenessScaling {
    /// Writes the form that [`FromStr`] reads, with every number.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Inverse => f.write_str("inverse"),
            Self::Polynomial { exponent } => write!(f, "polynomial:{exponent}"),
            Self::Hinge { a, b } => write!(f, "hinge:{a}:{b}"),
        }
    }
}

written_as_text!(StalenessScaling);

/// Most workers of a run with compensation. Each shard keeps the version that it sent last to each of them.
pub const COMPENSATED_WORKERS_MAX: u32 = 256;

impl Mode {
    /// The lambda of delay compensation; `None` if the mode does not compensate, or it is 0.
    pub fn compensation(&self) -> Option<f32> {
        match self {
            Self::Async { compensation, .. } | Self::Ssp { compensation, .. } => {
                compensation.filter(|lambda| *lambda != 0.0)
            }
            _ => None,
        }
    }

    /// Gradients of one worker that may be in flight, including the one that is being computed.
    pub fn in_flight(&self) -> u32 {
        match self {
            Self::Async { in_flight, .. } | Self::Ssp { in_flight, .. } => *in_flight,
            _ => 1,
        }
    }

    /// Checks the number of gradients in flight.
    pub(super) fn check_in_flight(&self) -> Result<(), PlanError> {
        let hint = match (self, self.in_flight()) {
            // The gradient computed ahead is for a further step. With a bound of 0 the worker would wait for
            // itself.
            (Self::Ssp { staleness: Some(0), .. }, 2) => {
                "in ssp, use `--staleness 1` or more, or `--in-flight 1`"
            }
            (_, 1 | 2) => return Ok(()),
            _ => "use 1 or 2",
        };
        let found = self.in_flight().to_string();
        PlanError::range("--in-flight", found, hint)
    }

    /// The mode's name without its parameters.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Sync { .. } => "sync",
            Self::Async { .. } => "async",
            Self::Ssp { .. } => "ssp",
            Self::Softsync { .. } => "softsync",
            Self::Fedavg(_) => "fedavg",
            Self::Fedbuff { .. } => "fedbuff",
            Self::Fedasync { .. } => "fedasync",
        }
    }

    /// Whether all shards always show the values of the same step.
    pub fn has_common_steps(&self) -> bool {
        match self {
            Self::Sync { .. } | Self::Softsync { .. } | Self::Fedavg(_) | Self::Fedbuff { .. } => true,
            Self::Async { .. } | Self::Ssp { .. } | Self::Fedasync { .. } => false,
        }
    }

    /// Whether a client may be trained by another worker in each round, even if the members stay the same.
    pub fn is_hosting_balanced(&self) -> bool {
        matches!(self, Self::Fedavg(Fedavg { hosting: Hosting::Balanced, .. }))
    }

    /// The local work of a client, in modes where clients train.
    pub fn local(&self) -> Option<&LocalWork> {
        match self {
            Self::Fedavg(Fedavg { local, .. })
            | Self::Fedbuff { local, .. }
            | Self::Fedasync { local, .. } => Some(local),
            Self::Sync { .. } | Self::Async { .. } | Self::Ssp { .. } | Self::Softsync { .. } => None,
        }
    }

    /// As [`local`](Self::local), to be changed.
    pub fn local_mut(&mut self) -> Option<&mut LocalWork> {
        match self {
            Self::Fedavg(Fedavg { local, .. })
            | Self::Fedbuff { local, .. }
            | Self::Fedasync { local, .. } => Some(local),
            Self::Sync { .. } | Self::Async { .. } | Self::Ssp { .. } | Self::Softsync { .. } => None,
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sync { backup: 0 } | Self::Async { .. } => f.write_str(self.name()),
            Self::Sync { backup } => write!(f, "sync with {backup} backup workers"),
            Self::Ssp { staleness: Some(bound), .. } => write!(f, "ssp:{bound}"),
            Self::Ssp { staleness: None, .. } => f.write_str("ssp without bound"),
            Self::Softsync { buffer, stale: StaleGradientPolicy::Kept, .. } => write!(f, "softsync:{buffer}"),
            Self::Softsync { buffer, stale: StaleGradientPolicy::Late, .. } => {
                write!(f, "batchsync:{buffer}")
            }
            Self::Fedavg(_) | Self::Fedasync { .. } => f.write_str(self.name()),
            Self::Fedbuff { buffer, .. } => write!(f, "fedbuff:{buffer}"),
        }
    }
}

/// Whether the members of a run may change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Membership {
    /// The members never change. A worker that dies is restarted and continues where it was.
    #[default]
    Fixed,
    /// Workers join and leave while the training goes on. The log of the run says which took part when.
    Elastic {
        /// Ids of workers are below this number.
        workers_max: u32,
    },
}

#[cfg(test)]
mod tests;
