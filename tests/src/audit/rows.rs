//! Recomputes each shard's embedding tables from its records, and compares them with everything that it has shown.

use std::collections::BTreeMap;

use windlass_common::ids::{ShardId, Version};
use windlass_common::plan::Mode;
use windlass_common::wire::{Outcome, Record};

use super::assert_same;
use super::replay::{pushed, scaled};
use crate::cluster::{Entry, History, LookedUp, Run, Source};
use crate::oracle::TableOracle;
use crate::sim::Counts;
use crate::tables::Contents;

/// What a history has about one version of its shard.
#[derive(Default)]
struct Evidence<'a> {
    /// The pushes that made the version.
    pushes: Vec<&'a Record>,
    lookups: Vec<&'a LookedUp>,
    /// Copies of the tables, each with its purpose.
    copies: Vec<(&'static str, &'a [Contents])>,
}

/// Asserts that lookups, checkpoints, standbys and final tables match the oracle. Counts what it has compared.
pub(crate) fn assert_tables_replay(run: &Run) -> Counts {
    let mut counts = Counts::default();
    for (shard, history) in (0..).map(ShardId).zip(&run.histories) {
        let mut tables = TableOracle::all_of(&run.plan);
        for (version, Evidence { mut pushes, lookups, copies }) in by_version(history) {
            pushes.sort_by_key(|record| record.worker);
            for (index, table) in tables.iter_mut().enumerate() {
                apply(run, shard, (index, table), &pushes);
            }
            for LookedUp { request, rows, .. } in lookups {
                let expected = tables[request.table.index()].lookup(&request.ids);
                assert_same(rows, &expected, &format!("a lookup at version {version} of {shard}"));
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

fn by_version(history: &History) -> BTreeMap<Version, Evidence<'_>> {
    let mut versions = BTreeMap::<_, Evidence<'_>>::new();
    for record in history.records() {
        if let Outcome::Applied { version, .. } = record.outcome {
            versions.entry(version).or_default().pushes.push(record);
        }
    }
    for entry in history.entries() {
        let (what, kept) = match entry {
            Entry::Image(kept) => ("tables in checkpoints", kept),
            Entry::Restored { kept: Some(kept), from: Source::Checkpoint, .. } => ("tables restored", kept),
            Entry::Restored { kept: Some(kept), from: Source::Primary, .. } => {
                ("tables of surviving primaries", kept)
            }
            Entry::Restored { kept: Some(kept), from: Source::Standby, .. } => {
                ("tables of promoted standbys", kept)
            }
            _ => continue,
        };
        versions.entry(kept.state.version).or_default().copies.push((what, &kept.tables));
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
fn apply(run: &Run, shard: ShardId, (index, table): (usize, &mut TableOracle), pushes: &[&Record]) {
    let (plan, spec) = (&run.plan, &run.plan.model.tables[index]);
    let is_own = |id: u64| spec.shard_of(id, plan.cluster.shards()) == shard;
    let weight = |record: &Record| if pushes.len() == 1 { 1.0 } else { record.examples as f32 };
    let mut members = Vec::new();
    for record in pushes {
        let Some(own) = pushed(run, record).rows.iter().find(|own| own.gradients.table.index() == index)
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
    let rate = first.rate.unwrap_or_else(|| plan.schedule.rate(examples_before, plan.goal().total()));
    let rate = match (&plan.mode, pushes[0].outcome) {
        (Mode::Async { scaling, .. } | Mode::Ssp { scaling, .. }, Outcome::Applied { staleness, .. }) => {
            scaled(*scaling, rate, staleness)
        }
        _ => rate,
    };
    let (mut mean, total) = (table.sum(&members), pushes.iter().map(|record| weight(record)).sum::<f32>());
    mean.retain(|&id, _| is_own(id));
    mean.values_mut().flatten().for_each(|sum| *sum /= total);
    table.step(&mean, rate);
}
