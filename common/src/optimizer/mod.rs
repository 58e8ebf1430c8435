//! Implements the server optimizers, which apply a gradient to one slice of a variable at a time.
//!
//! `Optimizer` holds the hyperparameters, `OptimizerState` holds a slice's state, and `UpdatePass` computes
//! one update. Per parameter, the optimizers have this state and memory traffic:
//!
//! - [`Sgd`] has no state. It reads 8 bytes and writes 4.
//! - [`Momentum`] (heavy ball and Nesterov) stores a velocity, [`Adagrad`] a sum of squares, and [`Rmsprop`]
//!   a mean of squares. They read 12 bytes and write 8.
//! - [`Adam`], [`Adamw`], [`FedAdam`] and [`FedYogi`] store two moments, [`FedAdagrad`] a first moment and a
//!   sum of squares, [`DelayedNesterov`] a velocity and a sum of gradients, and [`Ftrl`] a linear term and a
//!   sum of squares. They read 16 bytes and write 12.
//!
//! Every kernel makes one pass over memory. It writes the new parameters to a separate buffer if the current
//! ones may still be in transit to a worker, and in place if they have no readers. All kernels are
//! elementwise, and use only `+ - * /` and square root in a fixed order, without fused multiply-add. Each
//! parameter therefore depends only on its own history, and is bitwise identical for any slicing and any
//! vector width.
//!
//! On x86-64, each kernel is compiled for SSE2 and AVX2, and the CPU's features select one at run time. With
//! SSE2, Adam is limited by division and square root. AVX2 raises its in-cache throughput from 46 to 80 GB/s.
//!
//! Weight decay adds `decay * w` to the gradient (an L2 penalty), except in [`Adamw`], which shrinks the
//! parameter directly. A decay of 0 omits the term, so the result is bitwise identical to the plain formula
//! even for -0 and infinities.
//!
//! In federated averaging, the gradient is the negated weighted mean of the clients' model deltas.
//! [`FedAdagrad`], [`FedAdam`] and [`FedYogi`] are designed for this case. They have no weight decay, because
//! that belongs in the clients' local training.
//!
//! `ARCHITECTURE.md` lists the steps for adding an optimizer.

mod adagrad;
mod adam;
mod adamw;
mod delayed;
mod fedadagrad;
mod fedadam;
mod fedyogi;
mod ftrl;
mod momentum;
mod pass;
mod rmsprop;
mod sgd;
mod text;

#[cfg(test)]
mod conformance;

use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use adagrad::{Adagrad, adagrad};
pub use adam::{Adam, AdamFactors, adam};
pub use adamw::{Adamw, adamw};
pub use delayed::{DelayedNesterov, delayed_nesterov};
pub use fedadagrad::{FedAdagrad, fedadagrad};
pub use fedadam::{FedAdam, FedFactors, fedadam};
pub use fedyogi::{FedYogi, fedyogi};
pub use ftrl::Ftrl;
pub use momentum::{Momentum, momentum, nesterov};
pub use pass::{GradientBlockSize, GradientFn, UnchangedMask, UpdateGradient, UpdatePass};
pub use rmsprop::{Rmsprop, rmsprop};
pub use sgd::{Sgd, sgd};
pub use text::OptimizerError;

/// A server optimizer with its hyperparameters.
///
/// In TOML, this is a table whose `name` selects the optimizer, and omitted hyperparameters take their
/// defaults. As a flag, it is written as `adam` or `adam:beta1=0.9,epsilon=1e-8`. Deserializing TOML does not
/// validate ranges, so call [`Optimizer::check`] afterward.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "lowercase")]
#[expect(missing_docs, reason = "each variant is documented at its type")]
pub enum Optimizer {
    Sgd(Sgd),
    Momentum(Momentum),
    Nesterov(Momentum),
    Adagrad(Adagrad),
    Rmsprop(Rmsprop),
    Adam(Adam),
    Adamw(Adamw),
    FedAdagrad(FedAdagrad),
    FedAdam(FedAdam),
    FedYogi(FedYogi),
    Delayed(DelayedNesterov),
    Ftrl(Ftrl),
}

impl Default for Optimizer {
    fn default() -> Self {
        Self::Sgd(Sgd::default())
    }
}

/// The inputs and outputs of one optimizer step on one slice of a variable. All buffers must have the same
/// length.
#[derive(Debug)]
pub struct SliceUpdate<'a> {
    /// The current parameters, if they must be preserved. If this is `None`, `next` holds them and is updated
    /// in place.
    pub current: Option<&'a [f32]>,
    /// The buffer that is overwritten with the new parameters.
    pub next: &'a mut [f32],
    /// The gradient of the loss at (or near) `current`.
    pub gradient: UpdateGradient<'a>,
    /// The slice's optimizer state, which the update modifies.
    pub state: &'a mut OptimizerState,
    /// The learning rate of this update.
    pub learning_rate: f32,
}

