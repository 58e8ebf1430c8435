//! Implements Adam, which steps along a moving average of the gradients, divided by their root mean square.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::{Hyperparameter, UpdatePass, assert_lengths};

/// Adam (Kingma and Ba 2015, "Adam: A Method for Stochastic Optimization", algorithm 1).
///
/// ```text
/// m = beta1 m + (1 - beta1) g
/// v = beta2 v + (1 - beta2) g^2
/// w = w - learning_rate (m / (1 - beta1^t)) / (sqrt(v / (1 - beta2^t)) + epsilon)      t = 1, 2, ...
/// ```
///
/// The bias corrections are hoisted out of the loop as two factors, `learning_rate / (1 - beta1^t)` and
/// `1 / sqrt(1 - beta2^t)`. The similar optimization in section 2 of the paper also moves epsilon, but here
/// epsilon stays where algorithm 1 has it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Adam {
    /// The decay rate of the first moment.
    pub beta1: f64,
    /// The decay rate of the second moment.
    pub beta2: f64,
    /// The term added to the denominator to avoid division by zero.
    pub epsilon: f64,
    /// The L2 penalty. The gradient g is replaced by `g + weight_decay w`.
    pub weight_decay: f64,
}

impl Default for Adam {
    fn default() -> Self {
        Self { beta1: 0.9, beta2: 0.999, epsilon: 1e-8, weight_decay: 0.0 }
    }
}

impl Adam {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        vec![
            Hyperparameter::decay_factor("beta1", &mut self.beta1),
            Hyperparameter::decay_factor("beta2", &mut self.beta2),
            Hyperparameter::epsilon(&mut self.epsilon),
            Hyperparameter::weight_decay(&mut self.weight_decay),
        ]
    }

    pub(super) fn apply(&self, pass: UpdatePass<'_>) {
        let factors = AdamFactors::new(self, pass.learning_rate, pass.update_number());
        let decay = self.weight_decay as f32;
        pass.run(|current, next, gradient, [first, second]| {
            adam(current, next, gradient, first, second, factors, decay);
        });
    }
}

/// The precomputed coefficients of one Adam step, which are the same for all parameters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AdamFactors {
    /// The bias-corrected learning rate, `learning_rate / (1 - beta1^t)`.
    pub step_size: f32,
    /// The bias correction for the root of the second moment, `1 / sqrt(1 - beta2^t)`.
    pub denominator_correction: f32,
    /// The decay rate of the first moment.
    pub beta1: f32,
    /// 1 - beta1, computed in f64.
    pub one_minus_beta1: f32,
    /// The decay rate of the second moment.
    pub beta2: f32,
    /// 1 - beta2, computed in f64.
    pub one_minus_beta2: f32,
    /// The term added to the denominator to avoid division by zero.
    pub epsilon: f32,
}

impl AdamFactors {
    /// Computes the coefficients for update number `updates`, counted from 1. They do not depend on the
    /// weight decay.
    ///
    /// # Panics
    /// Panics if `updates` is 0, because bias correction is undefined before the first update.
    pub fn new(optimizer: &Adam, learning_rate: f32, updates: u64) -> Self {
        assert!(updates > 0, "the first update is number 1");
        let &Adam { beta1, beta2, epsilon, weight_decay: _ } = optimizer;
        Self {
            step_size: (f64::from(learning_rate) / (1.0 - power(beta1, updates))) as f32,
            denominator_correction: (1.0 / (1.0 - power(beta2, updates)).sqrt()) as f32,
            beta1: beta1 as f32,
            one_minus_beta1: (1.0 - beta1) as f32,
            beta2: beta2 as f32,
            one_minus_beta2: (1.0 - beta2) as f32,
            epsilon: epsilon as f32,
        }
    }
}

/// Raises `base` to the power `exponent` by repeated squaring. The result is bitwise identical on every
/// machine, which `f64::powi` does not guarantee.
fn power(base: f64, mut exponent: u64) -> f64 {
    let (mut product, mut square) = (1.0, base);
    while exponent > 0 {
        if exponent & 1 == 1 {
            product *= square;
        }
        square *= square;
        exponent >>= 1;
    }
    product
}

/// Applies one [`Adam`] step. `first` and `second` hold the moments.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn adam(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    first: &mut [f32],
    second: &mut [f32],
    factors: AdamFactors,
    decay: f32,
) {
    if decay == 0.0 {
        update_elements(current, next, gradient, first, second, factors, |w, g| (w, g));
    } else {
        update_elements(current, next, gradient, first, second, factors, |w, g| (w, g + decay * w));
    }
}

/// The update loop shared by [`adam`] and [`adamw`](super::adamw()). `decayed` returns a parameter and its
/// gradient after weight decay.
#[inline(always)]
pub(super) fn update_elements(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    first: &mut [f32],
    second: &mut [f32],
    factors: AdamFactors,
    decayed: impl Fn(f32, f32) -> (f32, f32),
) {
    assert_lengths(current.len(), [next.len(), gradient.len(), first.len(), second.len()]);
    let AdamFactors {
        step_size,
        denominator_correction,
        beta1,
        one_minus_beta1,
        beta2,
        one_minus_beta2,
        epsilon,
    } = factors;
    for ((((next, &w), &g), m), v) in next.iter_mut().zip(current).zip(gradient).zip(first).zip(second) {
        let (w, g) = decayed(w, g);
        *m = beta1 * *m + one_minus_beta1 * g;
        *v = beta2 * *v + one_minus_beta2 * (g * g);
        *next = w - step_size * *m / (v.sqrt() * denominator_correction + epsilon);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_steps_match_hand_computed_values() {
        let (mut one, mut two, mut first, mut second) = ([0.0], [0.0], [0.0], [0.0]);
        let factors = |t| AdamFactors::new(&Adam::default(), 0.1, t);
        adam(&[1.0], &mut one, &[1.0], &mut first, &mut second, factors(1), 0.0);
        // m = 0.1 and v = 0.001, and both are 1 after bias correction.
        assert!((one[0] - 0.9).abs() < 1e-6, "{}", one[0]);
        adam(&one, &mut two, &[-0.5], &mut first, &mut second, factors(2), 0.0);
        // m = 0.04 and v = 0.001249, which bias correction turns into 0.04 / 0.19 and 0.001249 / 0.001999.
        // The new parameter is 0.9 - 0.1 * 0.266337.
        assert!((first[0] - 0.04).abs() < 1e-8 && (second[0] - 0.001_249).abs() < 1e-9);
        assert!((two[0] - 0.873_366_3).abs() < 1e-6, "{}", two[0]);
    }

    #[test]
    fn powers_are_accurate_and_decay_to_zero() {
        assert_eq!(power(0.5, 10), 1.0 / 1024.0);
        assert_eq!(power(0.9, 1), 0.9);
        assert_eq!(power(0.0, 3), 0.0);
        assert!((power(0.999, 1000) - libm::pow(0.999, 1000.0)).abs() < 1e-14);
        assert_eq!(power(0.999, u64::MAX), 0.0);
    }

    #[test]
    fn bias_correction_vanishes_after_many_updates() {
        let factors = AdamFactors::new(&Adam::default(), 0.1, 1_000_000);
        assert_eq!((factors.step_size, factors.denominator_correction), (0.1, 1.0));
    }
}
