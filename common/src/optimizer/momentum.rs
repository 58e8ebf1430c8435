//! Implements SGD with heavy-ball or Nesterov momentum.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::{Hyperparameter, UpdatePass, assert_lengths};

/// The hyperparameters of heavy-ball and Nesterov momentum.
///
/// As in most libraries, the velocity does not include the learning rate, so a new learning rate immediately
/// applies to the whole velocity. The papers include it in the velocity, which is equivalent at a constant
/// learning rate.
///
/// Heavy ball (Polyak 1964, "Some methods of speeding up the convergence of iteration methods"; Sutskever et
/// al. 2013, "On the importance of initialization and momentum in deep learning", equations 1 and 2):
///
/// ```text
/// v = mu v + g
/// w = w - learning_rate v
/// ```
///
/// Nesterov's accelerated gradient (Nesterov 1983; Sutskever et al. 2013, equations 3 and 4) uses the form of
/// Bengio, Boulanger-Lewandowski and Pascanu 2013, "Advances in optimizing recurrent networks", section 3.5,
/// which evaluates the gradient at the parameters that workers hold:
///
/// ```text
/// v = mu v + g
/// w = w - learning_rate (g + mu v)
/// ```
///
/// At a constant learning rate, this equals the paper's update with the parameters
/// `u = w + learning_rate mu v`. The paper evaluates the gradient at `u - learning_rate mu v`, which is w.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Momentum {
    /// The momentum factor, which is the fraction of the velocity retained at each update.
    pub mu: f64,
    /// The L2 penalty. The gradient g is replaced by `g + weight_decay w`.
    pub weight_decay: f64,
}

impl Default for Momentum {
    fn default() -> Self {
        Self { mu: 0.9, weight_decay: 0.0 }
    }
}

impl Momentum {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        vec![
            Hyperparameter::decay_factor("mu", &mut self.mu),
            Hyperparameter::weight_decay(&mut self.weight_decay),
        ]
    }

    pub(super) fn apply_heavy_ball(&self, pass: UpdatePass<'_>) {
        let (learning_rate, mu, decay) = (pass.learning_rate, self.mu as f32, self.weight_decay as f32);
        pass.run(|current, next, gradient, [velocity]| {
            momentum(current, next, gradient, velocity, learning_rate, mu, decay);
        });
    }

    pub(super) fn apply_nesterov(&self, pass: UpdatePass<'_>) {
        let (learning_rate, mu, decay) = (pass.learning_rate, self.mu as f32, self.weight_decay as f32);
        pass.run(|current, next, gradient, [velocity]| {
            nesterov(current, next, gradient, velocity, learning_rate, mu, decay);
        });
    }
}

/// Applies one step of heavy-ball momentum.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn momentum(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    velocity: &mut [f32],
    learning_rate: f32,
    mu: f32,
    decay: f32,
) {
    update_elements(current, next, gradient, velocity, (learning_rate, mu, decay), |_, v| v);
}

/// Applies one step of Nesterov momentum.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn nesterov(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    velocity: &mut [f32],
    learning_rate: f32,
    mu: f32,
    decay: f32,
) {
    update_elements(current, next, gradient, velocity, (learning_rate, mu, decay), |g, v| g + mu * v);
}

/// The update loop for both kinds of momentum. `direction` computes the step direction from the gradient and
/// the new velocity.
#[inline(always)]
fn update_elements(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    velocity: &mut [f32],
    (learning_rate, mu, decay): (f32, f32, f32),
    direction: impl Fn(f32, f32) -> f32,
) {
    assert_lengths(current.len(), [next.len(), gradient.len(), velocity.len()]);
    let values = next.iter_mut().zip(current).zip(gradient).zip(velocity);
    let update = |next: &mut f32, w: f32, g: f32, v: &mut f32| {
        *v = mu * *v + g;
        *next = w - learning_rate * direction(g, *v);
    };
    if decay == 0.0 {
        values.for_each(|(((next, &w), &g), v)| update(next, w, g, v));
    } else {
        values.for_each(|(((next, &w), &g), v)| update(next, w, g + decay * w, v));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Kernel = fn(&[f32], &mut [f32], &[f32], &mut [f32], f32, f32, f32);

    #[test]
    fn two_steps_match_hand_computed_values() {
        for (kernel, after) in [(momentum as Kernel, [0.5, 0.0]), (nesterov, [0.25, -0.25])] {
            let (mut one, mut two, mut velocity) = ([0.0], [0.0], [0.0]);
            kernel(&[1.0], &mut one, &[2.0], &mut velocity, 0.25, 0.5, 0.0);
            assert_eq!((one[0], velocity), (after[0], [2.0])); // 1 - 0.25 2, or 1 - 0.25 (2 + 0.5 2)
            kernel(&one, &mut two, &[1.0], &mut velocity, 0.25, 0.5, 0.0);
            assert_eq!((two[0], velocity), (after[1], [2.0])); // v = 0.5 2 + 1
        }
    }

    #[test]
    fn server_momentum_matches_fedavgm() {
        // FedAvgM (Hsu et al. 2019) with momentum 0.9 and a server learning rate of 1. The pseudo-gradient is
        // the negated mean delta.
        for (kernel, after) in [(momentum as Kernel, [1.0, 2.4, 3.41]), (nesterov, [1.9, 3.66, 4.319])] {
            let (mut w, mut velocity) = ([0.0], [0.0]);
            for (delta, expected) in [1.0_f32, 0.5, -0.25].into_iter().zip(after) {
                let before = w;
                kernel(&before, &mut w, &[-delta], &mut velocity, 1.0, 0.9, 0.0);
                assert!((w[0] - expected).abs() < 1e-6, "{} is not {expected}", w[0]);
            }
        }
    }

    #[test]
    fn nesterov_matches_the_look_ahead_update_of_the_paper() {
        // Sutskever et al., equations 3 and 4, on the loss w^2: gradient at theta + mu v, then theta += v.
        let (mut theta, mut v) = (1.0_f64, 0.0_f64);
        let (mut w, mut velocity) = ([1.0], [0.0]);
        for _ in 0..30 {
            let ahead = theta + 0.9 * v;
            assert!((f64::from(w[0]) - ahead).abs() < 1e-5, "{} is not {ahead}", w[0]);
            v = 0.9 * v - 0.1 * 2.0 * ahead;
            theta += v;
            let before = w;
            nesterov(&before, &mut w, &[2.0 * before[0]], &mut velocity, 0.1, 0.9, 0.0);
        }
    }
}
