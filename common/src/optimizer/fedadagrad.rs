//! Implements FedAdagrad, which divides each step by the root of the accumulated squared pseudo-gradients.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::fedadam::{self, FedFactors};
use super::{Hyperparameter, UpdatePass};

/// FedAdagrad (Reddi et al. 2021, "Adaptive Federated Optimization", algorithm 2).
///
/// ```text
/// m = beta1 m + (1 - beta1) g
/// v = v + g^2        v = tau^2 before the first round
/// w = w - learning_rate m / (sqrt(v) + tau)
/// ```
///
/// As in [`FedAdam`](super::FedAdam), g is the negated mean of the clients' model deltas. There is no beta2,
/// because v never decays.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FedAdagrad {
    /// The decay rate of the first moment. The paper's experiments use 0, so that each step follows g itself.
    pub beta1: f64,
    /// The degree of adaptivity. It is added to the denominator to avoid division by zero, and its square is
    /// the default initial sum of squares.
    pub tau: f64,
    /// The initial second moment, which defaults to tau^2. Flower starts at 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub v0: Option<f64>,
}

impl Default for FedAdagrad {
    fn default() -> Self {
        Self { beta1: 0.0, tau: 1e-3, v0: None }
    }
}

impl FedAdagrad {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        [Hyperparameter::decay_factor("beta1", &mut self.beta1), Hyperparameter::tau(&mut self.tau)]
            .into_iter()
            .chain(self.v0.as_mut().map(Hyperparameter::v0))
            .collect()
    }

    pub(super) fn apply(&self, pass: UpdatePass<'_>) {
        let factors = FedFactors::new(pass.learning_rate, self.beta1, 1.0, self.tau);
        pass.run(|current, next, gradient, [first, sum]| {
            fedadagrad(current, next, gradient, first, sum, factors);
        });
    }
}

/// Applies one [`FedAdagrad`] step. `first` holds the first moment, and `sum` holds the accumulated squares.
/// `factors.beta2` is ignored.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn fedadagrad(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    first: &mut [f32],
    sum: &mut [f32],
    factors: FedFactors,
) {
    fedadam::update_elements(current, next, gradient, first, sum, factors, |v, square| v + square);
}

#[cfg(test)]
mod tests {
    use super::super::Optimizer;
    use super::super::fedadam::tests::assert_three_rounds;
    use super::*;

    #[test]
    fn three_rounds_match_the_paper() {
        let optimizer = Optimizer::FedAdagrad(FedAdagrad::default());
        assert_three_rounds(optimizer, [0.099_900_0, 0.144_581_4, 0.122_778_7]);
    }

    #[test]
    fn two_rounds_match_hand_computed_values() {
        let (mut one, mut two, mut first, mut sum) = ([0.0], [0.0], [0.0], [0.0]);
        let factors = FedFactors::new(1.0, 0.5, 1.0, 1.0);
        fedadagrad(&[1.0], &mut one, &[3.0], &mut first, &mut sum, factors);
        assert_eq!((one, first, sum), ([0.625], [1.5], [9.0])); // 1 - 1.5 / (3 + 1)
        fedadagrad(&one, &mut two, &[-4.0], &mut first, &mut sum, factors);
        assert_eq!((first, sum), ([-1.25], [25.0]));
        assert_eq!(two, [0.625 + 1.25 / 6.0]);
    }
}
