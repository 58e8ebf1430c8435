//! Turns a gradient into new values, one slice of a variable at a time.
//!
//! | optimizer | state per value | bytes read and written per value |
//! |---|---|---|
//! | [`Sgd`] | none | 8 + 4 |
//! | [`Momentum`], heavy ball and Nesterov | velocity | 12 + 8 |
//! | [`Adagrad`] | sum of squares | 12 + 8 |
//! | [`Rmsprop`] | mean of squares | 12 + 8 |
//! | [`Adam`], [`Adamw`] | first and second moment | 16 + 12 |
//! | [`Delayed`] | velocity, sum of gradients | 16 + 12 |
//! | [`FedAdagrad`] | first moment, sum of squares | 16 + 12 |
//! | [`FedAdam`], [`FedYogi`] | first and second moment | 16 + 12 |
//!
//! Every kernel is one pass over memory. It reads the present values and writes the next ones: apart, if the
//! present ones may still be on their way to a worker, and in place if nobody reads them. All kernels are
//! elementwise, and use only `+ - * /` and square root in a fixed order, without fused multiply-add. So a
//! value's bits depend only on that value's own history, not on how a variable is cut into slices, nor on the
//! width of the machine's vectors.
//!
//! On x86-64 each kernel exists for SSE2 and for AVX2, and the processor decides which one runs. With SSE2
//! Adam was limited by division and square root; AVX2 took it from 46 to 80 GB/s in the cache.
//!
//! Weight decay adds `decay * w` to the gradient (L2); only [`Adamw`] takes it from the value itself. If it
//! is 0, the term is left out rather than added, so that the bits are those of the plain formula even for -0
//! and infinities.
//!
//! In federated averaging the gradient is minus the weighted mean of the clients' differences.
//! [`FedAdagrad`], [`FedAdam`] and [`FedYogi`] are made for it. They have no weight decay, which belongs to
//! the clients' training.
//!
//! A new optimizer is a file with its settings, their ranges, its kernel and its source; a variant of
//! [`Optimizer`] with its arms here; an oracle in `conformance.rs`; and its default rate in `default_rate` of
//! `cli/src/recipe.rs`.

mod adagrad;
mod adam;
mod adamw;
mod delayed;
mod fedadagrad;
mod fedadam;
mod fedyogi;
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
pub use momentum::{Momentum, momentum, nesterov};
pub use pass::{GradientBlockSize, GradientFn, UnchangedMask, UpdateGradient, UpdatePass};
pub use rmsprop::{Rmsprop, RmspropFactors, rmsprop};
pub use sgd::{Sgd, sgd};
pub use text::OptimizerError;

/// How the server turns a gradient into new values.
///
/// In TOML it is a table whose `name` chooses the optimizer; what is not written has its default. As a flag
/// it is `adam` or `adam:beta1=0.9,epsilon=1e-8`. Reading TOML does not check ranges: call
/// [`Optimizer::check`].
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
}

impl Default for Optimizer {
    fn default() -> Self {
        Self::Sgd(Sgd::default())
    }
}

/// One application of a gradient to one slice of a variable. All slices are equally long.
#[derive(Debug)]
pub struct SliceUpdate<'a> {
    /// The present values, if they must be kept. Otherwise `next` holds them.
    pub current: Option<&'a [f32]>,
    /// The place of the new values. Its content is overwritten.
    pub next: &'a mut [f32],
    /// The gradient of the loss at (or near) `current`.
    pub gradient: UpdateGradient<'a>,
    /// What the optimizer remembers of this slice. The update changes it.
    pub state: &'a mut OptimizerState,
    /// The learning rate of this update.
    pub learning_rate: f32,
}

/// What an optimizer remembers of one slice between updates. A clone shares its vectors, and an update of
/// either leaves the other as it is.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OptimizerState {
    /// One value per value of the slice and per name in [`Optimizer::state_names`], in that order.
    pub vectors: Vec<Arc<Vec<f32>>>,
    /// Updates of this slice so far; Adam's bias correction needs it.
    pub updates: u64,
}

