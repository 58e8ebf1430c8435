//! Implements Adagrad, which divides each step by the root of the accumulated squared gradients.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::{Hyperparameter, UpdatePass, assert_lengths};

/// Diagonal Adagrad (Duchi, Hazan and Singer 2011, "Adaptive Subgradient Methods for Online Learning and
/// Stochastic Optimization", figure 1, without projection or regularizer).
///
/// ```text
/// s = s + g^2
/// w = w - learning_rate g / (sqrt(s) + epsilon)
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Adagrad {
    /// The term added to the denominator to avoid division by zero. The paper calls it delta.
    pub epsilon: f64,
    /// The L2 penalty. The gradient g is replaced by `g + weight_decay w`.
    pub weight_decay: f64,
}

impl Default for Adagrad {
    fn default() -> Self {
        Self { epsilon: 1e-10, weight_decay: 0.0 }
    }
}

impl Adagrad {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        vec![Hyperparameter::epsilon(&mut self.epsilon), Hyperparameter::weight_decay(&mut self.weight_decay)]
    }

    pub(super) fn apply(&self, pass: UpdatePass<'_>) {
        let (learning_rate, epsilon, decay) =
            (pass.learning_rate, self.epsilon as f32, self.weight_decay as f32);
        pass.run(|current, next, gradient, [sum]| {
            adagrad(current, next, gradient, sum, learning_rate, epsilon, decay);
        });
    }
}

/// Applies one [`Adagrad`] step. `sum` holds the accumulated squared gradients.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn adagrad(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    sum: &mut [f32],
    learning_rate: f32,
    epsilon: f32,
    decay: f32,
) {
    assert_lengths(current.len(), [next.len(), gradient.len(), sum.len()]);
    let values = next.iter_mut().zip(current).zip(gradient).zip(sum);
    let update = |next: &mut f32, w: f32, g: f32, s: &mut f32| {
        *s += g * g;
        *next = w - learning_rate * g / (s.sqrt() + epsilon);
    };
    if decay == 0.0 {
        values.for_each(|(((next, &w), &g), s)| update(next, w, g, s));
    } else {
        values.for_each(|(((next, &w), &g), s)| update(next, w, g + decay * w, s));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_steps_match_hand_computed_values() {
        let (mut one, mut two, mut sum) = ([0.0], [0.0], [0.0]);
        adagrad(&[1.0], &mut one, &[3.0], &mut sum, 0.5, 1.0, 0.0);
        assert_eq!((one, sum), ([0.625], [9.0])); // 1 - 0.5 * 3 / (3 + 1)
        adagrad(&one, &mut two, &[4.0], &mut sum, 3.0, 1.0, 0.0);
        assert_eq!((two, sum), ([-1.375], [25.0])); // 0.625 - 3 * 4 / (5 + 1)
    }
}
