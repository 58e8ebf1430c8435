//! Tests initial rows, admission, expiry and the row limit.

use std::collections::BTreeSet;

use super::*;

#[test]
fn initial_values_never_repeat_across_ids_tables_or_seeds() {
    let (ids, mut rows) = (Vec::from_iter((1..500).flat_map(|id| [id, id << 32])), Vec::new());
    for (name, run_seed) in [("user", 1), ("item", 1), ("item", 2)] {
        let spec = TableSpec { name: name.into(), ..spec(4, SGD) };
        rows.extend(Table::unsharded(spec.clone(), spec.default_seed(run_seed), 0).lookup(&ids));
    }
    let pairs = BTreeSet::from_iter(rows.windows(2).map(|pair| (pair[0].to_bits(), pair[1].to_bits())));
    assert_eq!(pairs.len(), rows.len() - 1);
    for start in [-0.5, -0.25, 0.0, 0.25] {
        let fraction =
            rows.iter().filter(|&x| (start..start + 0.25).contains(x)).count() as f32 / rows.len() as f32;
        assert!((fraction - 0.25).abs() < 0.02, "{fraction} of the elements are in the quarter from {start}");
    }
}

#[test]
fn buckets_and_initial_values_stay_compatible_with_saved_tables() {
    let spec = TableSpec::new("item", 3, 1.0, SGD);
    assert_eq!([0, 42, u64::MAX].map(|id| spec.bucket_of(id)), [3618, 3037, 3661]);
    assert_eq!(
        empty_table(&spec).lookup(&[42]),
        [5_694_259, 1_666_870, 7_807_253].map(|units| units as f32 / (1 << 23) as f32)
    );
}

#[test]
fn the_first_gradient_is_applied_to_the_row_that_was_looked_up() {
    let mut table = empty_table(&spec(3, SGD));
    let initial = table.lookup(&[42]);
    assert!(!initial.contains(&0.0));
    step(&mut table, &[1, 42]);
    assert_eq!(table.lookup(&[42]), Vec::from_iter(initial.iter().map(|w| w - LEARNING_RATE)));
}

#[test]
fn an_id_is_admitted_in_the_nth_step_that_contains_it() {
    let mut table = empty_table(&TableSpec { admit_after: 3, ..spec(1, SGD) });
    let initial = table.lookup(&[5])[0];
    for ids in [&[5][..], &[], &[5]] {
        step(&mut table, ids);
        assert_eq!((table.lookup(&[5])[0], table.stored_rows()), (initial, 0));
    }
    step(&mut table, &[5]);
    assert_eq!((table.lookup(&[5])[0], table.count(RecordKind::Candidate)), (initial - LEARNING_RATE, 0));
}

#[test]
fn an_expired_id_that_returns_behaves_like_a_new_id() {
    for optimizer in all_optimizers(0.0) {
        for (admit_after, has_snapshot) in [(1, false), (1, true), (3, false), (3, true)] {
            let spec = TableSpec { admit_after, expire_after: Some(2), ..spec(3, optimizer) };
            let mut table = empty_table(&spec);
            // With admission, id 1 gets a row and id 2 remains a candidate.
            [&[1][..], &[1, 2], &[1, 2], &[]].iter().for_each(|ids| step(&mut table, ids));
            assert!(columns(&table).ids.contains(&1), "row 1 should not expire until the next step");
            step(&mut table, &[]);
            // The sweep skips buckets that a snapshot shares, so the expired records stay in memory.
            let _snapshot = has_snapshot.then(|| table.snapshot());
            let mut fresh = Table::unsharded(spec, SEED, table.step());
            for _ in 0..5 {
                assert_eq!(
                    (table.lookup(&[1, 2]), columns(&table)),
                    (fresh.lookup(&[1, 2]), columns(&fresh))
                );
                step(&mut table, &[1, 2]);
                step(&mut fresh, &[1, 2]);
            }
        }
    }
}

#[test]
fn the_least_recently_updated_row_is_evicted_and_then_the_lowest_id() {
    let mut table = empty_table(&TableSpec { max_rows: Some(3), ..spec(1, SGD) });
    for (ids, remaining) in [(&[7, 8, 9][..], [7, 8, 9]), (&[1, 7], [1, 7, 9]), (&[2], [1, 2, 7])] {
        step(&mut table, ids);
        assert_eq!(columns(&table).ids, remaining);
    }
}

#[test]
fn eviction_cannot_race_with_a_lookup() {
    let mut table = empty_table(&TableSpec { max_rows: Some(2), ..spec(3, SGD) });
    let initial = table.lookup(&[1, 2]);
    step(&mut table, &[1, 2]);
    // Other threads read only snapshots, and a restarted worker reads the previous step.
    let (trained, snapshot) = (table.lookup(&[1, 2]), table.snapshot());
    table.retain_previous();
    step(&mut table, &[3, 4]);
    assert_eq!(table.lookup(&[1, 2]), initial);
    assert_eq!(snapshot.lookup(&[1, 2]), trained);
    assert_eq!(table.lookup_previous(&[1, 2]), trained);
}
