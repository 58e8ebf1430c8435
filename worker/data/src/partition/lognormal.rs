//! Partitions examples at random, with log-normally distributed partition sizes.

use windlass_common::rng::{self, RngPurpose};

use super::iid::{permutation, split_by_sizes};

/// Splits a random permutation into parts whose sizes are proportional to `exp(sigma * z)`, where `z` is
/// standard normal.
///
/// A client whose part would be smaller than one example gets one. The other clients share the rest
/// proportionally, rounded by the largest remainder method so that the sizes sum to `examples`. There must be
/// at least as many examples as clients.
pub(super) fn partition(seed: u64, examples: usize, clients: usize, sigma: f64) -> Vec<Vec<u32>> {
    // The cast is lossless, because loading rejects datasets whose size does not fit in 32 bits.
    let order = permutation(seed, examples as u32);
    split_by_sizes(&order, &sizes(examples, &weights(seed, clients, sigma)))
}

fn weights(seed: u64, clients: usize, sigma: f64) -> Vec<f64> {
    let mut normal = vec![0.0; clients];
    rng::normal(seed, RngPurpose::PartitionPart(0), 0, 1.0, &mut normal);
    normal.into_iter().map(|z| libm::exp(sigma * f64::from(z))).collect()
}

/// Returns sizes that are proportional to `weights`, are at least 1, and sum to `total`.
fn sizes(total: usize, weights: &[f64]) -> Vec<usize> {
    let mut ascending: Vec<usize> = (0..weights.len()).collect();
    ascending.sort_by(|&a, &b| weights[a].total_cmp(&weights[b]));
    // Compute the sum of each weight and all larger weights. Accumulating from the largest weight down avoids
    // floating-point subtraction.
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
    // Rounding in f64 may have assigned one example too many. Take it from the client with the largest
    // weight.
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
            // The standard error of a sample standard deviation is sigma / sqrt(2 n), so three standard
            // errors are 5%.
            assert!((deviation - sigma).abs() <= 0.05 * sigma, "sigma {sigma}: {deviation}");
        }
    }
}
