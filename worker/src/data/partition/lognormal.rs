//! Deals examples at random, in log-normal sizes.

use windlass_common::rng::{self, Rng, RngPurpose};

use super::iid::split_by_sizes;

/// One permutation, cut into parts whose sizes are in proportion to exp(sigma z), z standard normal.
///
/// A client whose part would be below 1 gets 1. The others share the rest in proportion, rounded by the
/// largest remainder, so that the sizes sum to all examples. There must be at least as many examples as
/// clients.
pub(super) fn partition(seed: u64, examples: usize, clients: usize, sigma: f64) -> Vec<Vec<u32>> {
    // Data sets with more examples than 32 bits can number are refused when they are loaded.
    let mut order: Vec<u32> = (0..examples as u32).collect();
    Rng::new(seed, RngPurpose::Partition).shuffle(&mut order);
    split_by_sizes(&order, &sizes(examples, &weights(seed, clients, sigma)))
}

fn weights(seed: u64, clients: usize, sigma: f64) -> Vec<f64> {
    let mut normal = vec![0.0; clients];
    rng::normal(seed, RngPurpose::PartitionPart(0), 0, 1.0, &mut normal);
    normal.into_iter().map(|z| libm::exp(sigma * f64::from(z))).collect()
}

/// Whole numbers of at least 1 in proportion to the weights, whose sum is `total`.
fn sizes(total: usize, weights: &[f64]) -> Vec<usize> {
    let mut ascending: Vec<usize> = (0..weights.len()).collect();
    ascending.sort_by(|&a, &b| weights[a].total_cmp(&weights[b]));
    // For each weight its sum with all heavier ones, added up from the heaviest down, so that nothing is ever
    // subtracted.
    let mut suffix_sums = vec![0.0; ascending.len()];
    let mut sum = 0.0;
    for (index, &client) in ascending.iter().enumerate().rev() {
        sum += weights[client];
        suffix_sums[index] = sum;
    }
    let mut sizes = vec![1; weights.len()];
    let mut remaining = total;
    let mut lightest = 0;
    while lightest < ascending.len()
        && remaining as f64 * weights[ascending[lightest]] < suffix_sums[lightest]
    {
        remaining -= 1;
        lightest += 1;
    }
    let Some(&weight) = suffix_sums.get(lightest) else { return sizes };

    let mut remainders = Vec::with_capacity(ascending.len() - lightest);
    let mut assigned = 0;
    for &client in &ascending[lightest..] {
        let quota = remaining as f64 * (weights[client] / weight);
        sizes[client] = (quota as usize).max(1);
        assigned += sizes[client];
        remainders.push((quota - libm::floor(quota), client));
    }
    remainders.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    for &(_, client) in remainders.iter().cycle().take(remaining.saturating_sub(assigned)) {
        sizes[client] += 1;
    }
    // Rounding in f64 may have given one too many, which the heaviest client gives back.
    sizes[ascending[ascending.len() - 1]] -= assigned.saturating_sub(remaining);
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn sizes_sum_to_all_and_are_at_least_one(
            weights in prop::collection::vec(-30.0_f64..30.0, 1..200), spare in 0_usize..10_000,
        ) {
            let weights: Vec<f64> = weights.iter().map(|ln| ln.exp()).collect();
            let total = weights.len() + spare;
            let sizes = sizes(total, &weights);
            prop_assert_eq!(sizes.iter().sum::<usize>(), total);
            prop_assert!(sizes.iter().all(|&size| size >= 1));
        }
    }

    #[test]
    fn sizes_are_in_proportion_to_the_weights() {
        assert_eq!(sizes(10, &[1.0, 2.0, 2.0]), [2, 4, 4]);
        assert_eq!(sizes(11, &[1.0, 1.0, 1.0]), [4, 4, 3]);
        assert_eq!(sizes(10, &[1e-9, 1.0, 1e-9]), [1, 8, 1]);
        assert_eq!(sizes(3, &[1.0, 1e9, 5.0]), [1, 1, 1]);
    }

    #[test]
    fn log_sizes_have_standard_deviation_sigma() {
        for sigma in [0.0, 0.5, 1.5] {
            let sizes = sizes(60_000_000, &weights(9, 2000, sigma));
            let logs: Vec<f64> = sizes.iter().map(|&size| (size as f64).ln()).collect();
            let mean = logs.iter().sum::<f64>() / 2000.0;
            let deviation = (logs.iter().map(|ln| (ln - mean).powi(2)).sum::<f64>() / 2000.0).sqrt();
            // Three standard errors of a deviation, sigma / sqrt(2 n), are 5 %.
            assert!((deviation - sigma).abs() <= 0.05 * sigma, "sigma {sigma}: {deviation}");
        }
    }
}
