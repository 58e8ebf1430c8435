//! Tests that the latest fully intact checkpoint is always found, despite torn writes and crashes.

use std::collections::BTreeMap;
use std::sync::Arc;

use windlass_checkpoint::{
    Checkpoint, CheckpointCondition, CheckpointError, Pruner, Store, StoreError, TensorKind, directory_name,
    latest_valid, list, manifest_file,
};
use windlass_common::rng::{Rng, RngPurpose};

use crate::faults::{FaultyStore, StoreFault};
use crate::support::{
    InstrumentedStore, ReadOne, SliceSpec, assert_contents, bits, expected_floats, slice_spec, small_layout,
    store_with_checkpoints, write,
};

/// The number of checkpoints that a simulated run tries to write.
const CHECKPOINTS: u64 = 6;

fn slice_specs() -> Vec<SliceSpec> {
    small_layout().into_iter().chain([slice_spec(2, "c", 0, 3)]).collect()
}

/// Returns the files of each checkpoint as they are written without faults.
fn intact_files() -> BTreeMap<u64, BTreeMap<String, Vec<u8>>> {
    let of = |number| {
        let store = FaultyStore::new(0);
        write(&store, number, &slice_specs()).unwrap();
        (number, store.files())
    };
    (1..=CHECKPOINTS).map(of).collect()
}

/// Determines the expected latest valid checkpoint and the skipped ones, by comparing raw bytes with the
/// intact files.
fn oracle(store: &FaultyStore, whole: &BTreeMap<u64, BTreeMap<String, Vec<u8>>>) -> (Option<u64>, Vec<u64>) {
    let found = store.files();
    let is_whole = |number: &u64| whole[number].iter().all(|(name, bytes)| found.get(name) == Some(bytes));
    let valid = (1..=CHECKPOINTS).rev().find(is_whole);
    let newer = valid.map_or(0, |valid| valid + 1)..=CHECKPOINTS;
    (valid, newer.rev().filter(|&number| found.contains_key(&manifest_file(number))).collect())
}

fn find_latest(store: &Arc<FaultyStore>) -> (Option<Checkpoint>, Vec<u64>) {
    let shared: Arc<dyn Store> = store.clone();
    let (found, skipped) = latest_valid(&shared).unwrap();
    (found, skipped.into_iter().map(|skipped| skipped.number).collect())
}

fn assert_matches_oracle(
    store: &Arc<FaultyStore>,
    whole: &BTreeMap<u64, BTreeMap<String, Vec<u8>>>,
    seed: u64,
) -> Option<u64> {
    let (checkpoint, skipped) = find_latest(store);
    let number = checkpoint.as_ref().map(|checkpoint| checkpoint.manifest().number);
    assert_eq!((number, skipped), oracle(store, whole), "seed {seed}");
    if let Some(checkpoint) = checkpoint {
        assert_contents(&checkpoint, &slice_specs());
    }
    number
}

#[test]
fn latest_intact_checkpoint_is_found_despite_torn_writes() {
    let whole = intact_files();
    let mut seen = BTreeMap::new();
    for seed in 0..3000 {
        let store = Arc::new(FaultyStore::new(seed));
        for (fault, per_thousand) in [
            (StoreFault::Full, 30),
            (StoreFault::ReadOnly, 20),
            (StoreFault::Torn, 60),
            (StoreFault::LostSync, 150),
        ] {
            store.set_rate(fault, per_thousand);
        }
        let mut rng = Rng::new(seed, RngPurpose::Disturbance);
        // The latest checkpoint that is guaranteed to be durable, because it was written without an error or
        // a lost sync.
        let mut safe = None;
        for number in 1..=CHECKPOINTS {
            let lost =
                |store: &FaultyStore| store.fault_counts().get(&StoreFault::LostSync).copied().unwrap_or(0);
            let before = lost(&store);
            if write(&*store, number, &slice_specs()).is_ok() && lost(&store) == before {
                safe = Some(number);
            }
            if rng.below(4) == 0 {
                store.crash();
            }
            let number = assert_matches_oracle(&store, &whole, seed);
            assert!(number >= safe, "seed {seed}: {safe:?} was durable, {number:?} is found");
        }
        store.crash();
        assert!(assert_matches_oracle(&store, &whole, seed) >= safe, "seed {seed}");
        for (fault, times) in store.fault_counts() {
            *seen.entry(format!("{fault:?}")).or_insert(0) += times;
        }
        let (valid, skipped) = oracle(&store, &whole);
        *seen.entry(format!("sound {}", valid.is_some())).or_insert(0) += 1;
        *seen.entry(format!("skipped {}", skipped.len().min(2))).or_insert(0) += 1;
    }
    // The test is meaningful only if every case occurred often enough.
    for case in ["Full", "ReadOnly", "Torn", "LostSync", "sound true", "skipped 0", "skipped 1", "skipped 2"]
    {
        assert!(seen.get(case).is_some_and(|&times| times >= 20), "{case}: {seen:?}");
    }
}