/// The state that an optimizer retains for one slice between updates, such as momentum. Clones share their
/// vectors with copy-on-write, so updating one clone does not affect another.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OptimizerState {
    /// One state vector for each name in [`Optimizer::state_names`], in that order. Each has one element per
    /// parameter of the slice.
    pub vectors: Vec<Arc<Vec<f32>>>,
    /// The number of updates applied to this slice so far, which Adam's bias correction needs.
    pub updates: u64,
}

impl OptimizerState {
    /// Creates the state for a slice of `len` parameters, filled according to [`Optimizer::initial_state`].
    pub fn new(optimizer: &Optimizer, len: usize) -> Self {
        let vectors = optimizer.initial_state().into_iter().map(|value| Arc::new(vec![value; len])).collect();
        Self { vectors, updates: 0 }
    }

    /// Whether any state vector has another owner. If not, none can gain one while the caller holds the
    /// state.
    pub fn is_shared(&self) -> bool {
        self.vectors.iter().any(|vector| Arc::strong_count(vector) > 1)
    }
}

impl Optimizer {
    /// Every optimizer, with its defaults.
    pub fn all() -> [Self; 12] {
        [
            Self::Sgd(Sgd::default()),
            Self::Momentum(Momentum::default()),
            Self::Nesterov(Momentum::default()),
            Self::Adagrad(Adagrad::default()),
            Self::Rmsprop(Rmsprop::default()),
            Self::Adam(Adam::default()),
            Self::Adamw(Adamw::default()),
            Self::FedAdagrad(FedAdagrad::default()),
            Self::FedAdam(FedAdam::default()),
            Self::FedYogi(FedYogi::default()),
            Self::Delayed(DelayedNesterov::default()),
            Self::Ftrl(Ftrl::default()),
        ]
    }

