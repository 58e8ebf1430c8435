//! Tests listing and pruning checkpoints.

use std::sync::Arc;

use windlass_checkpoint::{
    CheckpointCondition, CheckpointError, CheckpointSummary, Pruner, SkippedCheckpoint, Store, latest_valid,
    list, manifest_file, shard_file,
};

use crate::faults::FaultyStore;
use crate::support::{InstrumentedStore, small_layout, store_with_checkpoints, write, write_shards};

fn store_with(numbers: &[u64]) -> Arc<FaultyStore> {
    store_with_checkpoints(numbers.iter().copied(), &small_layout())
}

fn listed_numbers(store: &FaultyStore) -> Vec<u64> {
    list(store).unwrap().into_iter().map(|listed| listed.number).collect()
}

#[test]
fn list_reflects_manifests() {
    let store = store_with(&[1, 2, 3, 100_000_000]);
    write_shards(&*store, 7, &small_layout()).unwrap();
    store.tamper(&manifest_file(2), |bytes| bytes[0] = b'W');
    store.delete(&shard_file(3, 1)).unwrap();
    store.put("checkpoint-9/manifest", &[b"not ours"]).unwrap();
    store.put("notes/manifest", &[b"not ours"]).unwrap();
    let listed = list(&*store).unwrap();
    let bytes = (0..2).map(|shard| store.files()[&shard_file(1, shard)].len() as u64).sum();
    let summary = CheckpointSummary {
        files: 2,
        bytes,
        written_at_us: 1_700_000_000_000_001,
        lineage: 2,
        examples: 100,
        steps: 10,
        rounds: 1,
    };
    assert_eq!((listed[0].number, &listed[0].condition), (1, &CheckpointCondition::Complete(summary)));
    assert!(
        matches!(&listed[1].condition, CheckpointCondition::Damaged(CheckpointError::Malformed { file, .. }) if *file == manifest_file(2))
    );
    assert_eq!(
        listed[2].condition,
        CheckpointCondition::Damaged(CheckpointError::Missing { file: shard_file(3, 1) })
    );
    assert_eq!((listed[3].number, &listed[3].condition), (7, &CheckpointCondition::Unfinished { files: 2 }));
    assert_eq!(listed.iter().map(|listed| listed.number).collect::<Vec<_>>(), [1, 2, 3, 7, 100_000_000]);
    let shared: Arc<dyn Store> = store;
    assert_eq!(latest_valid(&shared).unwrap().0.unwrap().manifest().number, 100_000_000);
}

#[test]
fn directory_without_manifest_is_skipped_silently() {
    let store = store_with(&[1]);
    write_shards(&*store, 2, &small_layout()).unwrap();
    let shared: Arc<dyn Store> = store;
    let (found, skipped) = latest_valid(&shared).unwrap();
    assert_eq!((found.unwrap().manifest().number, skipped), (1, vec![]));
    let empty: Arc<dyn Store> = Arc::new(FaultyStore::new(0));
    assert!(matches!(latest_valid(&empty), Ok((None, skipped)) if skipped.is_empty()));
}

#[test]
fn skipped_checkpoints_are_reported_latest_first() {
    let store = store_with(&[1, 2, 3, 4]);
    store.tamper(&shard_file(4, 0), |bytes| bytes.truncate(100));
    let length = store.files()[&shard_file(3, 0)].len() as u64;
    store.delete(&shard_file(3, 1)).unwrap();
    let shared: Arc<dyn Store> = store;
    let (found, skipped) = latest_valid(&shared).unwrap();
    assert_eq!(found.unwrap().manifest().number, 2);
    let cut = CheckpointError::Length { file: shard_file(4, 0), found: 100, expected: length };
    let missing = CheckpointError::Missing { file: shard_file(3, 1) };
    assert_eq!(
        skipped,
        [
            SkippedCheckpoint { number: 4, reason: cut.clone() },
            SkippedCheckpoint { number: 3, reason: missing }
        ]
    );
    assert_eq!(
        cut.to_string(),
        format!("checkpoint-00000004/shard-000.safetensors has 100 bytes, expected {length}")
    );
}

#[test]
fn only_valid_checkpoints_count_as_retained() {
    let pruned = |keep, running| {
        let store = store_with(&[1, 2, 3, 5, 6]);
        write_shards(&*store, 4, &small_layout()).unwrap();
        store.tamper(&shard_file(2, 0), |bytes| bytes[280] ^= 1);
        store.tamper(&shard_file(6, 0), |bytes| bytes[280] ^= 1);
        let shared: Arc<dyn Store> = store.clone();
        let gone = Pruner::default().prune(&shared, keep, running).unwrap();
        let left = listed_numbers(&store);
        assert!([&gone[..], &left].concat().len() == 6, "{gone:?} {left:?}");
        (gone, left)
    };
    // Checkpoints 2 and 6 are damaged, and checkpoint 4 is unfinished.
    assert_eq!(pruned(1, None), (vec![1, 3, 4], vec![2, 5, 6]));
    assert_eq!(pruned(2, None), (vec![1, 4], vec![2, 3, 5, 6]));
    assert_eq!(pruned(3, None), (vec![4], vec![1, 2, 3, 5, 6]));
    assert_eq!(pruned(9, None), (vec![4], vec![1, 2, 3, 5, 6]));
    assert_eq!(pruned(0, None), pruned(1, None));
    // The checkpoint in progress and all newer ones are left untouched.
    assert_eq!(pruned(1, Some(4)), (vec![1], vec![2, 3, 4, 5, 6]));
    assert_eq!(pruned(2, Some(7)), (vec![1, 4], vec![2, 3, 5, 6]));
}

#[test]
fn pruner_does_not_reread_verified_checkpoints() {
    let watched = InstrumentedStore::new();
    let store: Arc<dyn Store> = watched.clone();
    let mut pruner = Pruner::default();
    for number in 1..=2 {
        write(&*store, number, &small_layout()).unwrap();
    }
    pruner.prune(&store, 2, None).unwrap();
    let shards = |reads: std::collections::BTreeMap<String, u32>| {
        reads.keys().filter(|file| !file.ends_with("manifest")).count()
    };
    assert_eq!(shards(watched.take_read_counts()), 4);
    for number in 3..=6 {
        write(&*store, number, &small_layout()).unwrap();
        pruner.record_written(number);
        assert_eq!(pruner.prune(&store, 2, None).unwrap(), [number - 2]);
        assert_eq!(shards(watched.take_read_counts()), 0);
    }
    // A missing file is still detected in a checkpoint that is already marked as valid.
    store.delete(&shard_file(6, 0)).unwrap();
    write(&*store, 7, &small_layout()).unwrap();
    pruner.record_written(7);
    assert_eq!(pruner.prune(&store, 2, None).unwrap(), [0_u64; 0]);
    assert_eq!(listed_numbers(&watched.store), [5, 6, 7]);
}
