//! Tests the replication of embedding tables, including those that a worker publishes.

use windlass_common::embedding::{RowOptimizer, Table, TableSpec};
use windlass_common::wire::{Reject, RowRequest};

use super::*;
use crate::shard::Upload;

fn plan_with_table(mode: Mode) -> Plan {
    let (mut plan, spec) = (plan(mode), TableSpec::new("item", 2, 0.5, RowOptimizer::Adam(Adam::default())));
    plan.model.tables.push(TableSpec {
        admit_after: 2,
        expire_after: Some(2),
        max_rows: Some(12),
        buckets: Some(4),
        ..spec
    });
    plan.check().unwrap();
    plan
}

/// The rows of the previous step and of the open one.
fn rows(shard: &Shard<Vec<f32>>) -> [Vec<f32>; 2] {
    let request = RowRequest { table: TableId(0), ids: owned_ids(shard.tables.get(TableId(0)).unwrap()) };
    [Step(shard.open_step.0.saturating_sub(1)), shard.open_step].map(|step| {
        match shard.lookup(WorkerId(0), step, &request) {
            Ok(Reply::Rows(rows)) => rows,
            other => panic!("{other:?}"),
        }
    })
}

pub(super) fn owned_ids(table: &Table) -> Vec<u64> {
    (0..20).filter(|&id| table.owns(id)).collect()
}

#[test]
fn standby_lookups_match_primary_regardless_of_sync_time() {
    for plan in modes().into_iter().take(3).map(plan_with_table) {
        for (seed, synced_after) in (0..20).flat_map(|seed| [(seed, 0), (seed, 30), (seed, 59)]) {
            let (pair, _) = simulate(&plan, seed, synced_after, 60);
            assert_eq!(
                rows(pair.standby.synced_shard().unwrap()),
                rows(&pair.primary),
                "{:?}, seed {seed}",
                plan.mode
            );
        }
    }
}

#[test]
fn a_published_table_replaces_that_of_the_standby_too() {
    let plan = plan_with_table(Mode::Sync { backup: 0 });
    let ((mut pair, _), mut effects) = (simulate(&plan, 1, 0, 60), Vec::new());
    let other = simulate(&plan, 2, 0, 60).0.primary;
    assert_ne!(rows(&pair.primary)[1], rows(&other)[1]);
    let upload =
        Upload { number: 1, slices: other.store.parameters(), state: None, tables: other.tables.snapshot() };
    pair.primary.handle_upload(SessionId(0), WorkerId(0), upload, &mut effects).unwrap();
    pair.primary.assign_upload(
        Time(0),
        (WorkerId(0), 1),
        Default::default(),
        Default::default(),
        &mut effects,
    );
    pair.replicate(&effects);
    assert_eq!(rows(pair.standby.synced_shard().unwrap())[1], rows(&other)[1]);
}

#[test]
fn a_push_with_invalid_rows_is_neither_applied_nor_replicated() {
    let ((mut pair, mut workload), mut effects) =
        (simulate(&plan_with_table(modes()[1].clone()), 1, 0, 30), Vec::new());
    let digest = pair.primary.digest();
    workload.plan.model.tables[0].dim += 1;
    workload.request(&mut pair.primary, 0, true, &mut effects);
    assert!(
        matches!(
            effects[..],
            [Effect::Reply { reply: Reply::Rejected { reason: Reject::InvalidRows { .. }, .. }, .. }]
        ),
        "{effects:?}"
    );
    assert_eq!(pair.primary.digest(), digest);
}
