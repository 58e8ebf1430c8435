//! Partitions examples at random, by splitting one permutation evenly or into given sizes.

use windlass_common::rng::{Rng, RngPurpose};

/// Randomly partitions the example indices `0..examples` among `clients` clients. Partition sizes differ by
/// at most one.
///
/// A permutation that depends only on the seed is split into consecutive parts, with the larger parts first.
/// If there are more clients than examples, the last clients get none.
///
/// # Panics
/// If there are no clients, or the number of examples does not fit in 32 bits.
pub fn partition_iid(seed: u64, examples: usize, clients: usize) -> Vec<Vec<u32>> {
    assert!(clients > 0, "partitioning requires at least one client");
    let count = u32::try_from(examples).expect("the number of examples fits in 32 bits");
    split_by_sizes(&permutation(seed, count), &even_sizes(examples, clients))
}

/// Returns the indices `0..count` in a random order that depends only on the seed.
pub(crate) fn permutation(seed: u64, count: u32) -> Vec<u32> {
    let mut order: Vec<u32> = (0..count).collect();
    Rng::new(seed, RngPurpose::Partition).shuffle(&mut order);
    order
}

/// Splits `total` into `parts` sizes that differ by at most one, with the larger sizes first.
pub(super) fn even_sizes(total: usize, parts: usize) -> Vec<usize> {
    let (base_size, larger) = (total / parts, total % parts);
    (0..parts).map(|part| base_size + usize::from(part < larger)).collect()
}

/// Splits `items` into consecutive parts of the given sizes.
pub(super) fn split_by_sizes(items: &[u32], sizes: &[usize]) -> Vec<Vec<u32>> {
    let mut rest = items;
    sizes.iter().map(|&size| rest.split_off(..size).expect("there are enough items").to_vec()).collect()
}

/// Returns the example indices of each class, in a random order that depends only on the seed.
pub(super) fn shuffled_classes(seed: u64, labels: &[u32], classes: usize) -> Vec<Vec<u32>> {
    // The cast is lossless, because loading rejects datasets whose size does not fit in 32 bits.
    let order = permutation(seed, labels.len() as u32);
    let mut examples = vec![Vec::new(); classes];
    for example in order {
        examples[labels[example as usize] as usize].push(example);
    }
    examples
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_example_is_assigned_once(seed: u64, examples in 0_usize..2000, clients in 1_usize..100) {
            let parts = partition_iid(seed, examples, clients);
            prop_assert_eq!(parts.len(), clients);
            let sizes: Vec<usize> = parts.iter().map(Vec::len).collect();
            prop_assert!(sizes.iter().max().unwrap() - sizes.iter().min().unwrap() <= 1);
            let mut all = parts.concat();
            all.sort_unstable();
            prop_assert_eq!(all, (0..examples as u32).collect::<Vec<_>>());
        }
    }

    #[test]
    fn seed_determines_the_partition() {
        assert_eq!(partition_iid(1, 600, 100), partition_iid(1, 600, 100));
        assert_ne!(partition_iid(1, 600, 100), partition_iid(2, 600, 100));
        // The permutation is the same for any number of clients.
        assert_eq!(partition_iid(1, 600, 7).concat(), partition_iid(1, 600, 100).concat());
        assert_ne!(partition_iid(1, 600, 1)[0], (0..600).collect::<Vec<_>>());
        // This order must not change, so that existing runs stay reproducible.
        assert_eq!(partition_iid(7, 12, 3).concat(), [1, 8, 9, 7, 4, 2, 5, 10, 11, 0, 6, 3]);
    }
}
