//! Partitions examples by class proportions that each client draws from a Dirichlet distribution centered on
//! the class prior.

use windlass_common::rng::{Rng, RngPurpose};

use super::ClientPartitions;
use super::gamma::DirichletLogWeights;
use super::iid::shuffled_classes;

/// Partitions `n` examples among `K` clients with Dirichlet label skew (Hsu et al. 2019).
///
/// Each client `k` in turn draws `q_k ~ Dir(alpha p)`, where `p` holds the class proportions of the whole
/// dataset. It then takes `floor(n/K)` examples, each by sampling a class from `q_k` and taking an unassigned
/// example of that class. When a class runs out, `q_k` is renormalized over the other classes.
///
/// The remaining examples, fewer than `K`, are unused. The last clients can take only what the others left,
/// so some of them lack a class even with a large `alpha`.
pub(super) fn partition(
    seed: u64,
    labels: &[u32],
    classes: usize,
    clients: usize,
    alpha: f64,
) -> ClientPartitions {
    let mut remaining = shuffled_classes(seed, labels, classes);
    remaining.retain(|examples| !examples.is_empty());
    let prior: Vec<f64> =
        remaining.iter().map(|examples| examples.len() as f64 / labels.len() as f64).collect();
    let client_size = labels.len() / clients;
    let mut cdf = Vec::with_capacity(remaining.len());
    let partitions = (0..clients)
        .map(|client| {
            let mut rng = Rng::new(seed, RngPurpose::PartitionPart(client as u64));
            let q = DirichletLogWeights::sample(&mut rng, prior.iter().map(|p| alpha * p));
            let mut assigned = Vec::with_capacity(client_size);
            q.write_cdf(|class| !remaining[class].is_empty(), &mut cdf);
            while assigned.len() < client_size {
                let sample = rng.unit();
                // An exhausted class has an empty interval in the CDF, so it is never drawn.
                let class = cdf.partition_point(|&end| end <= sample);
                let example = remaining[class].pop().expect("a class that is drawn has an example left");
                assigned.push(example);
                if remaining[class].is_empty() && assigned.len() < client_size {
                    q.write_cdf(|class| !remaining[class].is_empty(), &mut cdf);
                }
            }
            assigned
        })
        .collect();
    ClientPartitions { clients: partitions, unused: remaining.concat() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sum of squared class proportions, averaged over the clients. Its expected value is
    /// `E[sum q^2] = sum (p (1 - p) / (alpha + 1) + p^2)`.
    fn concentration(partitions: &ClientPartitions, labels: &[u32], classes: usize) -> f64 {
        let client_concentration = |client: &Vec<u32>| {
            let mut counts = vec![0.0; classes];
            client.iter().for_each(|&example| counts[labels[example as usize] as usize] += 1.0);
            counts.iter().map(|count| (count / client.len() as f64).powi(2)).sum::<f64>()
        };
        partitions.clients.iter().map(client_concentration).sum::<f64>() / partitions.clients.len() as f64
    }

    #[test]
    fn client_skew_matches_alpha() {
        // Only the first 16 clients are measured. Each takes 1/100 of the data, so a class rarely runs out
        // before they finish.
        let labels: Vec<u32> = (0..100_000).map(|i| [0, 0, 0, 0, 0, 1, 1, 1, 2, 2][i % 10]).collect();
        for alpha in [0.5, 5.0, 1e6] {
            let mean = (0..20)
                .map(|seed| {
                    let mut partitions = partition(seed, &labels, 3, 100, alpha);
                    partitions.clients.truncate(16);
                    concentration(&partitions, &labels, 3)
                })
                .sum::<f64>()
                / 20.0;
            // With 1,000 examples per client, sampling noise adds `(1 - exact) / 1000`.
            let exact = 0.62 / (alpha + 1.0) + 0.38;
            let expected = exact + (1.0 - exact) / 1000.0;
            assert!((mean - expected).abs() < 0.03, "alpha {alpha}: {mean}, expected {expected}");
        }
    }

    #[test]
    fn remainder_is_unassigned() {
        let labels: Vec<u32> = (0..107).map(|i| i % 4).collect();
        let partitions = partition(1, &labels, 4, 10, 0.1);
        assert!(partitions.clients.iter().all(|client| client.len() == 10));
        assert_eq!(partitions.unused.len(), 7);
    }

    #[test]
    fn empty_class_is_skipped() {
        let labels: Vec<u32> = (0..100).map(|i| [0, 3][i % 2]).collect();
        let partitions = partition(1, &labels, 5, 10, 1e-6);
        assert!(partitions.unused.is_empty());
    }
}
