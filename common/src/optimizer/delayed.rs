//! Implements Delayed Nesterov, which applies each update immediately but applies momentum only once every
//! `n` updates.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::{Hyperparameter, UpdatePass, assert_lengths};

/// Delayed Nesterov, an outer optimizer for asynchronous workers that take local steps (Liu et al. 2024,
/// "Asynchronous Local-SGD Training for Language Modeling").
///
/// ```text
/// every update:       s = s + g;  w = w - learning_rate g / n
/// every n-th update:  v = mu v + s / n;  w = w - learning_rate mu v;  s = 0
/// ```
///
/// If momentum were applied at every update, stale updates would make the velocity oscillate. `n` is the
/// number of workers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DelayedNesterov {
    /// The momentum factor, which is the fraction of the velocity retained at each momentum step.
    pub mu: f64,
    /// The number of updates per momentum step.
    pub n: f64,
}

impl Default for DelayedNesterov {
    fn default() -> Self {
        Self { mu: 0.9, n: 2.0 }
    }
}

impl DelayedNesterov {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        let n = Hyperparameter { name: "n", value: &mut self.n, range: 1.0..=1e6 };
        vec![Hyperparameter::decay_factor("mu", &mut self.mu), n]
    }

    pub(super) fn apply(&self, pass: UpdatePass<'_>) {
        let n = self.n.round();
        let is_momentum_step = pass.update_number().is_multiple_of(n as u64);
        let factors = (pass.learning_rate, self.mu as f32, n as f32);
        pass.run(|current, next, gradient, [velocity, sum]| {
            delayed_nesterov(current, next, gradient, velocity, sum, factors, is_momentum_step);
        });
    }
}

/// Applies one [`DelayedNesterov`] update, including momentum if `is_momentum_step` is set.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn delayed_nesterov(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    velocity: &mut [f32],
    sum: &mut [f32],
    (learning_rate, mu, n): (f32, f32, f32),
    is_momentum_step: bool,
) {
    assert_lengths(current.len(), [next.len(), gradient.len(), velocity.len(), sum.len()]);
    let values = next.iter_mut().zip(current).zip(gradient).zip(velocity).zip(sum);
    for ((((next, &w), &g), v), s) in values {
        *s += g;
        *next = w - learning_rate * (g / n);
        if is_momentum_step {
            *v = mu * *v + *s / n;
            *next -= learning_rate * (mu * *v);
            *s = 0.0;
        }
    }
}
