//! Corrects a stale gradient for the change in the parameters since it was computed.

use multiversion::multiversion;

/// Applies delay compensation to a stale gradient.
///
/// This is equation 10 of Zheng et al. 2017, "Asynchronous Stochastic Gradient Descent with Delay
/// Compensation", with a constant lambda. If a gradient g was computed at the parameters `pulled`, and the
/// parameters are now `current`, the result is
///
/// ```text
/// g + lambda g g (current - pulled)
/// ```
///
/// It is evaluated elementwise in f32, as g + ((lambda g) g) (current - pulled). The squared gradient
/// approximates the diagonal of the Hessian, so the result approximates the gradient at `current`.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn compensate(gradient: &[f32], current: &[f32], pulled: &[f32], lambda: f32, compensated: &mut [f32]) {
    let lengths = [gradient.len(), current.len(), pulled.len()];
    assert!(
        lengths.iter().all(|&len| len == compensated.len()),
        "the inputs must be as long as the output: {lengths:?}"
    );
    for (((result, &g), &w), &pulled) in compensated.iter_mut().zip(gradient).zip(current).zip(pulled) {
        *result = g + ((lambda * g) * g) * (w - pulled);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn compensated(gradient: &[f32], current: &[f32], pulled: &[f32], lambda: f32) -> Vec<f32> {
        let mut result = vec![f32::NAN; gradient.len()];
        compensate(gradient, current, pulled, lambda, &mut result);
        result
    }

    #[test]
    fn matches_hand_computed_values() {
        // The parameter has moved from 5 to 3 since the pull, so the result is 4 + 0.5 * 16 * -2.
        assert_eq!(compensated(&[4.0], &[3.0], &[5.0], 0.5), [-12.0]);
        assert_eq!(compensated(&[-4.0], &[3.0], &[5.0], 0.5), [-20.0]);
        assert_eq!(compensated(&[4.0], &[3.0], &[5.0], 0.0), [4.0]);
        assert_eq!(compensated(&[4.0], &[5.0], &[5.0], 0.5), [4.0]);
        assert_eq!(compensated(&[0.0], &[3.0], &[5.0], 0.5), [0.0]);
    }

    #[test]
    fn recovers_current_gradient_when_hessian_is_squared_gradient() {
        // The derivative of g = -1 / w is 1 / w^2 = g^2, so after a small step only a second-order error
        // remains.
        let (pulled, current) = (2.0, 2.001);
        let result = compensated(&[-1.0 / pulled], &[current], &[pulled], 1.0)[0];
        let (stale, now) = (-1.0 / pulled, -1.0 / current);
        assert!((result - now).abs() < (stale - now).abs() / 100.0, "{result} is not {now}");
    }

    proptest! {
        #[test]
        fn vectorized_kernel_matches_scalar_loop_bitwise(
            values in prop::collection::vec((-1e3_f32..1e3, -1e3_f32..1e3, -1e3_f32..1e3), 0..300),
            lambda in 0.0_f32..10.0,
        ) {
            let gradient: Vec<f32> = values.iter().map(|v| v.0).collect();
            let current: Vec<f32> = values.iter().map(|v| v.1).collect();
            let pulled: Vec<f32> = values.iter().map(|v| v.2).collect();
            let made = compensated(&gradient, &current, &pulled, lambda);
            for (i, made) in made.iter().enumerate() {
                let curvature = lambda * gradient[i] * gradient[i];
                let change = std::hint::black_box(curvature * (current[i] - pulled[i]));
                prop_assert_eq!(made.to_bits(), (gradient[i] + change).to_bits(), "value {}", i);
            }
        }
    }
}
