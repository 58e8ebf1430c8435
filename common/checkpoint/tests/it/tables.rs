//! The embedding tables of a checkpoint: restoring, resharding, damage and export.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use safetensors::tensor::{Dtype, TensorView};
use windlass_checkpoint::{
    ByteSource, Checkpoint, CheckpointError, ShardFile, Store, TablesReader, latest_valid, manifest_file,
    write_manifest, write_rows, write_shard,
};
use windlass_common::embedding::{RecordKind, RowOptimizer, Table, TableSpec};
use windlass_common::ids::{ShardId, TableId};
use windlass_common::optimizer::{Adam, Sgd};
use windlass_common::rng::{Rng, RngPurpose};

use crate::faults::FaultyStore;
use crate::support::{manifest, slice_spec, store_with_checkpoints, write_shards};

fn specs() -> [TableSpec; 2] {
    let user = TableSpec::new("user", 3, 0.5, RowOptimizer::Adam(Adam::default()));
    let item = TableSpec::new("item", 1, 0.5, RowOptimizer::Sgd(Sgd::default()));
    [
        TableSpec { buckets: Some(7), admit_after: 2, expire_after: Some(4), ..user },
        TableSpec { buckets: Some(1), max_rows: Some(12), expire_after: Some(2), ..item },
    ]
}

/// Updates a random subset of 40 ids, and returns that subset.
fn step(table: &mut Table) -> Vec<u64> {
    let mut rng = Rng::new(table.seed(), RngPurpose::Simulation(table.step()));
    let ids = Vec::from_iter((u64::MAX - 39..=u64::MAX).filter(|_| rng.below(5) == 0));
    let gradients = Vec::from_iter(table.lookup(&ids).iter().map(|w| w - rng.unit() as f32));
    table.update(&ids, &gradients, 0.1);
    ids
}

fn trained(steps: u64) -> [Table; 2] {
    specs().map(|spec| {
        let mut table = Table::unsharded(spec.clone(), spec.default_seed(1), 0);
        (0..steps).for_each(|_| drop(step(&mut table)));
        table
    })
}

fn part(table: &Table, shard: u32, shards: u32) -> Table {
    table.snapshot_buckets(table.spec().buckets_of(ShardId(shard), shards))
}

/// Writes checkpoint 2, after a checkpoint without tables. Only shard 0 has dense parameters.
fn save(tables: &[Table], shards: u32) -> (Arc<FaultyStore>, Checkpoint) {
    save_each(&vec![tables; shards as usize])
}

/// Writes a checkpoint like `save`, but takes each shard's part from a separate set of tables.
fn save_each(shard_tables: &[&[Table]]) -> (Arc<FaultyStore>, Checkpoint) {
    let shards = shard_tables.len() as u32;
    let dense = [slice_spec(0, "w", 0, 1)];
    let store = store_with_checkpoints([1], &dense);
    let mut files = write_shards(&*store, 2, &dense).unwrap();
    files.extend(
        (1..shards).map(|shard| write_shard(&*store, 2, shard, &[], &[], ByteSource::Memory(&[])).unwrap()),
    );
    for (ShardFile { shard, rows, .. }, tables) in files.iter_mut().zip(shard_tables) {
        let parts = Vec::from_iter(tables.iter().map(|table| part(table, *shard, shards)));
        *rows = write_rows(&*store, 2, *shard, parts.iter().map(Into::into).collect()).unwrap();
    }
    write_manifest(&*store, &manifest(2, files)).unwrap();
    let checkpoint = Checkpoint::open(&(store.clone() as Arc<dyn Store>), 2).unwrap();
    checkpoint.verify().unwrap();
    (store, checkpoint)
}

#[test]
fn tables_are_restored_on_any_number_of_shards() {
    for (steps, writers) in [(0, 2), (10, 1), (10, 2), (10, 5), (10, 9)] {
        let tables = trained(steps);
        let (_, checkpoint) = save(&tables, writers);
        for (shard, shards) in
            [1, 2, 5, 9].into_iter().flat_map(|shards| (0..shards).map(move |shard| (shard, shards)))
        {
            let restored = checkpoint.read_tables(&specs(), ShardId(shard), shards).unwrap();
            let expected =
                tables.iter().flat_map(|table| Vec::from_iter(part(table, shard, shards).blocks()));
            assert!(
                restored.blocks().map(|(_, block)| block).eq(expected),
                "shard {shard} of {shards}, from {writers}"
            );
        }
    }
}

