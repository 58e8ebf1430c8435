//! Averages the contributions of workers or clients in a fixed order.
//!
//! The mean of `x_1, ..., x_n` with example counts `c_1, ..., c_n` is computed elementwise in f32 as
//!
//! ```text
//! S = c_1 x_1;   S = S + c_i x_i for i = 2, ..., n;   mean = S / (c_1 + ... + c_n)
//! ```
//!
//! The caller orders the contributions by rank or client id, never by arrival. With a single accumulation and
//! a single division, the rounding does not depend on where the contributions were computed. This is the
//! weighting of federated averaging (McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks
//! from Decentralized Data", algorithm 1). If each gradient is a mean over a batch, the result is the mean
//! gradient over all of their examples.
//!
//! A single contribution is copied unchanged, because (c x) / c rounds twice and may differ from x. Sync mode
//! with one worker is therefore bitwise identical to sequential SGD at any batch size.
//!
//! Each count is rounded to the nearest f32. This is exact up to 2^24 = 16,777,216 examples per contribution,
//! and has a relative error of at most 6e-8 beyond that. The counts are summed as integers and rounded once,
//! so with larger counts the weights may not sum to exactly 1. Elements are not rescaled, so c x overflows to
//! infinity if it exceeds 3.4e38.

mod scaled;

use multiversion::multiversion;

pub use scaled::{ScaledContribution, scaled_mean};

/// The number of elements that are reduced at a time, so that the accumulator stays in the L1 cache.
///
/// Four contributions of 16 Mi elements reach 22.3 GB/s with blocks of 256, 20.7 GB/s with 512, and 19.6 GB/s
/// with 1024. This was measured with AVX2 on one EPYC core, as the best of 31 interleaved runs, including the
/// SGD step that reads the mean.
const BLOCK: usize = 256;
/// The number of contributions that are read together in one loop.
///
/// With 199,210 elements, which fit in the caches, throughput is 82 GB/s, compared with 56 GB/s for one
/// contribution at a time. For inputs larger than the caches, grouping matters when memory bandwidth is
/// contended (medians of 16.5 and 15.5 GB/s).
const GROUP: usize = 4;

/// The contribution of one worker or client to a mean.
#[derive(Clone, Copy, Debug)]
pub struct Contribution<'a> {
    /// The elements of a gradient or a model delta.
    pub values: &'a [f32],
    /// The number of examples behind the contribution, which is its weight. It may be 0.
    pub count: u64,
}

/// The reason why contributions cannot be averaged.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs)]
pub enum ReduceError {
    #[error("cannot average zero contributions")]
    Empty,
    #[error("contribution {index} has {found} elements, expected {expected}")]
    Length { index: usize, found: usize, expected: usize },
    #[error("cannot average contributions with a total of 0 examples")]
    NoExamples,
    #[error("cannot divide the sum of the contributions by {found}; the divisor must be positive")]
    Divisor { found: f32 },
}

/// Overwrites `mean` with the weighted mean of the contributions, summed in the given order.
///
/// The iterator is cloned for validation and once per block of elements, so it should be cheap to clone, like
/// a slice iterator. This function does not allocate.
///
/// # Errors
/// Fails if there are no contributions, one differs in length from `mean`, or all counts are 0. In that case,
/// `mean` is unchanged.
pub fn weighted_mean<'a, I>(contributions: I, mean: &mut [f32]) -> Result<(), ReduceError>
where
    I: IntoIterator<Item = Contribution<'a>>,
    I::IntoIter: Clone,
{
    let contributions = contributions.into_iter();
    check_lengths(contributions.clone().map(|c| c.values), mean.len())?;
    // In u128 the sum of 2^64 counts cannot overflow, whatever a peer claims.
    let total = match contributions.clone().map(|c| u128::from(c.count)).reduce(|sum, count| sum + count) {
        None => return Err(ReduceError::Empty),
        Some(0) => return Err(ReduceError::NoExamples),
        Some(total) => total as f32,
    };
    let mut rest = contributions.clone();
    if let (Some(only), None) = (rest.next(), rest.next()) {
        mean.copy_from_slice(only.values);
        return Ok(());
    }
    combine(contributions.map(|c| (c.values, c.count as f32)), total, mean);
    Ok(())
}

