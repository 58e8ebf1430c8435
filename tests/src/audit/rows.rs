//! Recomputes each shard's embedding tables from its records, and compares them with its lookups,
//! checkpoints, replicas and final tables.

use std::collections::BTreeMap;

use windlass_common::ids::{ShardId, Version};
use windlass_common::plan::Mode;
use windlass_common::wire::{Outcome, SettledPushRecord};

use super::assert_bitwise_eq;
use super::replay::{find_push, scale_by_staleness};
use crate::cluster::{History, HistoryEntry, RecordedLookup, RestoreSource, Run};
use crate::oracle::TableOracle;
use crate::sim::EventCounts;
use crate::tables::TableContents;

/// The pushes, lookups and table copies that a shard's history records for one version.
#[derive(Default)]
struct VersionObservations<'a> {
    /// The pushes whose update produced this version.
    pushes: Vec<&'a SettledPushRecord>,
    /// The embedding lookups whose rows must match this version.
    lookups: Vec<&'a RecordedLookup>,
    /// Copies of the tables, each with its purpose.
    copies: Vec<(&'static str, &'a [TableContents])>,
}

/// Asserts that lookups, checkpoints, standbys and final tables match the oracle. Returns the number of
/// comparisons of each kind.
pub(crate) fn assert_tables_match_replay(run: &Run) -> EventCounts {
    let mut counts = EventCounts::default();
    for (shard, history) in (0..).map(ShardId).zip(&run.histories) {
        let mut tables = TableOracle::all_from_plan(&run.plan);
        for (version, VersionObservations { mut pushes, lookups, copies }) in group_by_version(history) {
            pushes.sort_by_key(|record| record.worker);
            for (index, table) in tables.iter_mut().enumerate() {
                apply(run, shard, (index, table), &pushes);
            }
            for RecordedLookup { request, rows, .. } in lookups {
                let expected = tables[request.table.index()].lookup(&request.ids);
                assert_bitwise_eq(rows, &expected, &format!("a lookup at version {version} of {shard}"));
                counts.add("lookups", 1);
            }
            for (what, found) in copies {
                let expected = Vec::from_iter(tables.iter().map(TableOracle::contents));
                assert_eq!(found, expected, "{what} at version {version} of {shard}");
                counts.add(what, u64::from(found.iter().any(|table| !table.rows.is_empty())));
            }
        }
        tables.iter().for_each(|table| counts.merge(&table.counts));
    }
    counts
}

fn group_by_version(history: &History) -> BTreeMap<Version, VersionObservations<'_>> {
    let mut versions = BTreeMap::<_, VersionObservations<'_>>::new();
    for record in history.records() {
        if let Outcome::Applied { version, .. } = record.outcome {
            versions.entry(version).or_default().pushes.push(record);
        }
    }
    for entry in history.entries() {
        let (what, image) = match entry {
            HistoryEntry::Image(image) => ("tables in checkpoints", image),
            HistoryEntry::Restored { image: Some(image), from: RestoreSource::Checkpoint, .. } => {
                ("tables restored", image)
            }
            HistoryEntry::Restored { image: Some(image), from: RestoreSource::Primary, .. } => {
                ("tables of surviving primaries", image)
            }
            HistoryEntry::Restored { image: Some(image), from: RestoreSource::Standby, .. } => {
                ("tables of promoted standbys", image)
            }
            _ => continue,
        };
        versions.entry(image.state.version).or_default().copies.push((what, &image.tables));
    }
    for lookup in &history.lookups {
        versions.entry(lookup.version).or_default().lookups.push(lookup);
    }
    if let Some((version, tables)) = &history.final_tables {
        versions.entry(*version).or_default().copies.push(("final tables", tables));
    }
    versions
}

/// Applies one version's pushes to a shard's part of the table with this index.
fn apply(
    run: &Run,
    shard: ShardId,
    (index, table): (usize, &mut TableOracle),
    pushes: &[&SettledPushRecord],
) {
    let (plan, spec) = (&run.plan, &run.plan.model.tables[index]);
    let is_own = |id: u64| spec.shard_of(id, plan.cluster.shards()) == shard;
    let weight = |record: &SettledPushRecord| if pushes.len() == 1 { 1.0 } else { record.examples as f32 };
    let mut members = Vec::new();
    for record in pushes {
        let Some(own) = find_push(run, record).rows.iter().find(|own| own.gradients.table.index() == index)
        else {
            continue;
        };
        members.push((&own.gradients, weight(record)));
        if let Mode::Sync { .. } = plan.mode {
            let rows = own.gradients.ids.iter().zip(own.looked_up.chunks(spec.dim as usize));
            for (&id, row) in rows.filter(|(id, _)| is_own(**id)) {
                assert_eq!(row, table.lookup(&[id]), "{record:?} was computed on row {id} of another step");
            }
        }
    }
    let Some((first, _)) = members.first() else { return };
    let examples_before = pushes[0].examples_applied.0 - pushes.iter().map(|record| record.work).sum::<u64>();
    let learning_rate =
        first.learning_rate.unwrap_or_else(|| plan.schedule.rate(examples_before, plan.goal().total()));
    let learning_rate = match (&plan.mode, pushes[0].outcome) {
        (Mode::Async { scaling, .. } | Mode::Ssp { scaling, .. }, Outcome::Applied { staleness, .. }) => {
            scale_by_staleness(*scaling, learning_rate, staleness)
        }
        _ => learning_rate,
    };
    let (mut mean, total) = (table.sum(&members), pushes.iter().map(|record| weight(record)).sum::<f32>());
    mean.retain(|&id, _| is_own(id));
    mean.values_mut().flatten().for_each(|sum| *sum /= total);
    table.step(&mean, learning_rate);
}
