//! Defines the training modes, which determine how pushes are combined and how far workers may drift apart.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Fedavg, Hosting, LocalWork, PlanError};
use crate::text::written_as_text;

/// The training mode, which determines how pushes are combined and how far workers may drift apart.
///
/// To add a mode, add a variant with its validation and goal, and a line in `rules::mode_rules`. If the mode
/// holds pushes before applying them, also review `rules::rejoin_rule`, `rules::outcomes_max`,
/// `Coordinator::new`, and the conditions that a push waits for in `worker/core`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Mode {
    /// Every step averages one gradient per worker.
    Sync {
        /// The number of backup workers. Each step drops the gradients of that many of the slowest workers
        /// (Chen et al. 2016, "Revisiting Distributed Synchronous SGD"). With 0, a step waits for all
        /// workers.
        #[serde(default)]
        backup: u32,
    },
    /// Every gradient is applied on arrival, however stale it is.
    Async {
        /// How staleness scales the learning rate.
        #[serde(default)]
        scaling: StalenessScaling,
        /// The lambda for delay compensation (see [`compensate`](crate::kernels::compensate::compensate)),
        /// which must be finite and non-negative. `None` and 0 disable compensation.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        compensation: Option<f32>,
        /// The number of gradients in flight per worker, either 1 or 2. With 1, a worker waits for its push
        /// and pull to complete. With 2, it uses that time to compute the next gradient on the parameters
        /// that it already has.
        #[serde(default = "one", skip_serializing_if = "is_one")]
        in_flight: u32,
    },
    /// Stale synchronous parallel (Ho et al. 2013). This is like async, but no worker may be more than
    /// `staleness` steps ahead of the slowest.
    Ssp {
        /// The maximum number of steps that a worker may be ahead, or `None` for no bound.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        staleness: Option<u64>,
        /// How staleness scales the learning rate.
        #[serde(default)]
        scaling: StalenessScaling,
        /// The lambda for delay compensation, as in async.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        compensation: Option<f32>,
        /// The number of gradients in flight per worker, as in async. Using 2 requires a staleness bound of
        /// at least 1.
        #[serde(default = "one", skip_serializing_if = "is_one")]
        in_flight: u32,
    },
    /// Each step combines the next `buffer` gradients from any workers, and no worker waits (n-softsync in
    /// Zhang et al. 2016, "Staleness-aware Async-SGD"; K-batch-async in Dutta et al. 2018, "Slow and Stale
    /// Gradients Can Win the Race").
    Softsync {
        /// The number of gradients per step.
        buffer: u32,
        /// How staleness scales a gradient.
        #[serde(default)]
        scaling: StalenessScaling,
        /// Whether gradients that were computed on outdated parameters are applied or dropped.
        #[serde(default)]
        stale: StaleGradientPolicy,
    },
    /// Federated averaging. In each round, a sample of clients trains on local data, and the weighted mean of
    /// their model deltas serves as a pseudo-gradient (McMahan et al. 2017; Reddi et al. 2021).
    Fedavg(Fedavg),
    /// Each step combines the next `buffer` pseudo-gradients from any clients, and no worker waits (Nguyen et
    /// al. 2022, "Federated Learning with Buffered Asynchronous Aggregation").
    Fedbuff {
        /// The number of pseudo-gradients per step (K).
        buffer: u32,
        /// How staleness scales a pseudo-gradient.
        #[serde(default)]
        scaling: StalenessScaling,
        /// The settings for each client's local training.
        local: LocalWork,
    },
    /// Each client's parameters are mixed into the current parameters on arrival (Xie et al. 2019,
    /// "Asynchronous Federated Optimization"). The learning rate is the mixing weight of the client's
    /// parameters.
    Fedasync {
        /// How staleness scales the mixing weight.
        #[serde(default)]
        scaling: StalenessScaling,
        /// The settings for each client's local training.
        local: LocalWork,
    },
}

fn one() -> u32 {
    1
}

fn is_one(number: &u32) -> bool {
    *number == 1
}

/// The policy for a gradient that was computed on outdated parameters, in modes that combine several
/// gradients per step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StaleGradientPolicy {
    /// A stale gradient is applied like any other.
    #[default]
    Kept,
    /// A stale gradient is dropped as late (K-batch-sync in Dutta et al. 2018).
    Late,
}

/// A function that scales a push's learning rate according to its staleness tau.
///
/// In flags and TOML, it is `none`, `look-ahead`, `inverse`, `polynomial`, `polynomial:0.5` or `hinge:10:4`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum StalenessScaling {
    /// Leaves the learning rate unchanged.
    #[default]
    None,
    /// Leaves the learning rate unchanged, because each worker runs the optimizer and
    /// [corrects its steps](crate::look_ahead).
    LookAhead,
    /// Divides the learning rate by max(1, tau) (Zhang et al. 2015, "Staleness-aware Async-SGD").
    Inverse,
    /// Multiplies the learning rate by (1 + tau)^(-exponent) (Xie et al. 2019, "Asynchronous Federated
    /// Optimization", section 5.2). Nguyen et al. 2022, "Federated Learning with Buffered Asynchronous
    /// Aggregation", use this with the exponent 1/2.
    Polynomial {
        /// The exponent, from 0 to 100, which Xie et al. call a. The default is [`POLYNOMIAL_EXPONENT`].
        exponent: f64,
    },
    /// Leaves the learning rate unchanged up to a staleness of b, and multiplies it by 1 / (a (tau - b) + 1)
    /// beyond that (Xie et al. 2019).
    Hinge {
        /// The steepness of the decay beyond `b`, from 0 to 1e6.
        a: f64,
        /// The largest staleness that is not penalized, from 0 to 1e6.
        b: f64,
    },
}

