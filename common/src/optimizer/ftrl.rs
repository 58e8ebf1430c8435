//! Implements FTRL-Proximal, an Adagrad whose L1 penalty makes parameters exactly zero.

use serde::{Deserialize, Serialize};

use super::{Hyperparameter, UpdatePass, assert_lengths};

/// FTRL-Proximal (McMahan et al. 2013, "Ad Click Prediction: a View from the Trenches", algorithm 1).
///
/// ```text
/// z = z + learning_rate g - (sqrt(n + g^2) - sqrt(n)) w
/// n = n + g^2
/// w = -sign(z) max(|z| - learning_rate l1, 0) / (beta + sqrt(n) + learning_rate l2)
/// ```
///
/// This `z` is the paper's times the learning rate, so that a schedule does not rescale the parameters. A
/// parameter whose gradient is zero takes no step, and one that does not start at zero gets a matching `z`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ftrl {
    /// The term added to the denominator, which damps a parameter's first steps.
    pub beta: f64,
    /// The L1 penalty. A parameter stays zero until the sum of its gradients exceeds it.
    pub l1: f64,
    /// The L2 penalty. Unlike weight decay, it counts once for the whole run and not once per step.
    pub l2: f64,
}

impl Default for Ftrl {
    fn default() -> Self {
        Self { beta: 1.0, l1: 0.0, l2: 0.0 }
    }
}

impl Ftrl {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        vec![
            Hyperparameter { name: "beta", ..Hyperparameter::epsilon(&mut self.beta) },
            Hyperparameter { name: "l1", ..Hyperparameter::weight_decay(&mut self.l1) },
            Hyperparameter { name: "l2", ..Hyperparameter::weight_decay(&mut self.l2) },
        ]
    }

    pub(super) fn apply(&self, pass: UpdatePass<'_>) {
        let learning_rate = pass.learning_rate;
        pass.run(|current, next, gradient, state| self.step(current, next, gradient, state, learning_rate));
    }

    /// Applies one step. The state vectors are `z` and `n`.
    #[inline]
    pub(crate) fn step(
        &self,
        current: &[f32],
        next: &mut [f32],
        gradient: &[f32],
        [linear, squares]: [&mut [f32]; 2],
        learning_rate: f32,
    ) {
        assert_lengths(current.len(), [next.len(), gradient.len(), linear.len(), squares.len()]);
        let threshold = learning_rate * self.l1 as f32;
        let damping = self.beta as f32 + learning_rate * self.l2 as f32;
        let states = linear.iter_mut().zip(squares);
        for (((next, &w), &g), (z, n)) in next.iter_mut().zip(current).zip(gradient).zip(states) {
            if g == 0.0 {
                *next = w;
                continue;
            }
            if *n == 0.0 && w != 0.0 {
                *z = -(w * damping + threshold.copysign(w));
            }
            let root_before = n.sqrt();
            *n += g * g;
            let root = n.sqrt();
            *z += learning_rate * g - (root - root_before) * w;
            *next = if z.abs() <= threshold { 0.0 } else { (threshold.copysign(*z) - *z) / (damping + root) };
        }
    }
}
