//! Implements RMSProp, which divides each step by the root mean square of recent gradients.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::{Hyperparameter, UpdatePass, assert_lengths};

/// RMSProp (Tieleman and Hinton 2012, "Neural Networks for Machine Learning", lecture 6e).
///
/// ```text
/// s = rho s + (1 - rho) g^2
/// w = w - learning_rate g / (sqrt(s) + epsilon)
/// ```
///
/// The moving average starts at 0 and has no bias correction, so the first step has the size
/// `learning_rate / sqrt(1 - rho)`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rmsprop {
    /// The decay rate of the moving average of squared gradients.
    pub rho: f64,
    /// The term added to the denominator to avoid division by zero.
    pub epsilon: f64,
    /// The L2 penalty. The gradient g is replaced by `g + weight_decay w`.
    pub weight_decay: f64,
}

impl Default for Rmsprop {
    fn default() -> Self {
        Self { rho: 0.9, epsilon: 1e-8, weight_decay: 0.0 }
    }
}

impl Rmsprop {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        vec![
            Hyperparameter::decay_factor("rho", &mut self.rho),
            Hyperparameter::epsilon(&mut self.epsilon),
            Hyperparameter::weight_decay(&mut self.weight_decay),
        ]
    }

    pub(super) fn apply(&self, pass: UpdatePass<'_>) {
        let learning_rate = pass.learning_rate;
        pass.run(|current, next, gradient, [mean]| {
            rmsprop(current, next, gradient, mean, self, learning_rate)
        });
    }
}

/// Applies one [`Rmsprop`] step. `mean` holds the moving average of squared gradients.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn rmsprop(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    mean: &mut [f32],
    settings: &Rmsprop,
    learning_rate: f32,
) {
    assert_lengths(current.len(), [next.len(), gradient.len(), mean.len()]);
    let (rho, one_minus_rho) = (settings.rho as f32, (1.0 - settings.rho) as f32);
    let (epsilon, decay) = (settings.epsilon as f32, settings.weight_decay as f32);
    let values = next.iter_mut().zip(current).zip(gradient).zip(mean);
    let update = |next: &mut f32, w: f32, g: f32, s: &mut f32| {
        *s = rho * *s + one_minus_rho * (g * g);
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
        let settings = Rmsprop { rho: 0.75, epsilon: 1.0, weight_decay: 0.0 };
        let (mut one, mut two, mut mean) = ([0.0], [0.0], [0.0]);
        rmsprop(&[1.0], &mut one, &[6.0], &mut mean, &settings, 0.5);
        assert_eq!((one, mean), ([0.25], [9.0])); // s = 36 / 4; 1 - 0.5 * 6 / (3 + 1)
        rmsprop(&one, &mut two, &[3.0], &mut mean, &settings, 0.5);
        assert_eq!(mean, [9.0]); // 0.75 * 9 + 0.25 * 9
        assert_eq!(two, [-0.125]); // 0.25 - 0.5 * 3 / (3 + 1)
    }
}