/// The default exponent of [`StalenessScaling::Polynomial`].
pub const POLYNOMIAL_EXPONENT: f64 = 0.5;

impl StalenessScaling {
    /// Returns the scaling factor, from 0 to 1, for a push with this staleness. It is computed in f64 and
    /// rounded once.
    pub fn factor(self, staleness: u64) -> f32 {
        let tau = staleness as f64;
        let factor = match self {
            Self::None | Self::LookAhead => 1.0,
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
            ["look-ahead"] => Ok(Self::LookAhead),
            ["inverse"] => Ok(Self::Inverse),
            ["polynomial"] => Ok(Self::Polynomial { exponent: POLYNOMIAL_EXPONENT }),
            ["polynomial", exponent] => Ok(Self::Polynomial { exponent: number(exponent, 100.0)? }),
            ["hinge", a, b] => Ok(Self::Hinge { a: number(a, 1e6)?, b: number(b, 1e6)? }),
            _ => Err(format!(
                "unknown staleness scaling {text:?}; hint: use none, inverse, look-ahead, polynomial:0.5 or hinge:10:4"
            )),
        }
    }
}

impl fmt::Display for StalenessScaling {
    /// Writes the form that [`FromStr`] parses, including arguments that have their default value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::LookAhead => f.write_str("look-ahead"),
            Self::Inverse => f.write_str("inverse"),
            Self::Polynomial { exponent } => write!(f, "polynomial:{exponent}"),
            Self::Hinge { a, b } => write!(f, "hinge:{a}:{b}"),
        }
    }
}

written_as_text!(StalenessScaling);

/// The maximum number of workers with delay compensation. Each shard retains the parameter version that it
/// last sent to each worker.
pub const COMPENSATED_WORKERS_MAX: u32 = 256;

impl Mode {
    /// Returns how stale pushes are scaled, or `None` if the mode has none.
    pub fn scaling(&self) -> Option<StalenessScaling> {
        match *self {
            Self::Async { scaling, .. }
            | Self::Ssp { scaling, .. }
            | Self::Softsync { scaling, .. }
            | Self::Fedbuff { scaling, .. }
            | Self::Fedasync { scaling, .. } => Some(scaling),
            Self::Sync { .. } | Self::Fedavg(_) => None,
        }
    }

    /// Returns the lambda for delay compensation, or `None` if the mode does not compensate or lambda is 0.
    pub fn compensation(&self) -> Option<f32> {
        match self {
            Self::Async { compensation, .. } | Self::Ssp { compensation, .. } => {
                compensation.filter(|lambda| *lambda != 0.0)
            }
            _ => None,
        }
    }

    /// Whether a push holds the values of running statistics rather than their change, as
    /// [`mix_statistics`](crate::kernels::statistics::mix_statistics) expects. These modes apply stale pushes.
    pub fn mixes_statistics(&self) -> bool {
        match self {
            Self::Async { .. } | Self::Ssp { .. } | Self::Softsync { .. } => true,
            Self::Fedbuff { .. } | Self::Fedasync { .. } => true,
            Self::Sync { .. } | Self::Fedavg(_) => false,
        }
    }

    /// Returns the maximum number of gradients in flight per worker, including the one being computed.
    pub fn in_flight(&self) -> u32 {
        match self {
            Self::Async { in_flight, .. } | Self::Ssp { in_flight, .. } => *in_flight,
            _ => 1,
        }
    }

    /// Checks the number of gradients in flight.
    pub(super) fn check_in_flight(&self) -> Result<(), PlanError> {
        let hint = match (self, self.in_flight()) {
            // The second gradient belongs to a later step, so with a staleness bound of 0 the worker would
            // wait for itself.
            (Self::Ssp { staleness: Some(0), .. }, 2) => {
                "in ssp, use `--staleness 1` or more, or `--in-flight 1`"
            }
            (_, 1 | 2) => return Ok(()),
            _ => "use 1 or 2",
        };
        let found = self.in_flight().to_string();
        PlanError::range("--in-flight", found, hint)
    }

    /// Returns the mode's name, without its settings.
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

    /// Whether all shards always serve the parameters of the same step.
    pub fn has_common_steps(&self) -> bool {
        match self {
            Self::Sync { .. } | Self::Softsync { .. } | Self::Fedavg(_) | Self::Fedbuff { .. } => true,
            Self::Async { .. } | Self::Ssp { .. } | Self::Fedasync { .. } => false,
        }
    }

    /// Whether a client may move to a different worker in each round, even if membership does not change.
    pub fn is_hosting_balanced(&self) -> bool {
        matches!(self, Self::Fedavg(Fedavg { hosting: Hosting::Balanced, .. }))
    }

    /// Returns the clients' local training settings, or `None` outside the federated modes.
    pub fn local(&self) -> Option<&LocalWork> {
        match self {
            Self::Fedavg(Fedavg { local, .. })
            | Self::Fedbuff { local, .. }
            | Self::Fedasync { local, .. } => Some(local),
            Self::Sync { .. } | Self::Async { .. } | Self::Ssp { .. } | Self::Softsync { .. } => None,
        }
    }

    /// The mutable version of [`local`](Self::local).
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

/// Whether the set of workers may change during a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Membership {
    /// The set of workers never changes. A worker that dies is restarted and resumes where it stopped.
    #[default]
    Fixed,
    /// Workers may join and leave during training. The run's log records when each worker took part.
    Elastic {
        /// The exclusive upper bound on worker ids.
        workers_max: u32,
    },
}

#[cfg(test)]
mod tests;
