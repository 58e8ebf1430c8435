//! Implements AdamW, whose weight decay is not scaled by Adam's adaptive denominator.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::adam::{self, Adam, AdamFactors};
use super::{Hyperparameter, UpdatePass};

/// Adam with decoupled weight decay (Loshchilov and Hutter 2019, "Decoupled Weight Decay Regularization",
/// algorithm 2).
///
/// ```text
/// m = beta1 m + (1 - beta1) g
/// v = beta2 v + (1 - beta2) g^2
/// w = w - lr weight_decay w - lr (m / (1 - beta1^t)) / (sqrt(v / (1 - beta2^t)) + epsilon)      t = 1, 2, ...
/// ```
///
/// The paper scales the decay only by the schedule multiplier. Like most libraries, this implementation
/// scales it by the whole learning rate `lr` (the peak times the schedule multiplier). The paper's lambda is
/// therefore the peak learning rate times `weight_decay`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Adamw {
    /// The decay rate of the first moment.
    pub beta1: f64,
    /// The decay rate of the second moment.
    pub beta2: f64,
    /// The term added to the denominator to avoid division by zero.
    pub epsilon: f64,
    /// The decoupled weight decay. Each update shrinks a parameter by the fraction
    /// `learning_rate * weight_decay`. With 0, the result is bitwise identical to [`Adam`].
    pub weight_decay: f64,
}

impl Default for Adamw {
    fn default() -> Self {
        let Adam { beta1, beta2, epsilon, weight_decay: _ } = Adam::default();
        Self { beta1, beta2, epsilon, weight_decay: 0.01 }
    }
}

impl Adamw {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        vec![
            Hyperparameter::decay_factor("beta1", &mut self.beta1),
            Hyperparameter::decay_factor("beta2", &mut self.beta2),
            Hyperparameter::epsilon(&mut self.epsilon),
            Hyperparameter::weight_decay(&mut self.weight_decay),
        ]
    }

    pub(super) fn apply(&self, pass: UpdatePass<'_>) {
        let &Self { beta1, beta2, epsilon, weight_decay } = self;
        let plain = Adam { beta1, beta2, epsilon, weight_decay: 0.0 };
        let factors = AdamFactors::new(&plain, pass.learning_rate, pass.update_number());
        let shrink = (f64::from(pass.learning_rate) * weight_decay) as f32;
        pass.run(|current, next, gradient, [first, second]| {
            adamw(current, next, gradient, first, second, factors, shrink);
        });
    }
}

/// Applies one [`Adamw`] step. `first` and `second` hold the moments, and `shrink` is the learning rate times
/// the weight decay.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn adamw(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    first: &mut [f32],
    second: &mut [f32],
    factors: AdamFactors,
    shrink: f32,
) {
    if shrink == 0.0 {
        adam::update_elements(current, next, gradient, first, second, factors, |w, g| (w, g));
    } else {
        adam::update_elements(current, next, gradient, first, second, factors, |w, g| (w - shrink * w, g));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_steps_match_hand_computed_values() {
        let (mut one, mut two, mut first, mut second) = ([0.0], [0.0], [0.0], [0.0]);
        let factors = |t| AdamFactors::new(&Adam::default(), 0.1, t);
        adamw(&[1.0], &mut one, &[1.0], &mut first, &mut second, factors(1), 0.05);
        assert!((one[0] - 0.85).abs() < 1e-6, "{}", one[0]); // 1 - 0.05 - 0.1
        adamw(&one, &mut two, &[-0.5], &mut first, &mut second, factors(2), 0.05);
        // The moments are the same as Adam's, so the result is 0.85 - 0.05 * 0.85 - 0.1 * 0.266337.
        assert!((two[0] - 0.780_866_3).abs() < 1e-6, "{}", two[0]);
    }

    #[test]
    fn without_a_gradient_only_the_decay_remains() {
        let mut next = [0.0];
        let factors = AdamFactors::new(&Adam::default(), 0.5, 1);
        adamw(&[2.0], &mut next, &[0.0], &mut [0.0], &mut [0.0], factors, 0.125);
        assert_eq!(next, [1.75]);
    }
}
