//! Holds out some of each client's examples for evaluation.

use windlass_common::rng::{Rng, RngPurpose};

use super::ClientPartitions;

/// The first random stream for held-out examples, which use one stream per client. Lower stream numbers
/// belong to the partition rules.
const RNG_STREAM_OFFSET: u64 = 1 << 63;

/// Removes `fraction` of each client's examples, rounded down, and returns the removed examples per client.
///
/// Every client retains at least one example. The selection depends on the seed, the client and its number of
/// examples. Both the retained and the held-out examples stay in their original order.
///
/// # Panics
/// If `fraction` is not in `[0, 1]`.
pub fn hold_out(partitions: &mut ClientPartitions, fraction: f64, seed: u64) -> Vec<Vec<u32>> {
    assert!((0.0..=1.0).contains(&fraction), "the held-out fraction must be between 0 and 1");
    let split_client = |(client, examples): (u64, &mut Vec<u32>)| {
        // 0.29 of 100 is 28.999999999999996 in f64, and must become 29.
        let count = (fraction * examples.len() as f64 + 1e-9) as usize;
        let count = count.min(examples.len().saturating_sub(1));
        let mut is_held: Vec<bool> = (0..examples.len()).map(|index| index < count).collect();
        Rng::new(seed, RngPurpose::PartitionPart(RNG_STREAM_OFFSET + client)).shuffle(&mut is_held);
        let mut is_held = is_held.into_iter();
        examples.extract_if(.., |_| is_held.next() == Some(true)).collect()
    };
    (0..).zip(&mut partitions.clients).map(split_client).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn partitions_with_sizes(sizes: &[usize]) -> ClientPartitions {
        let mut next = 0;
        let mut client = |size: usize| (next..next + size as u32).inspect(|_| next += 1).collect();
        ClientPartitions { clients: sizes.iter().map(|&size| client(size)).collect(), unused: vec![] }
    }

    proptest! {
        #[test]
        fn no_example_is_lost_and_every_client_retains_one(
            sizes in prop::collection::vec(1_usize..50, 1..20), share in 0.0..=1.0, seed: u64,
        ) {
            let before = partitions_with_sizes(&sizes);
            let mut after = before.clone();
            let held = hold_out(&mut after, share, seed);
            for (client, size) in sizes.into_iter().enumerate() {
                let (kept, held) = (&after.clients[client], &held[client]);
                prop_assert_eq!(held.len(), ((share * size as f64) as usize).min(size - 1));
                prop_assert!(kept.is_sorted() && held.is_sorted());
                let mut all = [&kept[..], &held[..]].concat();
                all.sort_unstable();
                prop_assert_eq!(&all, &before.clients[client]);
            }
        }
    }

    #[test]
    fn hold_out_is_seeded_and_tolerates_rounding_error() {
        let held = |share, seed| hold_out(&mut partitions_with_sizes(&[100, 100]), share, seed);
        assert_eq!(held(0.29, 1)[0].len(), 29);
        assert_eq!(held(0.2, 1), held(0.2, 1));
        assert_ne!(held(0.2, 1), held(0.2, 2));
        let [first, second] = &held(0.5, 1)[..] else { unreachable!() };
        assert_ne!(first, &second.iter().map(|example| example - 100).collect::<Vec<_>>());
    }
}
