//! Applies one optimizer step to one row, reusing the kernels for dense parameters.

use serde::{Deserialize, Serialize};

use crate::optimizer::{Adagrad, Adam, AdamFactors, Adamw, Ftrl, Optimizer, Sgd, adagrad, adam, adamw, sgd};

/// The optimizer of an embedding table. It changes only the rows that a step has gradients for.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "kebab-case")]
pub enum RowOptimizer {
    /// Plain SGD, which has no state.
    Sgd(Sgd),
    /// Adagrad with one accumulator per element.
    Adagrad(Adagrad),
    /// Adagrad with one accumulator per row, which sums the means of the squared gradients.
    RowAdagrad(Adagrad),
    /// Adam with two moments per element. Each row counts its own steps, so a row that is created late still
    /// gets bias correction.
    Adam(Adam),
    /// Adam with decoupled weight decay, which shrinks a row only in the steps that have a gradient for it.
    Adamw(Adamw),
    /// FTRL-Proximal with two accumulators per element.
    Ftrl(Ftrl),
}

impl RowOptimizer {
    /// The version of a dense optimizer for rows, if there is one.
    pub fn of_dense(optimizer: Optimizer) -> Option<Self> {
        match optimizer {
            Optimizer::Sgd(settings) => Some(Self::Sgd(settings)),
            Optimizer::Adagrad(settings) => Some(Self::Adagrad(settings)),
            Optimizer::Adam(settings) => Some(Self::Adam(settings)),
            Optimizer::Adamw(settings) => Some(Self::Adamw(settings)),
            Optimizer::Ftrl(settings) => Some(Self::Ftrl(settings)),
            _ => None,
        }
    }

    /// The number of floats of state for a row of `dim` elements. They start at zero.
    pub fn state_len(&self, dim: usize) -> usize {
        match self {
            Self::Sgd(_) => 0,
            Self::Adagrad(_) => dim,
            Self::RowAdagrad(_) => 1,
            Self::Adam(_) | Self::Adamw(_) => 2 * dim + 1,
            Self::Ftrl(_) => 2 * dim,
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let dense = match *self {
            Self::Sgd(settings) => Optimizer::Sgd(settings),
            Self::Adagrad(settings) | Self::RowAdagrad(settings) => Optimizer::Adagrad(settings),
            Self::Adam(settings) => Optimizer::Adam(settings),
            Self::Adamw(settings) => Optimizer::Adamw(settings),
            Self::Ftrl(settings) => Optimizer::Ftrl(settings),
        };
        dense.check().map_err(|error| error.to_string())
    }

    /// Applies `gradient` to the row `current`, and writes the updated row to `next`.
    pub(super) fn step(
        &self,
        current: &[f32],
        next: &mut [f32],
        state: &mut [f32],
        gradient: &[f32],
        learning_rate: f32,
    ) {
        match self {
            Self::Sgd(Sgd { weight_decay }) => {
                sgd(current, next, gradient, learning_rate, *weight_decay as f32)
            }
            Self::Adagrad(Adagrad { epsilon, weight_decay }) => {
                adagrad(current, next, gradient, state, learning_rate, *epsilon as f32, *weight_decay as f32);
            }
            Self::RowAdagrad(Adagrad { epsilon, weight_decay }) => {
                let decay = *weight_decay as f32;
                let decayed = gradient.iter().zip(current).map(|(g, w)| g + decay * w);
                state[0] += decayed.map(|g| g * g).sum::<f32>() / current.len() as f32;
                sgd(current, next, gradient, learning_rate / (state[0].sqrt() + *epsilon as f32), decay);
            }
            Self::Adam(settings) => {
                let (first, second, factors) = begin_adam_step(settings, state, learning_rate);
                adam(current, next, gradient, first, second, factors, settings.weight_decay as f32);
            }
            &Self::Adamw(Adamw { beta1, beta2, epsilon, weight_decay }) => {
                let plain = Adam { beta1, beta2, epsilon, weight_decay: 0.0 };
                let (first, second, factors) = begin_adam_step(&plain, state, learning_rate);
                let shrink = (f64::from(learning_rate) * weight_decay) as f32;
                adamw(current, next, gradient, first, second, factors, shrink);
            }
            Self::Ftrl(ftrl) => {
                ftrl.step(current, next, gradient, state.split_at_mut(current.len()).into(), learning_rate);
            }
        }
    }
}

/// Counts a step in a row's state, and returns its two moments and the factors of that step.
fn begin_adam_step<'a>(
    settings: &Adam,
    state: &'a mut [f32],
    learning_rate: f32,
) -> (&'a mut [f32], &'a mut [f32], AdamFactors) {
    let (steps, moments) = state.split_last_mut().expect("the state ends with a step count");
    let (first, second) = moments.split_at_mut(moments.len() / 2);
    // The f32 step count saturates at 2^24, long after the bias has vanished. `max` guards against an invalid
    // count in a loaded table.
    *steps = (*steps + 1.0).max(1.0);
    (first, second, AdamFactors::new(settings, learning_rate, *steps as u64))
}
