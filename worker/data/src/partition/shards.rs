//! Sorts the examples by label, splits them into shards, and assigns the shards to clients.

use windlass_common::rng::{Rng, RngPurpose};

use super::iid::{even_sizes, split_by_sizes};

/// Assigns `per_client` label-sorted shards of the examples to each client (McMahan et al. 2017).
///
/// The examples are sorted by label and then by index, and split into `clients * per_client` shards whose
/// sizes differ by at most one, with the larger shards first. The shards are assigned in a random order that
/// depends only on the seed.
pub(super) fn partition(seed: u64, labels: &[u32], clients: usize, per_client: usize) -> Vec<Vec<u32>> {
    // The cast is lossless, because loading rejects datasets whose size does not fit in 32 bits.
    let mut sorted: Vec<u32> = (0..labels.len() as u32).collect();
    sorted.sort_by_key(|&example| labels[example as usize]);
    let shards = split_by_sizes(&sorted, &even_sizes(labels.len(), clients * per_client));
    let mut order: Vec<usize> = (0..shards.len()).collect();
    Rng::new(seed, RngPurpose::Partition).shuffle(&mut order);
    order
        .chunks_exact(per_client)
        .map(|own| own.iter().flat_map(|&shard| &shards[shard]).copied().collect())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_has_whole_shards_of_the_sorted_examples() {
        let labels = [1, 0, 1, 0, 2, 2, 1, 0];
        // The sorted examples form three shards of sizes 3, 3 and 2: 1 3 7 | 0 2 6 | 4 5.
        let mut partitions = partition(4, &labels, 3, 1);
        partitions.sort_unstable();
        assert_eq!(partitions, [vec![0, 2, 6], vec![1, 3, 7], vec![4, 5]]);
        // Four shards, two for each client: 1 3 | 7 0 | 2 6 | 4 5.
        let shards = [[1, 3], [7, 0], [2, 6], [4, 5]];
        for client in partition(4, &labels, 2, 2) {
            assert!(client.chunks(2).all(|shard| shards.iter().any(|s| s == shard)), "{client:?}");
        }
    }
}
