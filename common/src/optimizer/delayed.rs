//! Applies each change as it comes, and the velocity once in so many of them.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::{Hyperparameter, UpdatePass, assert_lengths};

/// Delayed Nesterov (Liu et al. 2024, "Asynchronous Local-SGD Training for Language Modeling"),
/// for workers that train by themselves and are waited for by nobody:
///
/// ```text
/// s = s + g;  w = w - rate g / n
/// with every n-th:  v = mu v + s / n;  w = w - rate mu v;  s = 0
/// ```
///
/// With momentum in each update, stale changes would build up a velocity that swings. `n` is the number of workers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DelayedNesterov {
    /// What remains of the velocity.
    pub mu: f64,
    /// Updates that share one step of the velocity.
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

/// The kernel of [`DelayedNesterov`], with its rate, mu and n.
///
/// # Panics
/// If the slices differ in length.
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
