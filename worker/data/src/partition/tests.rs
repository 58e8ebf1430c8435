//! Checks each partition rule against its paper, on random labels and on MNIST.

use std::path::Path;
use std::sync::LazyLock;

use proptest::prelude::*;

use super::*;
use crate::{Features, Groups};

/// A dataset with MNIST's training labels, and 100 groups that are derived from the example index.
static MNIST: LazyLock<Dataset> = LazyLock::new(|| {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../data/mnist");
    labeled_dataset(crate::load(Path::new(folder)).unwrap().train.labels().to_vec(), 10, 100)
});

fn labeled_dataset(labels: Vec<u32>, classes: usize, groups: u32) -> Dataset {
    let of_example = (0..labels.len() as u32).map(|example| example % groups).collect();
    let names = (0..groups).map(|group| format!("writer {group}")).collect();
    Dataset::new(Features::Bytes(vec![0; labels.len()]), labels, classes).with_groups(Groups {
        column: "writer".into(),
        of_example,
        names,
    })
}

fn partition_by(text: &str, seed: u64, train: &Dataset, clients: u32) -> Result<ClientPartitions, String> {
    partition_dataset(&text.parse().unwrap(), seed, train, clients).map_err(|error| error.to_string())
}

fn table(partitions: &ClientPartitions, train: &Dataset) -> ClassTable {
    ClassTable::new(partitions, train.labels(), train.classes())
}

/// Every partition rule, with settings that can split MNIST among 100 clients.
const RULES: [&str; 10] = [
    "iid",
    "shards:2",
    "shards:3",
    "dirichlet:0.3",
    "dirichlet:100",
    "dirichlet-class:0.5",
    "lognormal:1.5",
    "labels:2",
    "labels:10",
    "column:writer",
];

fn assert_complete(partitions: &ClientPartitions, examples: usize) {
    let mut all = [partitions.clients.concat(), partitions.unused.clone()].concat();
    all.sort_unstable();
    assert_eq!(all, (0..examples as u32).collect::<Vec<_>>());
    assert!(partitions.clients.iter().all(|own| !own.is_empty()));
    assert!(partitions.unused.is_sorted());
}

proptest! {
    #[test]
    fn every_example_appears_once(
        seed: u64, labels in prop::collection::vec(0_u32..7, 1..400), clients in 1_u32..30, rule in 0..RULES.len(),
    ) {
        let train = labeled_dataset(labels, 7, clients);
        prop_assume!(train.len() >= clients as usize);
        let first = partition_by(RULES[rule], seed, &train, clients);
        prop_assert_eq!(&first, &partition_by(RULES[rule], seed, &train, clients));
        if let Ok(first) = first {
            prop_assert_eq!(first.clients.len(), clients as usize);
            assert_complete(&first, train.len());
            if rule > 0 {
                prop_assert!(first.clients.iter().all(|own| own.is_sorted()));
            }
        } else {
            // There is at least one example per client, so only these rules can fail.
            prop_assert!(matches!(rule, 1 | 2 | 5 | 7 | 8), "{:?}", first);
        }
    }
}

#[test]
fn every_rule_partitions_mnist_deterministically() {
    for rule in RULES {
        let [one, again, other] = [1, 1, 2].map(|seed| partition_by(rule, seed, &MNIST, 100).unwrap());
        assert_complete(&one, 60_000);
        assert_eq!(one, again, "{rule}");
        assert_eq!(one == other, rule == "column:writer", "{rule}");
    }
}

/// Partitions must be identical across machines and program versions. If one of these hashes changes, so does
/// every run that uses the rule.
#[test]
fn partitions_match_golden_hashes() {
    let found = RULES.map(|rule| {
        let partitions = partition_by(rule, 1, &MNIST, 100).unwrap();
        let words = partitions
            .clients
            .iter()
            .flat_map(|own| std::iter::once(own.len() as u32).chain(own.iter().copied()));
        let bytes: Vec<u8> = words.flat_map(u32::to_le_bytes).collect();
        (rule, xxhash_rust::xxh3::xxh3_64(&bytes))
    });
    let expected = [
        ("iid", 14623908483005153675),
        ("shards:2", 1410031870496482878),
        ("shards:3", 3157217810362664689),
        ("dirichlet:0.3", 13965193811363160432),
        ("dirichlet:100", 2518738112781665759),
        ("dirichlet-class:0.5", 16060239236355405996),
        ("lognormal:1.5", 1799580258692740693),
        ("labels:2", 4321594692261955399),
        ("labels:10", 3798970248893969523),
        ("column:writer", 3686452648525169249),
    ];
    assert_eq!(found, expected);
}

#[test]
fn iid_rule_preserves_the_permutation_order() {
    let partitions = partition_by("iid", 3, &MNIST, 7).unwrap();
    assert_eq!(partitions.clients, partition_iid(3, 60_000, 7));
}

#[test]
fn two_shards_of_mnist_have_six_hundred_examples_and_mostly_two_digits() {
    let partitions = partition_by("shards:2", 1, &MNIST, 100).unwrap();
    let table = table(&partitions, &MNIST);
    assert_eq!(table.sizes(), [600; 100]);
    let spread = table.class_spread().unwrap();
    assert!(spread.max <= 4 && spread.median == 2.0, "{spread}");
}