    /// Returns the optimizer's name, as used in flags and files.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Sgd(_) => "sgd",
            Self::Momentum(_) => "momentum",
            Self::Nesterov(_) => "nesterov",
            Self::Adagrad(_) => "adagrad",
            Self::Rmsprop(_) => "rmsprop",
            Self::Adam(_) => "adam",
            Self::Adamw(_) => "adamw",
            Self::FedAdagrad(_) => "fedadagrad",
            Self::FedAdam(_) => "fedadam",
            Self::FedYogi(_) => "fedyogi",
            Self::Delayed(_) => "delayed",
            Self::Ftrl(_) => "ftrl",
        }
    }

    /// Returns the momentum of an optimizer that a worker can run in the servers' place.
    pub fn momentum(&self) -> Option<f64> {
        match *self {
            Self::Momentum(Momentum { mu, .. }) | Self::Nesterov(Momentum { mu, .. }) => Some(mu),
            Self::Adam(Adam { beta1, .. }) | Self::Adamw(Adamw { beta1, .. }) => Some(beta1),
            _ => None,
        }
    }

    /// Returns the names of the optimizer's state vectors, as used in checkpoints.
    pub fn state_names(&self) -> &'static [&'static str] {
        match self {
            Self::Sgd(_) => &[],
            Self::Momentum(_) | Self::Nesterov(_) => &["velocity"],
            Self::Adagrad(_) => &["sum-of-squares"],
            Self::Rmsprop(_) => &["mean-of-squares"],
            Self::FedAdagrad(_) => &["first-moment", "sum-of-squares"],
            Self::Delayed(_) => &["velocity", "sum"],
            Self::Ftrl(_) => &["linear", "sum-of-squares"],
            Self::Adam(_) | Self::Adamw(_) | Self::FedAdam(_) | Self::FedYogi(_) => {
                &["first-moment", "second-moment"]
            }
        }
    }

    /// Returns the number of state vectors, which is the number of floats of state per parameter.
    pub fn state_vectors(&self) -> usize {
        self.state_names().len()
    }

    /// Returns the initial fill value of each state vector, in the order of
    /// [`state_names`](Self::state_names).
    pub fn initial_state(&self) -> Vec<f32> {
        match self {
            Self::FedAdagrad(FedAdagrad { tau, v0, .. })
            | Self::FedAdam(FedAdam { tau, v0, .. })
            | Self::FedYogi(FedYogi { tau, v0, .. }) => {
                vec![0.0, v0.map_or(fedadam::initial_second_moment(*tau), |v0| v0 as f32)]
            }
            _ => vec![0.0; self.state_vectors()],
        }
    }

    /// Applies one gradient to one slice, and increments the slice's update count. The state vectors are
    /// updated in place, after copying any that are shared.
    ///
    /// # Panics
    /// Panics if the buffers or state vectors differ in length, or the state has the wrong number of vectors
    /// for this optimizer.
    pub fn update(&self, update: SliceUpdate<'_>) {
        self.begin(None, update).apply();
    }

    /// Increments the slice's update count, and returns a pending update that can be computed in parts.
    ///
    /// If `previous_state` is given, the state is updated out of place: `previous_state` supplies the old
    /// vectors and stays unchanged, and the vectors in `update.state` are overwritten. This takes no extra
    /// pass over memory.
    ///
    /// # Panics
    /// Panics if [`update`](Self::update) would, or if `previous_state` and the state have different numbers
    /// of vectors.
    pub fn begin<'a>(
        &self,
        previous_state: Option<&'a [Arc<Vec<f32>>]>,
        update: SliceUpdate<'a>,
    ) -> UpdatePass<'a> {
        UpdatePass::new(self, previous_state, update)
    }

    /// Returns a mutable reference to the optimizer's weight decay, if it has one.
    pub fn weight_decay_mut(&mut self) -> Option<&mut f64> {
        self.hyperparameters()
            .into_iter()
            .find(|setting| setting.name == "weight_decay")
            .map(|setting| setting.value)
    }

    /// Returns the optional initial second moment `v0`, if the optimizer supports it.
    /// [`hyperparameters`](Self::hyperparameters) includes `v0` only when it is set.
    fn v0_mut(&mut self) -> Option<&mut Option<f64>> {
        match self {
            Self::FedAdagrad(FedAdagrad { v0, .. })
            | Self::FedAdam(FedAdam { v0, .. })
            | Self::FedYogi(FedYogi { v0, .. }) => Some(v0),
            _ => None,
        }
    }

    fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        match self {
            Self::Sgd(sgd) => sgd.hyperparameters(),
            Self::Momentum(momentum) | Self::Nesterov(momentum) => momentum.hyperparameters(),
            Self::Adagrad(adagrad) => adagrad.hyperparameters(),
            Self::Rmsprop(rmsprop) => rmsprop.hyperparameters(),
            Self::Adam(adam) => adam.hyperparameters(),
            Self::Adamw(adamw) => adamw.hyperparameters(),
            Self::FedAdagrad(fedadagrad) => fedadagrad.hyperparameters(),
            Self::FedAdam(fedadam) | Self::FedYogi(fedadam) => fedadam.hyperparameters(),
            Self::Delayed(delayed) => delayed.hyperparameters(),
            Self::Ftrl(ftrl) => ftrl.hyperparameters(),
        }
    }
}

/// A mutable reference to a hyperparameter, with its field name and valid range.
///
/// Hyperparameters are f64, so that 1 - beta and beta^t lose no precision before they are rounded to f32 for
/// the kernel.
struct Hyperparameter<'a> {
    name: &'static str,
    value: &'a mut f64,
    /// The allowed values.
    range: RangeInclusive<f64>,
}

impl<'a> Hyperparameter<'a> {
    /// The decay rate of an exponential moving average. The upper limit is still below 1 in f32.
    fn decay_factor(name: &'static str, value: &'a mut f64) -> Self {
        Self { name, value, range: 0.0..=0.999_999 }
    }

    /// The term added to a denominator to avoid division by zero. The lower limit keeps it from underflowing
    /// to 0 in f32.
    fn epsilon(value: &'a mut f64) -> Self {
        Self { name: "epsilon", value, range: 1e-37..=1e6 }
    }

    /// The adaptivity term tau (Reddi et al.). Its square is the initial second moment, and the lower limit
    /// keeps that square from losing precision in f32.
    fn tau(value: &'a mut f64) -> Self {
        Self { name: "tau", value, range: 1e-18..=1e6 }
    }

    /// The second moment before the first round.
    fn v0(value: &'a mut f64) -> Self {
        Self { name: "v0", value, range: 0.0..=1e12 }
    }

    fn weight_decay(value: &'a mut f64) -> Self {
        Self { name: "weight_decay", value, range: 0.0..=1e6 }
    }
}

fn assert_lengths<const N: usize>(expected: usize, found: [usize; N]) {
    assert!(
        found.iter().all(|&len| len == expected),
        "an update of {expected} parameters has buffers of lengths {found:?}"
    );
}
