//! Checks that out-of-place, split and in-place updates are bitwise identical to a plain update.

use std::ops::Range;
use std::sync::Arc;

use super::super::conformance::{bits, optimizer_cases, random_values};
use super::super::{Optimizer, OptimizerState, SliceUpdate};
use super::{BLOCK, CHANGE_TRACKING_BLOCK, GradientBlockSize, UpdateGradient, VISITOR_BLOCK};
use crate::rng::{Rng, RngPurpose};

#[test]
fn out_of_place_update_is_identical_and_preserves_previous_state() {
    for optimizer in optimizer_cases() {
        // The lengths cover a partial block, a whole block, and whole blocks with a remainder.
        for len in [0, 1, BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK + 300] {
            let mut rng = Rng::new(6, RngPurpose::Delivery);
            let mut current = random_values(&mut rng, len);
            let (mut in_place, mut out_of_place) =
                (OptimizerState::new(&optimizer, len), OptimizerState::new(&optimizer, len));
            for learning_rate in [0.1, 0.05, 0.025] {
                let gradient = random_values(&mut rng, len);
                let (mut expected, mut found) = (vec![f32::NAN; len], vec![f32::NAN; len]);
                let (current_values, next, state) = (&current, &mut expected, &mut in_place);
                let update = SliceUpdate {
                    current: Some(current_values),
                    next,
                    gradient: UpdateGradient::Materialized(&gradient),
                    state,
                    learning_rate,
                };
                optimizer.update(update);
                let before = out_of_place.clone();
                out_of_place.vectors =
                    before.vectors.iter().map(|v| Arc::new(vec![f32::NAN; v.len()])).collect();
                let copy: Vec<Vec<u32>> = before.vectors.iter().map(|v| bits(v)).collect();
                let (next, state) = (&mut found, &mut out_of_place);
                let update = SliceUpdate {
                    current: Some(&current),
                    next,
                    gradient: UpdateGradient::Materialized(&gradient),
                    state,
                    learning_rate,
                };
                optimizer.begin(Some(&before.vectors), update).apply();
                assert_eq!(bits(&found), bits(&expected), "{optimizer}, {len} values");
                assert_eq!(out_of_place, in_place, "{optimizer}, {len} values");
                assert_eq!(before.vectors.iter().map(|v| bits(v)).collect::<Vec<_>>(), copy, "{optimizer}");
                current = found;
            }
        }
    }
}

/// Splits a slice's update at `cuts`, and applies the parts from last to first.
fn apply_in_parts(
    optimizer: &Optimizer,
    before: Option<&[Arc<Vec<f32>>]>,
    update: SliceUpdate<'_>,
    cuts: &[usize],
) {
    let mut rest = optimizer.begin(before, update);
    for &at in cuts.iter().rev() {
        let (head, last) = rest.split_at(at);
        last.apply();
        rest = head;
    }
    rest.apply();
}

#[test]
fn split_lazy_and_in_place_updates_are_bitwise_identical() {
    for optimizer in optimizer_cases() {
        for cuts in [&[][..], &[0], &[64, 64, 1000], &[BLOCK - 64, BLOCK + 64, 2 * BLOCK]] {
            let len = 2 * BLOCK + 300;
            let mut rng = Rng::new(8, RngPurpose::Delivery);
            let current = random_values(&mut rng, len);
            let (mut whole, mut cut) =
                (OptimizerState::new(&optimizer, len), OptimizerState::new(&optimizer, len));
            for (block_size, is_state_out_of_place, is_in_place) in all_update_variants() {
                let (gradient, learning_rate) = (random_values(&mut rng, len), 0.1);
                let (mut expected, mut found) = (vec![f32::NAN; len], vec![f32::NAN; len]);
                optimizer.update(SliceUpdate {
                    current: Some(&current),
                    next: &mut expected,
                    gradient: UpdateGradient::Materialized(&gradient),
                    state: &mut whole,
                    learning_rate,
                });
                let lazy = |range: Range<usize>, now: &[f32], block: &mut [f32]| {
                    assert_eq!(bits(now), bits(&current[range.clone()]));
                    block.copy_from_slice(&gradient[range]);
                };
                let before = cut.clone();
                if is_state_out_of_place {
                    cut.vectors = before.vectors.iter().map(|v| Arc::new(vec![f32::NAN; v.len()])).collect();
                }
                if is_in_place {
                    found.copy_from_slice(&current);
                }
                let update = SliceUpdate {
                    current: (!is_in_place).then_some(&current),
                    next: &mut found,
                    gradient: match block_size {
                        Some(block_size) => UpdateGradient::Lazy { compute: &lazy, block_size },
                        None => UpdateGradient::Materialized(&gradient),
                    },
                    state: &mut cut,
                    learning_rate,
                };
                apply_in_parts(&optimizer, is_state_out_of_place.then_some(&before.vectors), update, cuts);
                assert_eq!(bits(&found), bits(&expected), "{optimizer} cut at {cuts:?}");
                assert_eq!(cut, whole, "{optimizer} cut at {cuts:?}");
            }
        }
    }
}

