//! Sums individually scaled contributions, and divides by a number that need not be the sum of the scales.
//!
//! For `x_1, ..., x_n` with scales `s_1, ..., s_n` and a divisor d, the result is computed elementwise in f32
//! as
//!
//! ```text
//! S = s_1 x_1;   S = S + s_i x_i for i = 2, ..., n;   mean = S / d
//! ```
//!
//! The caller determines the order, and the blocking and rounding match [`super::weighted_mean`].
//!
//! Buffered asynchronous aggregation needs this (Nguyen et al. 2022, "Federated Learning with Buffered
//! Asynchronous Aggregation", algorithm 1). A model delta that is tau flushes old has the scale s(tau), and
//! the sum of a buffer of K deltas is divided by K instead of by the sum of the scales. A buffer of stale
//! deltas therefore moves the model less.

use super::{ReduceError, check_lengths, combine};

/// The contribution of one worker or client to a scaled mean.
#[derive(Clone, Copy, Debug)]
pub struct ScaledContribution<'a> {
    /// The elements of a gradient or a model delta.
    pub values: &'a [f32],
    /// The contribution's weight, such as a staleness discount. It may be 0.
    pub scale: f32,
}

/// Overwrites `mean` with the sum of `scale * values` over the contributions, in the given order, divided by
/// `divisor`.
///
/// A single contribution whose scale equals the divisor is copied unchanged, because (s x) / s rounds twice
/// and may differ from x. The iterator is cloned for validation and once per block of elements, so it should
/// be cheap to clone, like a slice iterator. This function does not allocate.
///
/// # Errors
/// Fails if there are no contributions, one differs in length from `mean`, or the divisor is not positive and
/// finite. In that case, `mean` is unchanged.
pub fn scaled_mean<'a, I>(contributions: I, divisor: f32, mean: &mut [f32]) -> Result<(), ReduceError>
where
    I: IntoIterator<Item = ScaledContribution<'a>>,
    I::IntoIter: Clone,
{
    let contributions = contributions.into_iter();
    check_lengths(contributions.clone().map(|x| x.values), mean.len())?;
    let mut rest = contributions.clone();
    let first = rest.next().ok_or(ReduceError::Empty)?;
    if !(divisor > 0.0 && divisor.is_finite()) {
        return Err(ReduceError::Divisor { found: divisor });
    }
    if first.scale == divisor && rest.next().is_none() {
        mean.copy_from_slice(first.values);
        return Ok(());
    }
    combine(contributions.map(|x| (x.values, x.scale)), divisor, mean);
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{BLOCK, Contribution, weighted_mean};
    use super::*;
    use crate::plan::StalenessScaling;
    use crate::rng::{self, Rng, RngPurpose};

    type Inputs = Vec<(Vec<f32>, f32)>;

    fn mean(inputs: &[(Vec<f32>, f32)], divisor: f32) -> Result<Vec<f32>, ReduceError> {
        let mut mean = vec![f32::NAN; inputs.first().map_or(0, |(values, _)| values.len())];
        let contributions = inputs.iter().map(|(values, scale)| ScaledContribution { values, scale: *scale });
        scaled_mean(contributions, divisor, &mut mean)?;
        Ok(mean)
    }

    /// Computes the scaled mean from its definition, one element at a time.
    fn oracle(inputs: &[(Vec<f32>, f32)], divisor: f32) -> Vec<f32> {
        let mut means = Vec::new();
        for i in 0..inputs[0].0.len() {
            let mut sum = inputs[0].1 * inputs[0].0[i];
            for (values, scale) in &inputs[1..] {
                sum += scale * values[i];
            }
            means.push(sum / divisor);
        }
        means
    }

    /// Returns normally distributed contributions, each with FedBuff's scale for a random staleness.
    fn random_inputs(seed: u64, contributions: usize, len: usize) -> Inputs {
        let mut staleness = Rng::new(seed, RngPurpose::Delivery);
        let contribution = |i: usize| {
            let mut values = vec![0.0; len];
            rng::normal(seed, RngPurpose::InitialValues(&i.to_string()), 0, 1.0, &mut values);
            (values, StalenessScaling::Polynomial { exponent: 0.5 }.factor(staleness.below(20)))
        };
        (0..contributions).map(contribution).collect()
    }

    fn bits(values: &[f32]) -> Vec<u32> {
        values.iter().map(|value| value.to_bits()).collect()
    }

    #[test]
    fn matches_hand_computed_mean() {
        // Stalenesses 0 and 3 have the scales 1 and 1/2. The divisor is 2, the number of contributions, and
        // not 1.5.
        let inputs = vec![(vec![1.0, -2.0], 1.0), (vec![4.0, 8.0], 0.5)];
        assert_eq!(mean(&inputs, 2.0), Ok(vec![1.5, 1.0]));
    }

    #[test]
    fn blocked_kernel_matches_scalar_loop_bitwise() {
        for len in [0, 1, 63, 64, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK + 17] {
            for contributions in [1, 2, 3, 8] {
                let inputs = random_inputs(len as u64, contributions, len);
                let divisor = 10.0;
                assert_eq!(
                    bits(&mean(&inputs, divisor).unwrap()),
                    bits(&oracle(&inputs, divisor)),
                    "{contributions} of {len}"
                );
            }
        }
    }

    #[test]
    fn a_single_contribution_with_the_divisors_scale_is_its_own_mean() {
        let values = vec![0.1, -0.0, f32::MAX, f32::MIN_POSITIVE / 4.0, f32::INFINITY];
        for scale in [1.0, 3.0, 49.0, 0.1, 1e30] {
            assert_eq!(bits(&mean(&[(values.clone(), scale)], scale).unwrap()), bits(&values));
        }
        assert_eq!(mean(&[(vec![3.0], 0.5)], 1.0), Ok(vec![1.5]));
    }

    #[test]
    fn contributions_are_summed_in_order() {
        let inputs = vec![(vec![1e8], 1.0), (vec![-1e8], 1.0), (vec![1.0], 1.0)];
        let reversed: Inputs = inputs.iter().rev().cloned().collect();
        assert_eq!(mean(&inputs, 4.0), Ok(vec![0.25])); // (1e8 - 1e8) + 1
        assert_eq!(mean(&reversed, 4.0), Ok(vec![0.0])); // (1 - 1e8) + 1e8, where 1 is lost
    }

    #[test]
    fn invalid_contributions_or_divisors_are_rejected() {
        assert_eq!(mean(&[], 1.0), Err(ReduceError::Empty));
        for divisor in [0.0, -1.0, f32::INFINITY, f32::NAN] {
            let error = mean(&[(vec![1.0], 1.0)], divisor).unwrap_err();
            assert!(error.to_string().contains("must be positive"), "{error}");
        }
        let error = mean(&[(vec![1.0; 3], 1.0), (vec![1.0; 2], 1.0)], 1.0).unwrap_err();
        assert_eq!(error.to_string(), "contribution 1 has 2 elements, expected 3");
        let mut untouched = [5.0; 2];
        assert!(
            scaled_mean([ScaledContribution { values: &[1.0; 3], scale: 1.0 }], 1.0, &mut untouched).is_err()
        );
        assert!(
            scaled_mean([ScaledContribution { values: &[1.0; 2], scale: 1.0 }], 0.0, &mut untouched).is_err()
        );
        assert_eq!(untouched, [5.0; 2]);
    }

    proptest! {
        #[test]
        fn counts_as_scales_give_the_weighted_mean(seed: u64, counts in prop::collection::vec(1_u64..1000, 1..8)) {
            let total = counts.iter().sum::<u64>() as f32;
            let mut given = random_inputs(seed, counts.len(), BLOCK + 3);
            given.iter_mut().zip(&counts).for_each(|((_, scale), &count)| *scale = count as f32);
            let mut expected = vec![f32::NAN; BLOCK + 3];
            let contributions = given.iter().zip(&counts);
            let contributions = contributions.map(|((values, _), &count)| Contribution { values, count });
            weighted_mean(contributions, &mut expected).unwrap();
            prop_assert_eq!(bits(&mean(&given, total).unwrap()), bits(&expected));
        }

        #[test]
        fn sliced_mean_is_bitwise_identical(
            seed: u64, contributions in 1_usize..6, len in 1_usize..2_000, cut in 0_usize..2_000,
        ) {
            let cut = cut.min(len);
            let (given, divisor) = (random_inputs(seed, contributions, len), contributions as f32);
            let part = |range: std::ops::Range<usize>| -> Inputs {
                given.iter().map(|(values, scale)| (values[range.clone()].to_vec(), *scale)).collect()
            };
            let mut pieces = mean(&part(0..cut), divisor).unwrap();
            pieces.extend(mean(&part(cut..len), divisor).unwrap());
            prop_assert_eq!(bits(&mean(&given, divisor).unwrap()), bits(&pieces));
        }

        #[test]
        fn rounding_error_is_bounded(seed: u64, contributions in 1_usize..20) {
            let (given, divisor) = (random_inputs(seed, contributions, 50), contributions as f64);
            for (i, &found) in mean(&given, divisor as f32).unwrap().iter().enumerate() {
                let exact = given.iter().map(|(x, s)| f64::from(*s) * f64::from(x[i])).sum::<f64>() / divisor;
                let size = given.iter().map(|(x, s)| f64::from(*s) * f64::from(x[i].abs())).sum::<f64>() / divisor;
                // Each of the n products and n additions has a rounding error of at most 2^-24 times the
                // magnitude of its terms.
                let bound = size * (2 * contributions + 2) as f64 / f64::from(1 << 24);
                prop_assert!((f64::from(found) - exact).abs() <= bound, "{} is not {}", found, exact);
            }
        }
    }
}
