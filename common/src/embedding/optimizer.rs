//! Applies one optimizer step to one row, reusing the kernels for dense parameters.

use serde::{Deserialize, Serialize};

use crate::optimizer::{Adagrad, Adam, AdamFactors, Optimizer, Sgd, adagrad, adam, sgd};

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
}

impl RowOptimizer {
    /// The number of floats of state for a row of `dim` elements. They start at zero.
    pub fn state_len(&self, dim: usize) -> usize {
        match self {
            Self::Sgd(_) => 0,
            Self::Adagrad(_) => dim,
            Self::RowAdagrad(_) => 1,
            Self::Adam(_) => 2 * dim + 1,
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let dense = match *self {
            Self::Sgd(settings) => Optimizer::Sgd(settings),
            Self::Adagrad(settings) | Self::RowAdagrad(settings) => Optimizer::Adagrad(settings),
            Self::Adam(settings) => Optimizer::Adam(settings),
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
                let (moments, steps) = state.split_at_mut(2 * current.len());
                let (first, second) = moments.split_at_mut(current.len());
                // The f32 step count saturates at 2^24, long after the bias has vanished. `max` guards
                // against an invalid count in a loaded table.
                steps[0] = (steps[0] + 1.0).max(1.0);
                let factors = AdamFactors::new(settings, learning_rate, steps[0] as u64);
                adam(current, next, gradient, first, second, factors, settings.weight_decay as f32);
            }
        }
    }
}