/// Scales `sum` by `factor`, adds the scaled terms in order, and divides the result if there is a divisor. The rounding is
/// that of [`weighted_mean`], but the first contribution's memory holds the result.
///
/// # Panics
/// If a term is shorter than `sum`.
pub fn accumulate(sum: &mut [f32], factor: f32, terms: &[(&[f32], f32)], divisor: Option<f32>) {
    for (start, sum) in (0..).step_by(BLOCK).zip(sum.chunks_mut(BLOCK)) {
        let range = start..start + sum.len();
        if factor != 1.0 {
            sum.iter_mut().for_each(|element| *element *= factor);
        }
        for (index, &(elements, factor)) in terms.iter().enumerate() {
            let term = (&elements[range.clone()], factor);
            add_group(sum, &[term], false, divisor.filter(|_| index + 1 == terms.len()));
        }
        if let (Some(divisor), []) = (divisor, terms) {
            sum.iter_mut().for_each(|element| *element /= divisor);
        }
    }
}

/// Checks that every contribution has `expected` elements.
fn check_lengths<'a>(values: impl Iterator<Item = &'a [f32]>, expected: usize) -> Result<(), ReduceError> {
    match values.map(<[f32]>::len).enumerate().find(|&(_, found)| found != expected) {
        Some((index, found)) => Err(ReduceError::Length { index, found, expected }),
        None => Ok(()),
    }
}

/// One term of a weighted sum: a buffer and the factor that multiplies it.
type ScaledTerm<'a> = (&'a [f32], f32);

/// Sums the terms elementwise in the given order, and divides by `divisor`. Every term must be as long as
/// `mean`.
fn combine<'a>(terms: impl Iterator<Item = ScaledTerm<'a>> + Clone, divisor: f32, mean: &mut [f32]) {
    for (block, sum) in mean.chunks_mut(BLOCK).enumerate() {
        let range = block * BLOCK..block * BLOCK + sum.len();
        let mut rest = terms.clone().map(|(values, factor)| (&values[range.clone()], factor)).peekable();
        let mut is_first_group = true;
        while rest.peek().is_some() {
            let (mut group, mut len) = ([ScaledTerm::default(); GROUP], 0);
            for (slot, term) in group.iter_mut().zip(rest.by_ref()) {
                *slot = term;
                len += 1;
            }
            add_group(sum, &group[..len], is_first_group, rest.peek().is_none().then_some(divisor));
            is_first_group = false;
        }
    }
}