/// Returns the sum of a client's squared class fractions, averaged over all clients and over `seeds` seeds.
fn concentration(rule: &str, clients: u32, seeds: u64) -> f64 {
    let client_concentration = |row: &[u32]| {
        let size = f64::from(row.iter().sum::<u32>());
        row.iter().map(|&count| (f64::from(count) / size).powi(2)).sum::<f64>()
    };
    let seed_concentration = |seed| {
        table(&partition_by(rule, seed, &MNIST, clients).unwrap(), &MNIST)
            .rows()
            .map(client_concentration)
            .sum::<f64>()
    };
    (0..seeds).map(seed_concentration).sum::<f64>() / (seeds as f64 * f64::from(clients))
}

/// The expected values come from an independent implementation of both Dirichlet rules in plain Python, with
/// a different generator (`random.gammavariate`). They are means over 6 to 200 draws, with standard errors of
/// at most 0.006.
#[test]
fn dirichlet_skew_matches_a_reference_implementation() {
    let expected = [
        ("dirichlet-class:0.1", 10, 100, 0.5342, 0.03),
        ("dirichlet-class:0.5", 10, 100, 0.2628, 0.01),
        ("dirichlet-class:0.5", 100, 10, 0.2963, 0.015),
        ("dirichlet:0.3", 100, 10, 0.8000, 0.02),
        ("dirichlet:1", 100, 10, 0.5781, 0.02),
        ("dirichlet:10", 100, 10, 0.2002, 0.012),
    ];
    for (rule, clients, seeds, expected, bound) in expected {
        let found = concentration(rule, clients, seeds);
        assert!(
            (found - expected).abs() < bound,
            "{rule} with {clients} clients: {found}, expected {expected}"
        );
    }
}

#[test]
fn a_small_dirichlet_alpha_leaves_few_digits_and_a_large_one_the_prior() {
    let few = table(&partition_by("dirichlet:0.1", 1, &MNIST, 70).unwrap(), &MNIST);
    assert_eq!((few.sizes(), few.unused()), (vec![857; 70], 10));
    let many = table(&partition_by("dirichlet:1000000", 1, &MNIST, 100).unwrap(), &MNIST);
    assert!(few.class_spread().unwrap().median < 5.0, "{few}");
    // Digit 1 accounts for 6,742 of 60,000 examples, so 67 of a client's 600 are expected, with a standard
    // deviation of at most 7.7. The last clients are skipped, because they get the leftover examples
    // regardless of their draws.
    assert!(many.rows().take(80).all(|row| (67_i64 - i64::from(row[1])).abs() < 40), "{many}");
}

#[test]
fn dirichlet_class_gives_every_client_ten_examples() {
    for rule in ["dirichlet-class:0.1", "dirichlet-class:0.5"] {
        let table = table(&partition_by(rule, 1, &MNIST, 10).unwrap(), &MNIST);
        assert!(table.size_spread().unwrap().min >= 10, "{table}");
        assert!(table.class_spread().unwrap().min < 10, "{table}");
    }
    assert_eq!(
        partition_by("dirichlet-class:0.0001", 1, &MNIST, 100).unwrap_err(),
        "partition dirichlet-class:0.0001: each client needs 10 examples, but in 1000 draws the smallest of \
         100 clients never had more than 0; hint: use fewer clients or a larger concentration"
    );
}

#[test]
fn lognormal_sizes_sum_to_all_examples() {
    let table = table(&partition_by("lognormal:2", 1, &MNIST, 1000).unwrap(), &MNIST);
    let spread = table.size_spread().unwrap();
    assert_eq!(table.sizes().iter().sum::<u64>(), 60_000);
    assert!(spread.min >= 1 && spread.max > 2000 && spread.median < 20.0, "{spread}");
}

#[test]
fn labels_rule_gives_each_client_the_requested_label_count() {
    let few = table(&partition_by("labels:2", 1, &MNIST, 100).unwrap(), &MNIST);
    assert_eq!(few.class_spread(), Some(Spread { min: 2, median: 2.0, max: 2 }));
    let fewer = table(&partition_by("labels:3", 1, &MNIST, 4).unwrap(), &MNIST);
    assert_eq!(fewer.class_spread(), Some(Spread { min: 3, median: 3.0, max: 3 }));
    let error = |rule, clients| partition_by(rule, 1, &MNIST, clients).unwrap_err();
    assert_eq!(
        error("labels:3", 3),
        "partition labels:3: 3 clients cover at most 9 labels, but the training examples have 10; hint: use \
         at least 4 clients or labels:4"
    );
    assert_eq!(
        error("labels:11", 3),
        "partition labels:11: the training examples have only 10 labels; hint: use at most labels:10"
    );
    // Label 1 has one example and two owners, which own no other label.
    let rare = labeled_dataset(vec![0, 0, 0, 1], 2, 1);
    assert_eq!(
        partition_by("labels:1", 1, &rare, 4).unwrap_err(),
        "partition labels:1 leaves client 3 of 4 without examples; hint: use fewer clients"
    );
}

#[test]
fn impossible_partitions_are_rejected() {
    let error = |rule, clients| partition_by(rule, 1, &MNIST, clients).unwrap_err();
    assert!(error("iid", 60_001).starts_with("cannot partition 60000 training examples among 60001 clients"));
    assert!(error("column:writer", 99).starts_with("column writer has 100 distinct values"));
    assert_eq!(
        error("own", 1),
        "partition own does not split a dataset: each worker's data belongs to its one client"
    );
    assert_eq!(ClientPartitions::whole(3).clients, [[0, 1, 2]]);
}
