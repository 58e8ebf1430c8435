//! Implements FedYogi, a variant of FedAdam that limits how fast the second moment can fall.

use multiversion::multiversion;

use super::fedadam::{self, FedAdam, FedFactors};

/// FedYogi (Reddi et al. 2021, "Adaptive Federated Optimization", algorithm 2, based on Zaheer et al. 2018,
/// "Adaptive Methods for Nonconvex Optimization").
///
/// ```text
/// m = beta1 m + (1 - beta1) g
/// v = v - (1 - beta2) g^2 sign(v - g^2)        sign(0) = 0; v = tau^2 before the first round
/// w = w - learning_rate m / (sqrt(v) + tau)
/// ```
///
/// The second moment changes in proportion to g^2 instead of v - g^2, so one round with a small gradient does
/// not inflate the next step. As in [`FedAdam`], g is the negated mean of the clients' model deltas, and
/// there is no bias correction.
///
/// Its settings and their defaults are those of [`FedAdam`].
pub type FedYogi = FedAdam;

/// Applies one [`FedYogi`] step. `first` and `second` hold the moments.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn fedyogi(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    first: &mut [f32],
    second: &mut [f32],
    factors: FedFactors,
) {
    let one_minus_beta2 = factors.one_minus_beta2;
    fedadam::update_elements(current, next, gradient, first, second, factors, |v, square| {
        let change = one_minus_beta2 * square;
        // Use two comparisons, because `f32::signum` returns 1 for 0.
        if v > square {
            v - change
        } else if v < square {
            v + change
        } else {
            v
        }
    });
}

#[cfg(test)]
mod tests {
    use super::super::Optimizer;
    use super::super::fedadam::tests::assert_three_rounds;
    use super::*;

    #[test]
    fn three_rounds_match_the_paper() {
        assert_three_rounds(Optimizer::FedYogi(FedYogi::default()), [0.099_005_0, 0.223_109_8, 0.310_503_7]);
    }

    #[test]
    fn second_moment_moves_toward_the_squared_gradient() {
        let factors = FedFactors::new(1.0, 0.0, 0.75, 1.0);
        let after = |v: f32, g: f32| {
            let (mut next, mut first, mut second) = ([0.0], [0.0], [v]);
            fedyogi(&[0.0], &mut next, &[g], &mut first, &mut second, factors);
            second[0]
        };
        assert_eq!(after(1.0, 2.0), 2.0); // 1 + 4 / 4
        assert_eq!(after(100.0, 2.0), 99.0); // 100 - 4 / 4; 0.75 * 100 + 4 / 4 = 76 would be Adam's
        assert_eq!(after(4.0, -2.0), 4.0); // sign(0) = 0
    }
}