#[test]
fn shards_with_unequal_steps_keep_them_and_take_the_latest_when_resharded() {
    let (_, checkpoint) = save_each(&[&trained(9), &trained(10), &trained(8)]);
    let steps = |shards| {
        let restored = |shard| checkpoint.read_tables(&specs(), ShardId(shard), shards).unwrap();
        Vec::from_iter((0..shards).map(|shard| restored(shard).get(TableId(0)).unwrap().step()))
    };
    assert_eq!((steps(3), steps(2)), (vec![9, 10, 8], vec![10, 10]));
}

#[test]
fn per_row_adam_state_survives_a_restore() {
    let restored = save(&trained(10), 2).1.read_tables(&specs(), ShardId(0), 1).unwrap();
    let mut table = restored.get(TableId(0)).unwrap().clone();
    (0..3).for_each(|_| drop(step(&mut table)));
    assert!(table.blocks().eq(trained(13)[0].blocks()));
}

#[test]
fn a_table_of_several_blocks_is_restored_and_exported() {
    let specs = [TableSpec { dim: 1000, admit_after: 1, ..specs()[0].clone() }];
    let ids = Vec::from_iter(0..2 * specs[0].layout().block_records(RecordKind::Row) as u64 + 1);
    let mut table = Table::unsharded(specs[0].clone(), 1, 0);
    table.update(&ids, &table.lookup(&ids), 0.1);
    let (checkpoint, file) = (save(&[table.snapshot()], 1).1, tempfile::NamedTempFile::new().unwrap());
    let restored = checkpoint.read_tables(&specs, ShardId(0), 1).unwrap();
    assert!(restored.get(TableId(0)).unwrap().blocks().eq(table.blocks()));
    checkpoint.export_tables(&specs, file.path()).unwrap();
    assert!(
        TablesReader::open(file.path()).unwrap().load(&specs[0]).unwrap().lookup(&ids) == table.lookup(&ids)
    );
}

#[test]
fn damaged_truncated_or_missing_row_file_is_detected() {
    let (store, checkpoint) = save(&trained(10), 2);
    let (name, directory) =
        (&checkpoint.manifest().files[1].rows.as_ref().unwrap().name, tempfile::tempdir().unwrap());
    let noticed = || {
        let damage = checkpoint.read_tables(&specs(), ShardId(1), 2).unwrap_err();
        assert!(damage.to_string().starts_with(name), "{damage}");
        assert_eq!(latest_valid(&(store.clone() as Arc<dyn Store>)).unwrap().0.unwrap().manifest().number, 1);
        checkpoint.export_tables(&specs(), &directory.path().join("export")).unwrap_err();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0, "a failed export leaves no file");
        checkpoint.read_tables(&specs(), ShardId(0), 2).expect("shard 0 does not need the file");
        damage
    };
    let valid = store.read(name).unwrap();
    assert!(valid.len() > 100);
    for index in 0..valid.len() {
        store.tamper(name, |bytes| bytes[index] ^= 1 << (index % 8));
        assert!(matches!(noticed(), CheckpointError::Checksum { .. }));
        store.tamper(name, |bytes| bytes.truncate(index));
        assert!(matches!(noticed(), CheckpointError::Length { .. }));
        store.tamper(name, |bytes| bytes.clone_from(&valid));
    }
    store.tamper(name, |bytes| bytes.push(0));
    assert!(matches!(noticed(), CheckpointError::Length { .. }));
    store.delete(name).unwrap();
    assert!(matches!(noticed(), CheckpointError::Missing { .. }));
}

#[test]
fn only_a_checkpoint_with_tables_has_format_3() {
    let (store, prefix) = (save(&trained(1), 1).0, "windlass checkpoint ".len());
    for (number, format) in [(1, b'2'), (2, b'3')] {
        assert_eq!(store.read(&manifest_file(number)).unwrap()[prefix], format);
        store.tamper(&manifest_file(number), |bytes| bytes[prefix] ^= 1);
        assert!(Checkpoint::open(&(store.clone() as Arc<dyn Store>), number).is_err());
    }
}