#[test]
fn faults_are_deterministic_per_seed() {
    let simulate = |seed: u64| {
        let store = FaultyStore::new(seed);
        StoreFault::ALL.iter().for_each(|&fault| store.set_rate(fault, 150));
        let mut results = Vec::new();
        for number in 1..=CHECKPOINTS {
            results.push(write(&store, number, &slice_specs()).map_err(|error| error.to_string()));
            store.crash();
        }
        let read: Vec<Result<Vec<u8>, StoreError>> =
            store.files().keys().map(|file| store.read(file)).collect();
        (results, read, store.files(), store.fault_counts())
    };
    for seed in 0..50 {
        assert_eq!(simulate(seed), simulate(seed), "seed {seed}");
    }
    assert!((0..50).any(|seed| simulate(seed) != simulate(seed + 1)));
}

#[test]
fn bit_flip_during_read_never_returns_wrong_data() {
    let mut noticed = 0;
    for seed in 0..300 {
        let store = Arc::new(FaultyStore::new(seed));
        write(&*store, 1, &slice_specs()).unwrap();
        let shared: Arc<dyn Store> = store.clone();
        let checkpoint = Checkpoint::open(&shared, 1).unwrap();
        store.set_rate(StoreFault::FlippedBit, 500);
        for cut in slice_specs() {
            let mut out = vec![0.0; cut.len as usize];
            match checkpoint.read(&cut.variable, TensorKind::Parameters, cut.start, &mut out) {
                Ok(_) => {
                    assert_eq!(
                        bits(&out),
                        bits(&expected_floats(1, &cut.variable, TensorKind::Parameters, cut.start, cut.len))
                    )
                }
                Err(damage) => {
                    assert!(matches!(damage, CheckpointError::Checksum { .. }), "{damage}");
                    noticed += 1;
                }
            }
        }
        if let (Some(checkpoint), _) = latest_valid(&shared).unwrap() {
            store.heal();
            assert_contents(&checkpoint, &slice_specs());
        }
    }
    assert!(noticed > 100, "{noticed}");
}

#[test]
fn each_fault_has_its_documented_effect() {
    let store = FaultyStore::new(3);
    let failed = |result: Result<(), StoreError>| match result {
        Err(StoreError::Failed { kind, .. }) => kind,
        other => panic!("{other:?}"),
    };
    store.inject(StoreFault::Full);
    assert_eq!(failed(store.put("a/b", &[b"x"])), std::io::ErrorKind::StorageFull);
    assert!(store.files().is_empty());
    store.put("a/b", &[b"old"]).unwrap();
    store.inject(StoreFault::ReadOnly);
    assert_eq!(failed(store.delete("a/b")), std::io::ErrorKind::ReadOnlyFilesystem);
    assert_eq!(store.read("a/b").unwrap(), b"old");
    store.inject(StoreFault::Torn);
    failed(store.put("a/b", &[b"n", b"ew"]));
    assert!([&b""[..], b"n", b"ne"].contains(&&*store.read("a/b").unwrap()));
    // A queued fault waits for an operation that it applies to.
    store.inject(StoreFault::FlippedBit);
    store.put("a/b", &[b"whole"]).unwrap();
    let read = store.read("a/b").unwrap();
    let flipped: u32 = read.iter().zip(b"whole").map(|(a, b)| (a ^ b).count_ones()).sum();
    assert_eq!(flipped, 1);
    assert_eq!(store.read("a/b").unwrap(), b"whole");
    store.inject(StoreFault::Unreadable);
    assert!(store.list().is_err());
}