/// Adds a group of terms to `sum`. The first group overwrites `sum`, and the last one divides it.
#[multiversion(targets("x86_64+avx2"))]
fn add_group(sum: &mut [f32], group: &[ScaledTerm<'_>], is_first_group: bool, divisor: Option<f32>) {
    match *group {
        [(a, fa)] => {
            let terms = a.iter();
            add_group_with(sum, terms, |a| fa * a, |sum, _| sum, is_first_group, divisor);
        }
        [(a, fa), (b, fb)] => {
            let terms = a.iter().zip(b);
            add_group_with(sum, terms, |(a, _)| fa * a, |sum, (_, b)| sum + fb * b, is_first_group, divisor);
        }
        [(a, fa), (b, fb), (c, fc)] => {
            let terms = a.iter().zip(b).zip(c);
            let rest = |sum, ((_, b), c): ((&f32, &f32), &f32)| (sum + fb * b) + fc * c;
            add_group_with(sum, terms, |((a, _), _)| fa * a, rest, is_first_group, divisor);
        }
        [(a, fa), (b, fb), (c, fc), (d, fd)] => {
            let terms = a.iter().zip(b).zip(c).zip(d);
            let rest =
                |sum, (((_, b), c), d): (((&f32, &f32), &f32), &f32)| ((sum + fb * b) + fc * c) + fd * d;
            add_group_with(sum, terms, |(((a, _), _), _)| fa * a, rest, is_first_group, divisor);
        }
        _ => unreachable!("a group has 1 to {GROUP} terms"),
    }
}

/// Runs the inner loop of `add_group`. For each element, `first` returns the group's first product, and
/// `rest` adds the other products to a sum.
///
/// The terms are zipped iterators because the compiler vectorizes those, but not a loop over an array of
/// slices.
#[inline(always)]
fn add_group_with<T: Copy>(
    sum: &mut [f32],
    terms: impl Iterator<Item = T>,
    first: impl Fn(T) -> f32,
    rest: impl Fn(f32, T) -> f32,
    is_first_group: bool,
    divisor: Option<f32>,
) {
    let all = sum.iter_mut().zip(terms);
    match (is_first_group, divisor) {
        (true, None) => all.for_each(|(sum, term)| *sum = rest(first(term), term)),
        (true, Some(divisor)) => all.for_each(|(sum, term)| *sum = rest(first(term), term) / divisor),
        (false, None) => all.for_each(|(sum, term)| *sum = rest(*sum + first(term), term)),
        (false, Some(divisor)) => {
            all.for_each(|(sum, term)| *sum = rest(*sum + first(term), term) / divisor);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::rng::{self, Rng, RngPurpose};

    type Inputs = Vec<(Vec<f32>, u64)>;

    fn mean(inputs: &[(Vec<f32>, u64)]) -> Result<Vec<f32>, ReduceError> {
        let mut mean = vec![f32::NAN; inputs.first().map_or(0, |(values, _)| values.len())];
        weighted_mean(
            inputs.iter().map(|(values, count)| Contribution { values, count: *count }),
            &mut mean,
        )?;
        Ok(mean)
    }

    /// Computes the mean from its definition, one element at a time.
    fn oracle(inputs: &[(Vec<f32>, u64)]) -> Vec<f32> {
        if let [(only, _)] = inputs {
            return only.clone();
        }
        let total = inputs.iter().map(|&(_, count)| count).sum::<u64>() as f32;
        let mut means = Vec::new();
        for i in 0..inputs[0].0.len() {
            let mut sum = inputs[0].1 as f32 * inputs[0].0[i];
            for (values, count) in &inputs[1..] {
                sum += *count as f32 * values[i];
            }
            means.push(sum / total);
        }
        means
    }

    fn random_inputs(seed: u64, contributions: usize, len: usize) -> Inputs {
        let mut counts = Rng::new(seed, RngPurpose::Delivery);
        let contribution = |i: usize| {
            let mut values = vec![0.0; len];
            rng::normal(seed, RngPurpose::InitialValues(&i.to_string()), 0, 1.0, &mut values);
            (values, 1 + counts.below(1000))
        };
        (0..contributions).map(contribution).collect()
    }

    fn bits(values: &[f32]) -> Vec<u32> {
        values.iter().map(|value| value.to_bits()).collect()
    }

    #[test]
    fn matches_hand_computed_mean() {
        let inputs = vec![(vec![1.0, -2.0], 1), (vec![4.0, 8.0], 2), (vec![-1.0, 0.5], 4)];
        assert_eq!(mean(&inputs), Ok(vec![5.0 / 7.0, 16.0 / 7.0]));
    }

    #[test]
    fn blocked_kernel_matches_scalar_loop_bitwise() {
        for len in [0, 1, 63, 64, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK + 17] {
            for contributions in [1, 2, 3, 4, 5, 8, 11] {
                let inputs = random_inputs(len as u64, contributions, len);
                assert_eq!(bits(&mean(&inputs).unwrap()), bits(&oracle(&inputs)), "{contributions} of {len}");
            }
        }
    }

    #[test]
    fn a_single_contribution_is_its_own_mean() {
        let values = vec![0.1, -0.0, f32::MAX, f32::MIN_POSITIVE / 4.0, f32::INFINITY];
        for count in [1, 3, 49, 60_000, u64::MAX] {
            assert_eq!(bits(&mean(&[(values.clone(), count)]).unwrap()), bits(&values));
        }
        // The general formula would change the value, so the test fails without the rule for a single
        // contribution.
        let round_trip = |x: f32, c: f32| c * x / c;
        let changed = (1..1000).find(|&i| round_trip(i as f32 / 1000.0, 49.0) != i as f32 / 1000.0);
        assert!(changed.is_some());
    }

    #[test]
    fn contributions_are_summed_in_order() {
        let inputs = vec![(vec![1e8], 1), (vec![-1e8], 1), (vec![1.0], 1)];
        let reversed: Inputs = inputs.iter().rev().cloned().collect();
        assert_eq!(mean(&inputs), Ok(vec![1.0 / 3.0])); // (1e8 - 1e8) + 1
        assert_eq!(mean(&reversed), Ok(vec![0.0])); // (1 - 1e8) + 1e8, where 1 is lost
        // The order also matters for inputs of ordinary magnitude.
        let inputs = random_inputs(1, 5, 1000);
        let reversed: Inputs = inputs.iter().rev().cloned().collect();
        let (one, other) = (mean(&inputs).unwrap(), mean(&reversed).unwrap());
        assert!(one.iter().zip(&other).filter(|(a, b)| a != b).count() > 100);
    }

    #[test]
    fn dyadic_means_are_exact() {
        // With small dyadic inputs and a total count that is a power of two, no order of summation causes
        // rounding.
        let inputs = vec![
            (vec![3.0, -5.0, 7.0], 8),
            (vec![1.0, 1.0, -1.0], 16),
            (vec![-4.0, 2.0, 6.0], 32),
            (vec![2.0, 9.0, 0.5], 8),
        ];
        let exact = |i: usize| inputs.iter().map(|(x, c)| *c as f64 * f64::from(x[i])).sum::<f64>() / 64.0;
        let expected: Vec<f32> = (0..3).map(|i| exact(i) as f32).collect();
        assert_eq!(expected, [-1.125, 1.75, 3.6875]);
        assert_eq!(mean(&inputs), Ok(expected.clone()));
        assert_eq!(mean(&inputs.into_iter().rev().collect::<Inputs>()), Ok(expected));
    }

    #[test]
    fn equal_contributions_of_equal_counts_keep_a_dyadic_mean() {
        let inputs = vec![(vec![0.375, -6.0], 64); 4];
        assert_eq!(mean(&inputs), Ok(vec![0.375, -6.0]));
    }

    #[test]
    fn counts_are_exact_up_to_two_to_the_24_then_rounded() {
        let exact = 1 << 24;
        assert_eq!(mean(&[(vec![1.0], exact), (vec![0.0], exact)]), Ok(vec![0.5]));
        // The count 2^24 + 1 is not representable in f32 and rounds to 2^24, while the total 2^24 + 2 is
        // exact.
        let beyond = mean(&[(vec![1.0], exact + 1), (vec![0.0], 1)]).unwrap();
        assert_eq!(beyond, [16_777_216.0 / 16_777_218.0]);
        // The total does not wrap around when it exceeds `u64::MAX`.
        assert_eq!(mean(&[(vec![1.0], u64::MAX), (vec![0.0], u64::MAX)]), Ok(vec![0.5]));
    }

    #[test]
    fn contribution_without_examples_has_zero_weight() {
        assert_eq!(mean(&[(vec![7.0], 0), (vec![2.0], 4)]), Ok(vec![2.0]));
    }

    #[test]
    fn invalid_contributions_are_rejected() {
        assert_eq!(mean(&[]), Err(ReduceError::Empty));
        assert_eq!(mean(&[(vec![1.0], 0)]), Err(ReduceError::NoExamples));
        assert_eq!(mean(&[(vec![1.0], 0), (vec![1.0], 0)]), Err(ReduceError::NoExamples));
        let error = mean(&[(vec![1.0; 3], 1), (vec![1.0; 2], 1)]).unwrap_err();
        assert_eq!(error.to_string(), "contribution 1 has 2 elements, expected 3");
        let mut untouched = [5.0; 2];
        let wrong = [Contribution { values: &[1.0; 3], count: 1 }];
        assert!(weighted_mean(wrong, &mut untouched).is_err());
        assert_eq!(untouched, [5.0; 2]);
    }

    proptest! {
        #[test]
        fn sliced_mean_is_bitwise_identical(
            seed: u64, contributions in 1_usize..6, len in 1_usize..2_000, cut in 0_usize..2_000,
        ) {
            let cut = cut.min(len);
            let given = random_inputs(seed, contributions, len);
            let part = |range: std::ops::Range<usize>| -> Inputs {
                given.iter().map(|(values, count)| (values[range.clone()].to_vec(), *count)).collect()
            };
            let mut pieces = mean(&part(0..cut)).unwrap();
            pieces.extend(mean(&part(cut..len)).unwrap());
            prop_assert_eq!(bits(&mean(&given).unwrap()), bits(&pieces));
        }

        #[test]
        fn rounding_error_is_bounded(seed: u64, contributions in 1_usize..20) {
            let given = random_inputs(seed, contributions, 50);
            let total = given.iter().map(|&(_, count)| count as f64).sum::<f64>();
            for (i, &found) in mean(&given).unwrap().iter().enumerate() {
                let exact = given.iter().map(|(x, c)| *c as f64 * f64::from(x[i])).sum::<f64>() / total;
                let size = given.iter().map(|(x, c)| *c as f64 * f64::from(x[i].abs())).sum::<f64>() / total;
                // Each of the n products and n additions has a rounding error of at most 2^-24 times the
                // magnitude of its terms.
                let bound = size * (2 * contributions + 2) as f64 / f64::from(1 << 24);
                prop_assert!((f64::from(found) - exact).abs() <= bound, "{} is not {}", found, exact);
            }
        }
    }
}
