//! Tests the routing of ids to shards, and the rejection of invalid input.

use super::*;
use crate::embedding::{DIM_MAX, Lookup, Tables, route_gradients, sum_duplicates};
use crate::ids::{ShardId, TableId};
use crate::wire::{RowGradients, RowRequest, TableBlock};

fn shard_tables(spec: &TableSpec, shard: ShardId, shards: u32) -> Tables {
    Tables::from_iter([(TableId(0), Table::new(spec.clone(), spec.buckets_of(shard, shards), SEED, 0))])
}

#[test]
fn every_bucket_has_one_owner() {
    for (buckets, shards) in [(1, 5), (7, 3), (4096, 5), (4096, 4096)] {
        let spec = TableSpec { buckets: Some(buckets), ..spec(1, SGD) };
        assert!((0..shards).flat_map(|shard| spec.buckets_of(ShardId(shard), shards)).eq(0..buckets));
        assert!(
            (0..10_000)
                .all(|id| spec.buckets_of(spec.shard_of(id, shards), shards).contains(&spec.bucket_of(id)))
        );
    }
}

#[test]
fn repeated_ids_are_summed_in_order_of_occurrence() {
    assert_eq!(sum_duplicates(&[9, 9, 2, 9], &[1e8, -1e8, 5.0, 1.0], 1), (vec![2, 9], vec![5.0, 1.0]));
}

#[test]
fn a_large_lookup_is_split_and_reassembled() {
    let specs = [TableSpec { buckets: Some(4), ..spec(DIM_MAX, SGD) }];
    let ids = Vec::from_iter((0..60).map(|place| place * 7 % 50));
    let lookup = Lookup::new(&specs, 2, &[(TableId(0), &ids)]).unwrap();
    let replies = [ShardId(0), ShardId(1)].map(|shard| {
        let tables = shard_tables(&specs[0], shard, 2);
        let requests = lookup.requests(shard).iter();
        Vec::from_iter(
            requests.flat_map(|(request, _)| tables.check_request(request).unwrap().lookup(&request.ids)),
        )
    });
    assert_eq!(replies[0].len() + replies[1].len(), 50 * DIM_MAX as usize, "each id is requested once");
    assert!(lookup.assemble(&replies) == [empty_table(&specs[0]).lookup(&ids)]);
    let unsplit = RowRequest { table: TableId(0), ids: (0..17).collect() };
    assert!(
        shard_tables(&specs[0], ShardId(0), 1)
            .check_request(&unsplit)
            .unwrap_err()
            .contains("over the limit")
    );
}

#[test]
fn malformed_gradients_and_blocks_are_rejected() {
    let specs = [TableSpec { buckets: Some(2), ..spec(2, SGD) }];
    let tables = shard_tables(&specs[0], ShardId(0), 2);
    let (own, foreign): (Vec<u64>, Vec<u64>) = (0..20).partition(|&id| specs[0].bucket_of(id) == 0);
    let rows = |table, ids: &[u64], floats| RowGradients {
        table: TableId(table),
        learning_rate: None,
        ids: ids.to_vec(),
        gradients: vec![0.0; floats],
    };
    assert_eq!(tables.check_gradients(&[rows(0, &own[..2], 4)]), Ok(()));
    for (gradients, problem, can_be_routed) in [
        (vec![rows(1, &[], 0)], "the model has no", false),
        (vec![rows(0, &[], 0); 2], "must be distinct", false),
        (vec![rows(0, &own[..2], 3)], "3 elements, expected 4", false),
        (vec![rows(0, &[own[1], own[0]], 4)], "ascending", true),
        (vec![rows(0, &[own[0], own[0]], 4)], "distinct", true),
        (vec![rows(0, &foreign[..1], 2)], "another shard", true),
    ] {
        assert!(tables.check_gradients(&gradients).unwrap_err().contains(problem), "{problem}");
        assert_eq!(route_gradients(&specs, 2, gradients).is_ok(), can_be_routed, "{problem}");
    }
    let is_valid = |(table, words)| {
        TableBlock::Records { kind: RecordKind::Row, words: vec![0; words] }
            .check(&specs, TableId(table))
            .is_ok()
    };
    assert_eq!([(0, 8), (0, 7), (1, 8)].map(is_valid), [true, false, false]);
}