#[test]
fn a_checkpoint_with_other_tables_or_missing_buckets_is_rejected() {
    let ((_, checkpoint), [user, item]) = (save(&trained(10), 3), specs());
    for other in [
        vec![user.clone()],
        vec![TableSpec { dim: 4, ..user.clone() }, item.clone()],
        vec![TableSpec { buckets: Some(8), ..user }, item],
    ] {
        assert!(
            matches!(checkpoint.read_tables(&other, ShardId(0), 1), Err(CheckpointError::Malformed { .. })),
            "{other:?}"
        );
    }
    for shard in 0..3 {
        let mut manifest = checkpoint.manifest().clone();
        manifest.files[shard].rows = None;
        assert!(manifest.merged_table_entries(&specs()).unwrap_err().to_string().contains("do not cover"));
    }
}

#[test]
fn an_export_contains_no_expired_or_evicted_rows() {
    let (mut tables, file) = (trained(0), tempfile::NamedTempFile::new().unwrap());
    let (mut last_steps, mut evicted, mut unswept) = (BTreeMap::new(), 0, 0);
    for now in 0..30 {
        save(&tables, 3).1.export_tables(&specs(), file.path()).unwrap();
        let bytes = fs::read(file.path()).unwrap();
        let export = safetensors::SafeTensors::deserialize(&bytes).unwrap();
        let ids = Vec::from_iter(last_steps.keys().copied());
        assert_eq!(export.tensor("item.ids").unwrap().data(), bytemuck::cast_slice::<u64, u8>(&ids));
        assert_eq!(
            export.tensor("item.weight").unwrap().data(),
            bytemuck::cast_slice::<f32, u8>(&tables[1].lookup(&ids))
        );
        unswept += tables[1].stored_rows() - ids.len() as u64;

        if now % 5 == 4 {
            // A step without ids evicts nothing, so the rows that expire stay in memory.
            tables[1].update(&[], &[], 0.1);
        } else {
            last_steps.extend(step(&mut tables[1]).into_iter().map(|id| (id, now)));
        }
        last_steps.retain(|_, last| now - *last < 2);
        while last_steps.len() > 12 {
            let (_, oldest) = last_steps.iter().map(|(&id, &last)| (last, id)).min().unwrap();
            last_steps.remove(&oldest);
            evicted += 1;
        }
    }
    assert!(evicted > 0 && unswept > 0, "{evicted} rows were evicted, and {unswept} had expired in memory");
}

#[test]
fn a_loaded_export_has_the_same_rows_for_known_and_unknown_ids() {
    let (file, ids) = (tempfile::NamedTempFile::new().unwrap(), Vec::from_iter(u64::MAX - 50..=u64::MAX));
    for tables in [0, 1, 10].map(trained) {
        save(&tables, 5).1.export_tables(&specs(), file.path()).unwrap();
        let reader = TablesReader::open(file.path()).unwrap();
        tables.iter().for_each(|table| {
            assert_eq!(reader.load(table.spec()).unwrap().lookup(&ids), table.lookup(&ids))
        });
    }
}

#[test]
fn a_plain_weight_matrix_is_loaded_only_if_it_fits() {
    let ([user, item], file) = (specs(), tempfile::NamedTempFile::new().unwrap());
    let weight = TensorView::new(Dtype::F32, vec![3, 1], bytemuck::cast_slice(&[5.0_f32, 6.0, 7.0])).unwrap();
    let bytes = safetensors::serialize([("item.weight", weight)], None).unwrap();
    fs::write(file.path(), &bytes).unwrap();
    let load = |spec: &TableSpec| TablesReader::open(file.path())?.load(spec);
    assert_eq!(load(&item).unwrap().lookup(&[2, 0]), [7.0, 5.0]);
    for (spec, problem) in [
        (user, "lacks the tensor user.weight"),
        (TableSpec { dim: 2, ..item.clone() }, "shape [3, 2]"),
        (TableSpec { max_rows: Some(2), ..item.clone() }, "max_rows is 2"),
        (TableSpec { max_rows: Some(3), buckets: Some(64), ..item.clone() }, "eviction begins"),
    ] {
        assert!(load(&spec).unwrap_err().to_string().contains(problem), "{problem}");
    }
    for len in 0..bytes.len() {
        fs::write(file.path(), &bytes[..len]).unwrap();
        assert!(load(&item).is_err(), "a file of {len} bytes is loaded");
    }
}