#[test]
fn crash_preserves_synced_changes_and_may_lose_any_other() {
    let mut outcomes = BTreeMap::new();
    for seed in 0..400 {
        let store = FaultyStore::new(seed);
        store.put("a/first", &[b"old"]).unwrap();
        store.inject(StoreFault::LostSync);
        store.put("a/first", &[b"new!"]).unwrap();
        store.inject(StoreFault::LostSync);
        store.put("a/later", &[b"later"]).unwrap();
        store.put("a/safe", &[b"safe"]).unwrap();
        store.inject(StoreFault::LostSync);
        store.delete("a/safe").unwrap();
        store.put("a/last", &[b"last"]).unwrap();
        assert_eq!(store.read("a/first").unwrap(), b"new!");
        store.crash();
        let files = store.files();
        assert_eq!(files["a/last"], b"last");
        let first = &files["a/first"];
        assert!(first == b"old" || b"new!".starts_with(first), "{first:?}");
        let kind = |file: Option<&Vec<u8>>, whole: &[u8]| match file {
            None => "lost",
            Some(bytes) if bytes == whole => "kept",
            Some(bytes) if whole.starts_with(bytes) => "cut",
            Some(_) => "older",
        };
        let outcome = (
            kind(files.get("a/first"), b"new!"),
            kind(files.get("a/later"), b"later"),
            kind(files.get("a/safe"), b"safe"),
        );
        *outcomes.entry(outcome).or_insert(0) += 1;
        // A second crash does not change the outcome of the first.
        store.crash();
        assert_eq!(store.files(), files);
    }
    for outcome in [
        ("older", "kept", "kept"),
        ("kept", "lost", "lost"),
        ("cut", "kept", "lost"),
        ("kept", "cut", "kept"),
    ] {
        assert!(outcomes.contains_key(&outcome), "{outcome:?} of {outcomes:?}");
    }
    assert!(!outcomes.keys().any(|(.., safe)| *safe == "cut"), "{outcomes:?}");
}

#[test]
fn failed_prune_leaves_no_damaged_checkpoint() {
    for fails_at in 0..8 {
        let store = store_with_checkpoints(1..=4, &slice_specs());
        let shared: Arc<dyn Store> =
            InstrumentedStore::failing(store.clone(), StoreFault::ReadOnly, fails_at);
        assert!(Pruner::default().prune(&shared, 2, None).is_err(), "{fails_at}");
        for listed in list(&*store).unwrap() {
            assert!(!matches!(listed.condition, CheckpointCondition::Damaged(_)), "{listed:?}");
        }
        assert_eq!(find_latest(&store).0.unwrap().manifest().number, 4);
        // The next prune completes the removal.
        let shared: Arc<dyn Store> = store.clone();
        Pruner::default().prune(&shared, 2, None).unwrap();
        let numbers: Vec<u64> = list(&*store).unwrap().into_iter().map(|listed| listed.number).collect();
        assert_eq!(numbers, [3, 4]);
    }
}

#[test]
fn prune_partly_undone_by_crash_hides_no_checkpoint() {
    let whole = intact_files();
    for seed in 0..300 {
        let store = Arc::new(FaultyStore::new(seed));
        (1..=4).for_each(|number| write(&*store, number, &slice_specs()).unwrap());
        store.set_rate(StoreFault::LostSync, 700);
        let shared: Arc<dyn Store> = store.clone();
        assert_eq!(Pruner::default().prune(&shared, 1, None).unwrap(), [1, 2, 3]);
        store.crash();
        assert_eq!(assert_matches_oracle(&store, &whole, seed), Some(4));
        store.heal();
        Pruner::default().prune(&shared, 1, None).unwrap();
        assert!(store.files().keys().all(|file| file.starts_with(&directory_name(4))), "seed {seed}");
    }
}
