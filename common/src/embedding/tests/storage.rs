//! Tests snapshots and memory usage.

use std::collections::BTreeMap;

use super::*;
use crate::embedding::record;
use crate::embedding::record_map::RecordMap;
use crate::rng::{Rng, RngPurpose};

#[test]
fn a_record_map_and_its_clones_behave_like_separate_maps() {
    for seed in 0..40 {
        let (mut rng, ids) = (Rng::new(seed, RngPurpose::Simulation(0)), 4 << (seed % 8));
        let mut maps = vec![(RecordMap::new(3), BTreeMap::new())];
        for value in 1..3000 {
            let chosen = rng.below(maps.len() as u64) as usize;
            let (has_clones, (map, expected)) = (maps.len() > 1, &mut maps[chosen]);
            match rng.below(200) {
                0 => {
                    map.retain(|stored| stored[2] % 3 > 0);
                    expected.retain(|_, value| *value % 3 > 0);
                }
                1..4 => maps.extend_from_within(chosen..=chosen),
                4..9 if has_clones => drop(maps.remove(chosen)),
                9..20 => {
                    let mut found = Vec::from_iter(map.iter().map(|stored| (record::id(stored), stored[2])));
                    found.sort_unstable();
                    assert_eq!(
                        (map.len(), found),
                        (expected.len(), Vec::from_iter(expected.clone())),
                        "seed {seed}"
                    );
                }
                _ => {
                    let id = rng.below(ids).rotate_right(2);
                    let before = expected.insert(id, value);
                    assert_eq!(map.get(id).map(|stored| stored[2]), before, "seed {seed}");
                    let (stored, is_new) = map.entry(id);
                    assert_eq!((stored[2], is_new), (before.unwrap_or(0), before.is_none()), "seed {seed}");
                    stored[2] = value;
                }
            }
        }
    }
}

#[test]
fn a_large_table_takes_at_most_30_percent_more_than_its_rows() {
    // Memory usage depends on the number of rows per bucket. These buckets are as full as those of tables
    // with 1 to 16 million rows.
    let (buckets, batch) = (16, 4000);
    let plain = [1, 8, 64].map(|dim| (dim, None));
    for optimizer in all_optimizers(0.0) {
        for (dim, expire_after) in plain.into_iter().chain([(8, Some(1000))]) {
            let mut table =
                empty_table(&TableSpec { buckets: Some(buckets), expire_after, ..spec(dim, optimizer) });
            let raw = (4 * (dim as usize + optimizer.state_len(dim as usize)) + 16) as f64;
            for rows in (1..=16).map(|steps| steps * batch) {
                step(&mut table, &Vec::from_iter(rows - batch..rows));
                let per_row = table.bytes() as f64 / rows as f64;
                assert!(
                    (raw - 8.0..=1.3 * raw).contains(&per_row),
                    "{per_row} bytes for each of {rows} rows: {:?}",
                    table.spec()
                );
            }
        }
    }
}

#[test]
fn expiry_and_the_row_limit_bound_the_memory_for_ever_new_ids() {
    for (expire_after, max_rows) in [(Some(20), None), (None, Some(2000))] {
        for admit_after in [1, 2] {
            let mut table = empty_table(&TableSpec {
                buckets: Some(16),
                admit_after,
                expire_after,
                max_rows,
                ..spec(1, SGD)
            });
            for first in (0..30_000).step_by(100) {
                step(&mut table, &Vec::from_iter(first..first + 100));
                assert!(table.bytes() < 2000 * 50, "{} bytes: {:?}", table.bytes(), table.spec());
            }
        }
    }
}
