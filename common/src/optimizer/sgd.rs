//! Implements plain stochastic gradient descent.

use multiversion::multiversion;
use serde::{Deserialize, Serialize};

use super::pass::{CHANGE_TRACKING_BLOCK, UnchangedMask};
use super::{Hyperparameter, UpdatePass, assert_lengths};

/// Stochastic gradient descent (Robbins and Monro 1951, "A Stochastic Approximation Method"; for minibatches,
/// Goyal et al. 2017, "Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour", equation 2).
///
/// ```text
/// w = w - learning_rate g
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Sgd {
    /// The L2 penalty. The gradient g is replaced by `g + weight_decay w`.
    pub weight_decay: f64,
}

impl Sgd {
    pub(super) fn hyperparameters(&mut self) -> Vec<Hyperparameter<'_>> {
        vec![Hyperparameter::weight_decay(&mut self.weight_decay)]
    }

    pub(super) fn apply(&self, pass: UpdatePass<'_>) {
        let (learning_rate, decay) = (pass.learning_rate, self.weight_decay as f32);
        if pass.is_tracking_changes() {
            pass.run_without_state(
                |values, gradient| sgd_in_place(values, gradient, learning_rate, decay),
                |current, next, gradient| sgd_tracking_changes(current, next, gradient, learning_rate, decay),
            );
        } else {
            pass.run(|current, next, gradient, []| sgd(current, next, gradient, learning_rate, decay));
        }
    }
}

/// Applies one [`Sgd`] step.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
pub fn sgd(current: &[f32], next: &mut [f32], gradient: &[f32], learning_rate: f32, decay: f32) {
    assert_lengths(current.len(), [next.len(), gradient.len()]);
    let values = next.iter_mut().zip(current).zip(gradient);
    if decay == 0.0 {
        values.for_each(|((next, &w), &g)| *next = w - learning_rate * g);
    } else {
        values.for_each(|((next, &w), &g)| *next = w - learning_rate * (g + decay * w));
    }
}

/// Applies one SGD step to at most 4,096 parameters, and returns the mask of unchanged blocks.
///
/// Tracking changes during the update takes 0.05 core-ms less per step than comparing all parameters
/// afterward.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
fn sgd_tracking_changes(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    learning_rate: f32,
    decay: f32,
) -> UnchangedMask {
    if decay == 0.0 {
        update_elements(current, next, gradient, is_all_zero, |w, g| w - learning_rate * g)
    } else {
        update_elements(current, next, gradient, |_| false, |w, g| w - learning_rate * (g + decay * w))
    }
}

/// Like `sgd_tracking_changes`, but updates the parameters in place.
///
/// # Panics
/// Panics if the slices differ in length.
#[multiversion(targets("x86_64+avx2"))]
fn sgd_in_place(values: &mut [f32], gradient: &[f32], learning_rate: f32, decay: f32) -> UnchangedMask {
    if decay == 0.0 {
        update_elements_in_place(values, gradient, is_all_zero, |w, g| w - learning_rate * g)
    } else {
        update_elements_in_place(values, gradient, |_| false, |w, g| w - learning_rate * (g + decay * w))
    }
}

/// Whether every element of the gradient is +0, so that the weights do not change. This happens, for example,
/// for the weights of pixels that are 0 throughout a batch.
#[inline(always)]
fn is_all_zero(gradient: &[f32]) -> bool {
    gradient.first().is_some_and(|g| g.to_bits() == 0)
        && gradient.iter().fold(0, |all, g| all | g.to_bits()) == 0
}

/// Applies `step` to each parameter, and returns the mask of unchanged blocks. A block is copied unchanged if
/// `can_skip` returns true for its gradient.
#[inline(always)]
fn update_elements(
    current: &[f32],
    next: &mut [f32],
    gradient: &[f32],
    can_skip: impl Fn(&[f32]) -> bool,
    step: impl Fn(f32, f32) -> f32,
) -> UnchangedMask {
    assert_lengths(current.len(), [next.len(), gradient.len()]);
    let update_block = |current: &[f32], next: &mut [f32], gradient: &[f32]| {
        if can_skip(gradient) {
            next.copy_from_slice(current);
            return 1;
        }
        let values = next.iter_mut().zip(current).zip(gradient);
        let changed = values.fold(0, |changed, ((next, &w), &g)| {
            *next = step(w, g);
            changed | (next.to_bits() ^ w.to_bits())
        });
        UnchangedMask::from(changed == 0)
    };
    let (blocks, rest) = next.as_chunks_mut::<CHANGE_TRACKING_BLOCK>();
    let ((values, value), (gradients, gradient)) =
        (current.as_chunks::<CHANGE_TRACKING_BLOCK>(), gradient.as_chunks::<CHANGE_TRACKING_BLOCK>());
    let full_blocks = blocks.len();
    let unchanged = blocks.iter_mut().zip(values).zip(gradients).enumerate();
    let unchanged = unchanged.fold(0, |unchanged, (i, ((next, values), gradient))| {
        unchanged | update_block(values, next, gradient) << i
    });
    if rest.is_empty() { unchanged } else { unchanged | update_block(value, rest, gradient) << full_blocks }
}

/// Like `update_elements`, but updates the parameters in place.
#[inline(always)]
fn update_elements_in_place(
    values: &mut [f32],
    gradient: &[f32],
    can_skip: impl Fn(&[f32]) -> bool,
    step: impl Fn(f32, f32) -> f32,
) -> UnchangedMask {
    assert_lengths(values.len(), [gradient.len()]);
    let update_block = |values: &mut [f32], gradient: &[f32]| {
        if can_skip(gradient) {
            return 1;
        }
        let changed = values.iter_mut().zip(gradient).fold(0, |changed, (w, &g)| {
            let before = std::mem::replace(w, step(*w, g));
            changed | (before.to_bits() ^ w.to_bits())
        });
        UnchangedMask::from(changed == 0)
    };
    let (blocks, rest) = values.as_chunks_mut::<CHANGE_TRACKING_BLOCK>();
    let (gradients, gradient) = gradient.as_chunks::<CHANGE_TRACKING_BLOCK>();
    let full_blocks = blocks.len();
    let unchanged = blocks.iter_mut().zip(gradients).enumerate();
    let unchanged = unchanged
        .fold(0, |unchanged, (i, (values, gradient))| unchanged | update_block(values, gradient) << i);
    if rest.is_empty() { unchanged } else { unchanged | update_block(rest, gradient) << full_blocks }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_steps_match_hand_computed_values() {
        let (mut one, mut two) = ([0.0; 2], [0.0; 2]);
        sgd(&[1.0, -2.0], &mut one, &[4.0, 8.0], 0.25, 0.0);
        assert_eq!(one, [0.0, -4.0]);
        sgd(&one, &mut two, &[-2.0, 1.0], 0.5, 0.0);
        assert_eq!(two, [1.0, -4.5]);
    }

    #[test]
    fn weight_decay_pulls_towards_zero() {
        let mut next = [0.0; 2];
        sgd(&[1.0, -2.0], &mut next, &[4.0, 0.0], 0.25, 0.5);
        assert_eq!(next, [-0.125, -1.75]);
    }
}
