//! Implements FedAdam, which steps along a moving average of the pseudo-gradients, divided by their root mean
//! square.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::{Hyperparameter, UpdatePass, assert_lengths, fedyogi};

/// FedAdam (Reddi et al. 2021, "Adaptive Federated Optimization", algorithm 2).
///
/// ```text
/// m = beta1 m + (1 - beta1) g
/// v = beta2 v + (1 - beta2) g^2        v = tau^2 before the first round
/// w = w - learning_rate m / (sqrt(v) + tau)
/// ```
///
/// The paper adds a step along D, the mean of the clients' model deltas. Like every optimizer here, this one
/// subtracts a step along the gradient g = -D, which gives the same parameters. As in the paper, there is no
/// bias correction, so this differs from running [`Adam`](super::Adam) on model deltas.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FedAdam {
    /// The decay rate of the first moment, per round.
    pub beta1: f64,
    /// The decay rate of the second moment, per round. In [`FedYogi`](super::FedYogi), that moment instead
    /// changes by 1 - beta2 times the squared gradient.
    pub beta2: f64,
    /// The degree of adaptivity. It is added to the denominator to avoid division by zero, and its square is
    /// the default initial second moment.
    pub tau: f64,
    /// The initial second moment, which defaults to tau^2. Flower starts at 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub v0: Option<f64>,
}

impl Default for FedAdam {
    fn default() -> Self {
        Self { beta1: 0.9, beta2: 0.99, tau: 1e-3, v0: None }
    }
}

impl FedAdam {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        [
            Hyperparameter::decay_factor("beta1", &mut self.beta1),
            Hyperparameter::decay_factor("beta2", &mut self.beta2),
            Hyperparameter::tau(&mut self.tau),
        ]
        .into_iter()
        .chain(self.v0.as_mut().map(Hyperparameter::v0))
        .collect()
    }

    pub(super) fn apply(&self, pass: UpdatePass<'_>) {
        let factors = FedFactors::new(pass.learning_rate, self.beta1, self.beta2, self.tau);
        pass.run(|current, next, gradient, [first, second]| {
            fedadam(current, next, gradient, first, second, factors);
        });
    }

    pub(super) fn apply_yogi(&self, pass: UpdatePass<'_>) {
        let factors = FedFactors::new(pass.learning_rate, self.beta1, self.beta2, self.tau);
        pass.run(|current, next, gradient, [first, second]| {
            fedyogi(current, next, gradient, first, second, factors);
        });
    }
}

/// The precomputed coefficients of one step of [`fedadam`], [`fedyogi`](super::fedyogi()) or
/// [`fedadagrad`](super::fedadagrad()), which are the same for all parameters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FedFactors {
    /// The server's learning rate.
    pub learning_rate: f32,
    /// The decay rate of the first moment.
    pub beta1: f32,
    /// 1 - beta1, computed in f64.
    pub one_minus_beta1: f32,
    /// The decay rate of the second moment.
    pub beta2: f32,
    /// 1 - beta2, computed in f64.
    pub one_minus_beta2: f32,
    /// The term added to the denominator to avoid division by zero.
    pub tau: f32,
}

impl FedFactors {
    /// Computes the coefficients in f64, and rounds each to f32 once.
    pub fn new(learning_rate: f32, beta1: f64, beta2: f64, tau: f64) -> Self {
        Self {
            learning_rate,
            beta1: beta1 as f32,
            one_minus_beta1: (1.0 - beta1) as f32,
            beta2: beta2 as f32,
            one_minus_beta2: (1.0 - beta2) as f32,
            tau: tau as f32,
        }
    }
}

/// The second moment before the first round, tau^2.
pub(super) fn initial_second_moment(tau: f64) -> f32 {
    (tau * tau) as f32
}

/// Applies one [`FedAdam`] step. `first` and `second` hold the moments.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn fedadam(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    first: &mut [f32],
    second: &mut [f32],
    factors: FedFactors,
) {
    let FedFactors { beta2, one_minus_beta2, .. } = factors;
    update_elements(current, next, gradient, first, second, factors, |v, square| {
        beta2 * v + one_minus_beta2 * square
    });
}

/// The update loop shared by the three optimizers of Reddi et al. The closure `next_second_moment` computes
/// the new second moment from the previous one and the squared gradient.
#[inline(always)]
pub(super) fn update_elements(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    first: &mut [f32],
    second: &mut [f32],
    factors: FedFactors,
    next_second_moment: impl Fn(f32, f32) -> f32,
) {
    assert_lengths(current.len(), [next.len(), gradient.len(), first.len(), second.len()]);
    let FedFactors { learning_rate, beta1, one_minus_beta1, tau, .. } = factors;
    for ((((next, &w), &g), m), v) in next.iter_mut().zip(current).zip(gradient).zip(first).zip(second) {
        *m = beta1 * *m + one_minus_beta1 * g;
        *v = next_second_moment(*v, g * g);
        *next = w - learning_rate * *m / (v.sqrt() + tau);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::{Optimizer, OptimizerState, SliceUpdate, UpdateGradient};
    use super::*;

    /// Checks the parameter after each of three rounds with the mean deltas 1, 0.5 and -0.25. The parameter
    /// starts at 0, and the learning rate is 0.1.
    pub(in super::super) fn assert_three_rounds(optimizer: Optimizer, expected: [f64; 3]) {
        let (mut w, mut state) = ([0.0], OptimizerState::new(&optimizer, 1));
        for (difference, expected) in [1.0, 0.5, -0.25].into_iter().zip(expected) {
            let before = w;
            let gradient = [-difference];
            optimizer.update(SliceUpdate {
                current: Some(&before),
                next: &mut w,
                gradient: UpdateGradient::Materialized(&gradient),
                state: &mut state,
                learning_rate: 0.1,
            });
            let error = (f64::from(w[0]) - expected).abs();
            assert!(error < 1e-6, "{optimizer}: {} is not {expected}", w[0]);
        }
    }

    #[test]
    fn three_rounds_match_the_paper() {
        // After the first round, w = 0.1 * 0.1 / (sqrt(0.01 + 0.99 * 1e-6) + 1e-3).
        assert_three_rounds(Optimizer::FedAdam(FedAdam::default()), [0.099_005_0, 0.223_604_9, 0.311_747_7]);
    }

    #[test]
    fn differs_from_adam_on_pseudo_gradients() {
        let (mut next, optimizer) = ([0.0], Optimizer::FedAdam(FedAdam::default()));
        let mut state = OptimizerState::new(&optimizer, 1);
        assert_eq!(state.vectors, [vec![0.0].into(), vec![1e-6].into()]);
        let (current, gradient) = ([0.0], [-1e-3]);
        optimizer.update(SliceUpdate {
            current: Some(&current),
            next: &mut next,
            gradient: UpdateGradient::Materialized(&gradient),
            state: &mut state,
            learning_rate: 0.1,
        });
        // Adam's first step would equal the learning rate of 0.1, regardless of the gradient's magnitude.
        // FedAdam takes a small step for a small gradient.
        assert!((next[0] - 0.005).abs() < 1e-6, "{}", next[0]);
    }
}