impl OptimizerState {
    /// The state of a slice of `len` values before its first update: what [`Optimizer::initial_state`] says.
    pub fn new(optimizer: &Optimizer, len: usize) -> Self {
        let vectors = optimizer.initial_state().into_iter().map(|value| Arc::new(vec![value; len])).collect();
        Self { vectors, updates: 0 }
    }

    /// Whether something else holds these vectors, too. If nothing does, that cannot change while the caller
    /// has the state.
    pub fn is_shared(&self) -> bool {
        self.vectors.iter().any(|vector| Arc::strong_count(vector) > 1)
    }
}

impl Optimizer {
    /// Every optimizer, with its defaults.
    pub fn all() -> [Self; 11] {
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
        ]
    }

    /// Its name in flags and files.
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
        }
    }

    /// What it remembers per value, for checkpoints.
    pub fn state_names(&self) -> &'static [&'static str] {
        match self {
            Self::Sgd(_) => &[],
            Self::Momentum(_) | Self::Nesterov(_) => &["velocity"],
            Self::Adagrad(_) => &["sum-of-squares"],
            Self::Rmsprop(_) => &["mean-of-squares"],
            Self::FedAdagrad(_) => &["first-moment", "sum-of-squares"],
            Self::Delayed(_) => &["velocity", "sum"],
            Self::Adam(_) | Self::Adamw(_) | Self::FedAdam(_) | Self::FedYogi(_) => {
                &["first-moment", "second-moment"]
            }
        }
    }

    /// How many values it remembers per value of the model.
    pub fn state_vectors(&self) -> usize {
        self.state_names().len()
    }

    /// What each vector of the state is filled with before the first update, in the order of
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

    /// Applies one gradient to one slice, and counts it in the slice's state. The state's vectors change in
    /// place; those that are shared are copied first.
    ///
    /// # Panics
    /// If the slices or the state's vectors differ in length, or the state is another optimizer's.
    pub fn update(&self, update: SliceUpdate<'_>) {
        self.begin(None, update).apply();
    }

    /// Counts an update that is to be computed in parts. If `before` is given, it has the state's vectors before
    /// the update, and they stay as they are: the content of those in `update.state` is overwritten. That takes
    /// no further pass over memory.
    ///
    /// # Panics
    /// As [`update`](Self::update), and if there are not as many vectors in `before` as in the state.
    pub fn begin<'a>(
        &self,
        previous_state: Option<&'a [Arc<Vec<f32>>]>,
        update: SliceUpdate<'a>,
    ) -> UpdatePass<'a> {
        UpdatePass::new(self, previous_state, update)
    }

    /// Its weight decay, if it has one.
    pub fn weight_decay_mut(&mut self) -> Option<&mut f64> {
        self.hyperparameters()
            .into_iter()
            .find(|setting| setting.name == "weight_decay")
            .map(|setting| setting.value)
    }

    /// Its optional setting `v0`, if it has one. That is among its [`hyperparameters`](Self::hyperparameters) only while it is set.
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
            Self::FedAdam(fedadam) => fedadam.hyperparameters(),
            Self::FedYogi(fedyogi) => fedyogi.hyperparameters(),
            Self::Delayed(delayed) => delayed.hyperparameters(),
        }
    }
}

/// A hyper-parameter under the name of its field.
///
/// Hyper-parameters are f64, so that 1 - beta and beta^t lose nothing before the kernel's f32.
struct Hyperparameter<'a> {
    name: &'static str,
    value: &'a mut f64,
    range: RangeInclusive<f64>,
}

impl<'a> Hyperparameter<'a> {
    /// A factor of a fading average. As f32 the largest is still below 1.
    fn decay_factor(name: &'static str, value: &'a mut f64) -> Self {
        Self { name, value, range: 0.0..=0.999_999 }
    }

    /// The term that keeps a denominator from 0. Below the smallest it would itself be 0 as f32.
    fn epsilon(value: &'a mut f64) -> Self {
        Self { name: "epsilon", value, range: 1e-37..=1e6 }
    }

    /// The tau of Reddi et al. Below the smallest its square, which the second moment starts at, would lose
    /// digits as f32.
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
        "an update of {expected} values has slices of {found:?} values"
    );
}