/// Returns every combination of the gradient's block size (`None` if it is materialized), out-of-place state,
/// and in-place parameters.
fn all_update_variants() -> impl Iterator<Item = (Option<GradientBlockSize>, bool, bool)> {
    let lazy = [None, Some(GradientBlockSize::Small), Some(GradientBlockSize::Large)];
    lazy.into_iter().flat_map(|lazy| (0..4).map(move |way| (lazy, way & 1 != 0, way & 2 != 0)))
}

#[test]
fn visitor_sees_the_updated_parameters() {
    for optimizer in optimizer_cases() {
        for len in [0, 1, VISITOR_BLOCK, 2 * VISITOR_BLOCK + 77] {
            let mut rng = Rng::new(9, RngPurpose::Delivery);
            let current = random_values(&mut rng, len);
            let (mut whole, mut read) =
                (OptimizerState::new(&optimizer, len), OptimizerState::new(&optimizer, len));
            for (block_size, is_state_out_of_place, is_in_place) in all_update_variants() {
                let mut gradient = random_values(&mut rng, len);
                // Zero three blocks of the gradient, so that most optimizers leave those parameters
                // unchanged.
                gradient
                    .iter_mut()
                    .skip(CHANGE_TRACKING_BLOCK)
                    .take(3 * CHANGE_TRACKING_BLOCK)
                    .for_each(|value| *value = 0.0);
                let (mut expected, mut found) = (vec![f32::NAN; len], current.clone());
                optimizer.update(SliceUpdate {
                    current: Some(&current),
                    next: &mut expected,
                    gradient: UpdateGradient::Materialized(&gradient),
                    state: &mut whole,
                    learning_rate: 0.1,
                });
                let lazy = |range: Range<usize>, _: &[f32], block: &mut [f32]| {
                    block.copy_from_slice(&gradient[range]);
                };
                let before = read.clone();
                if is_state_out_of_place {
                    read.vectors = before.vectors.iter().map(|v| Arc::new(vec![f32::NAN; v.len()])).collect();
                }
                let update = SliceUpdate {
                    current: (!is_in_place).then_some(&current),
                    next: &mut found,
                    gradient: match block_size {
                        Some(block_size) => UpdateGradient::Lazy { compute: &lazy, block_size },
                        None => UpdateGradient::Materialized(&gradient),
                    },
                    state: &mut read,
                    learning_rate: 0.1,
                };
                let (mut visited, mut rest) = (vec![f32::NAN; len], len);
                let pass = optimizer.begin(is_state_out_of_place.then_some(&before.vectors), update);
                pass.apply_and_visit(|at, values, same| {
                    assert_eq!(
                        at + values.len(),
                        rest,
                        "each chunk must be visited once, from last to first"
                    );
                    rest = at;
                    assert!(at.is_multiple_of(crate::placement::BLOCK as usize));
                    for (i, after) in values.chunks(CHANGE_TRACKING_BLOCK).enumerate() {
                        let before = &current[at + i * CHANGE_TRACKING_BLOCK..][..after.len()];
                        assert_eq!(bits(before) == bits(after), same >> i & 1 == 1, "{optimizer}, {at}, {i}");
                    }
                    visited[at..at + values.len()].copy_from_slice(values);
                });
                assert_eq!(rest, 0, "{optimizer}, {len} values");
                assert_eq!(bits(&found), bits(&expected), "{optimizer}, {len} values");
                assert_eq!(bits(&visited), bits(&expected), "{optimizer}, {len} values");
                assert_eq!(read, whole, "{optimizer}, {len} values");
            }
        }
    }
}

#[test]
fn update_does_not_modify_a_cloned_state() {
    for optimizer in Optimizer::all() {
        let (current, mut next) = ([1.0; 3], [f32::NAN; 3]);
        let mut state = OptimizerState::new(&optimizer, 3);
        let (clone, gradient) = (state.clone(), [2.0; 3]);
        assert_eq!(state.is_shared(), optimizer.state_vectors() > 0);
        optimizer.update(SliceUpdate {
            current: Some(&current),
            next: &mut next,
            gradient: UpdateGradient::Materialized(&gradient),
            state: &mut state,
            learning_rate: 0.1,
        });
        assert_eq!(clone, OptimizerState::new(&optimizer, 3), "{optimizer}");
        assert!(!state.is_shared());
    }
}
