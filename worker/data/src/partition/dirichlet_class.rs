//! Partitions each class among the clients, in proportions drawn from a symmetric Dirichlet distribution.

use windlass_common::plan::{DIRICHLET_CLASS_DRAWS_MAX, DIRICHLET_CLASS_EXAMPLES_MIN};
use windlass_common::rng::{Rng, RngPurpose};

use super::gamma::DirichletLogWeights;
use super::iid::shuffled_classes;

/// Splits each class in turn among the clients, in proportions drawn from `Dir(beta)`. With `n` examples and
/// `K` clients, a client that already has `n/K` examples receives no more. The whole partition is redrawn
/// until every client has at least [`DIRICHLET_CLASS_EXAMPLES_MIN`] examples (NIID-Bench, Li et al. 2022).
///
/// # Errors
/// If all [`DIRICHLET_CLASS_DRAWS_MAX`] draws fail. The error is the largest number of examples that the
/// smallest client had in any draw.
pub(super) fn partition(
    seed: u64,
    labels: &[u32],
    classes: usize,
    clients: usize,
    beta: f64,
) -> Result<Vec<Vec<u32>>, u64> {
    let examples = shuffled_classes(seed, labels, classes);
    let sizes: Vec<usize> = examples.iter().map(Vec::len).collect();
    let ends = find_split_points(seed, &sizes, clients, beta)?;
    let mut partitions = vec![Vec::new(); clients];
    for (examples, ends) in examples.iter().zip(&ends) {
        let mut start = 0;
        for (assigned, &end) in partitions.iter_mut().zip(ends) {
            assigned.extend_from_slice(&examples[start..end]);
            start = end;
        }
    }
    Ok(partitions)
}

/// Returns the end offset of each client's part of each class. Whether a draw is accepted depends only on the
/// sizes of the parts, so only the sizes are redrawn.
fn find_split_points(seed: u64, sizes: &[usize], clients: usize, beta: f64) -> Result<Vec<Vec<usize>>, u64> {
    let mut reached = 0;
    for draw in 0..DIRICHLET_CLASS_DRAWS_MAX {
        let mut rng = Rng::new(seed, RngPurpose::PartitionPart(draw));
        let (ends, smallest) = sample_split_points(&mut rng, sizes, clients, beta);
        if smallest >= DIRICHLET_CLASS_EXAMPLES_MIN {
            return Ok(ends);
        }
        reached = reached.max(smallest);
    }
    Err(reached)
}

fn sample_split_points(rng: &mut Rng, sizes: &[usize], clients: usize, beta: f64) -> (Vec<Vec<usize>>, u64) {
    let full = sizes.iter().sum::<usize>() as f64 / clients as f64;
    let mut totals = vec![0_usize; clients];
    let mut cdf = Vec::with_capacity(clients);
    let split_class = |&size: &usize| {
        let weights = DirichletLogWeights::sample(rng, std::iter::repeat_n(beta, clients));
        // At least one client is not full: the mean of the totals is n/K only when no example is left.
        let is_open = |client: usize| size == 0 || (totals[client] as f64) < full;
        weights.write_cdf(is_open, &mut cdf);
        let ends: Vec<usize> = cdf.iter().map(|fraction| (fraction * size as f64) as usize).collect();
        let mut start = 0;
        for (total, &end) in totals.iter_mut().zip(&ends) {
            *total += end - start;
            start = end;
        }
        ends
    };
    let ends = sizes.iter().map(split_class).collect();
    let smallest = totals.iter().copied().min().unwrap_or(0);
    (ends, smallest as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZES: [usize; 10] = [5923, 6742, 5958, 6131, 5842, 5421, 5918, 6265, 5851, 5949];

    fn totals(ends: &[Vec<usize>]) -> Vec<usize> {
        let clients = ends[0].len();
        let part = |ends: &[usize], k: usize| ends[k] - if k == 0 { 0 } else { ends[k - 1] };
        (0..clients).map(|client| ends.iter().map(|ends| part(ends, client)).sum()).collect()
    }

    #[test]
    fn full_clients_get_no_more_examples() {
        for seed in 0..20 {
            let ends = find_split_points(seed, &SIZES, 10, 0.1).unwrap();
            assert!(ends.iter().zip(SIZES).all(|(ends, size)| ends[9] == size && ends.is_sorted()));
            for class in 1..10 {
                let (before, after) = (totals(&ends[..class]), totals(&ends[..=class]));
                for (before, after) in before.iter().zip(&after) {
                    assert!(*before < 6000 || before == after);
                }
            }
        }
    }

    #[test]
    fn the_smallest_client_has_ten_examples() {
        for (clients, beta) in [(10, 0.1), (10, 0.5), (100, 0.5), (2, 0.01)] {
            let ends = find_split_points(3, &SIZES, clients, beta).unwrap();
            assert!(totals(&ends).into_iter().all(|total| total >= 10), "{clients} {beta}");
        }
    }

    #[test]
    fn failure_reports_the_best_minimum_size() {
        // Each of the ten classes goes almost entirely to a single client, so most of the hundred clients get
        // nothing.
        assert_eq!(find_split_points(3, &SIZES, 100, 1e-4), Err(0));
        let reached = find_split_points(3, &[60, 60], 10, 1.0).unwrap_err();
        assert!((1..10).contains(&reached), "{reached}");
    }

    #[test]
    fn first_class_variance_matches_beta() {
        // Var(q) = (1/K)(1 - 1/K) / (K beta + 1), which is 0.09 / 6 for ten clients with beta 0.5.
        let (clients, beta, draws) = (10, 0.5, 4000_u64);
        let mut sum = 0.0;
        for draw in 0..draws {
            let mut rng = Rng::new(draw, RngPurpose::PartitionPart(0));
            let (ends, _) = sample_split_points(&mut rng, &SIZES, clients, beta);
            let first = totals(&ends[..1]);
            sum += first.iter().map(|&n| (n as f64 / 5923.0 - 0.1).powi(2)).sum::<f64>() / 10.0;
        }
        let (variance, expected) = (sum / draws as f64, 0.09 / 6.0);
        assert!((variance / expected - 1.0).abs() < 0.04, "{variance}, expected {expected}");
    }
}
