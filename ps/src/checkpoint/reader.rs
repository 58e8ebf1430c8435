//! Reads checkpoints: finds the one that a run goes on from, and each shard's part of it, whatever shards
//! wrote it.

use std::sync::Arc;

use anyhow::{Context, ensure};
use windlass_checkpoint::{Checkpoint, Cut, Kind, Request, Store, list, newest};
use windlass_common::blob::{Blob, even_part};
use windlass_common::codec::Patch;
use windlass_common::ids::{ShardId, Version};
use windlass_common::optimizer::State;
use windlass_common::plan::Plan;
use windlass_ps_core::coordinator::{Restore, RunState};
use windlass_ps_core::residuals::Residuals;
use windlass_ps_core::shard::{Image, ScriptState, ShardState};
use windlass_ps_core::store::SliceState;

use crate::checkpoint::writer::{ManifestState, REFERENCE, whose};

/// The checkpoint that a run goes on from, with the counts until then.
pub(crate) struct Found {
    pub(crate) restore: Restore,
    pub(crate) tally: Option<serde_json::Value>,
}

/// Finds the newest sound checkpoint of this plan's training. Without one the run goes on from its beginning,
/// and only `lives` is known of earlier membership.
///
/// # Errors
/// If the store cannot be read, or the checkpoint is of another training.
pub(crate) fn find(store: &Arc<dyn Store>, plan: &Plan, lives: &RunState) -> anyhow::Result<Found> {
    let next = next_number(store)?;
    let (found, skipped) = newest(store)?;
    for skipped in &skipped {
        tracing::warn!(number = skipped.number, why = %skipped.why, "skipping a corrupt checkpoint");
    }
    let damaged: Vec<String> = skipped
        .iter()
        .map(|s| {
            format!("checkpoint {} in {} is corrupt and was skipped: {}", s.number, store.place(), s.why)
        })
        .collect();
    let damaged = damaged.join("; ");
    let Some(checkpoint) = found else {
        let state = RunState {
            membership: lives.membership,
            incarnations: lives.incarnations.clone(),
            ..RunState::default()
        };
        let restore = Restore { damaged, ..Restore::from_the_beginning(state, next) };
        return Ok(Found { restore, tally: None });
    };
    let remembered = remembered(&checkpoint, plan)?;
    let mut state = remembered.run;
    // Incarnations and membership versions that were issued after the checkpoint must not be issued again.
    state.membership = state.membership.max(lives.membership);
    for (&worker, &incarnation) in &lives.incarnations {
        let known = state.incarnations.entry(worker).or_default();
        *known = incarnation.max(*known);
    }
    let manifest = checkpoint.manifest();
    let at_us = manifest.at_us;
    let restore =
        Restore { at_us, damaged, ..Restore::new(manifest.number, state, &remembered.shards, next) };
    Ok(Found { restore, tally: Some(remembered.tally) })
}

/// The number of the next checkpoint, above that of every checkpoint that was begun.
///
/// # Errors
/// If the store cannot be read.
pub(crate) fn next_number(store: &Arc<dyn Store>) -> anyhow::Result<u64> {
    Ok(list(&**store)?.iter().map(|listed| listed.number).max().map_or(1, |most| most + 1))
}

/// The counts of the run when this checkpoint was taken.
///
/// # Errors
/// If it is missing, damaged, or of another training.
pub(crate) fn tally(store: &Arc<dyn Store>, plan: &Plan, number: u64) -> anyhow::Result<serde_json::Value> {
    let checkpoint = Checkpoint::open(store, number).with_context(|| format!("checkpoint {number}"))?;
    Ok(remembered(&checkpoint, plan)?.tally)
}

/// The state of servers and coordinator in a checkpoint, checked against the plan.
fn remembered(checkpoint: &Checkpoint, plan: &Plan) -> anyhow::Result<ManifestState> {
    let manifest = checkpoint.manifest();
    let number = manifest.number;
    let of = || format!("checkpoint {number}");
    let before = Plan::parse(&manifest.plan).with_context(of)?.paced_as(plan);
    if let Some(what) = before.differs_in_training(plan) {
        anyhow::bail!("checkpoint {number} does not match the plan in {what}");
    }
    let layout = plan.layout()?;
    let variables: Vec<(&str, u64)> = layout.variables().iter().map(|v| (v.name.as_str(), v.len())).collect();
    manifest.fits(variables).with_context(of)?;
    let remembered: ManifestState = serde_json::from_value(manifest.state.clone()).with_context(of)?;
    ensure!(!remembered.shards.is_empty(), "checkpoint {number} has no shard state");
    Ok(remembered)
}

/// A shard's part of a checkpoint.
///
/// # Errors
/// If the checkpoint is missing, damaged, or does not fit the plan.
pub(crate) fn image(
    store: &Arc<dyn Store>,
    number: u64,
    plan: &Plan,
    shard: ShardId,
) -> anyhow::Result<Image> {
    let of = || format!("checkpoint {number} in {}", store.place());
    let checkpoint = Checkpoint::open(store, number).with_context(of)?;
    let ManifestState { mut shards, .. } = remembered(&checkpoint, plan)?;
    let (layout, placement) = (plan.layout()?, plan.placement()?);
    let mut names = plan.optimizer.state_names().to_vec();
    let has_reference = Patch::of(plan.codecs.pull).is_some();
    names.extend(has_reference.then_some(REFERENCE));
    let slices = placement.of_shard(shard);
    let mut values: Vec<Vec<f32>> = slices.iter().map(|s| vec![0.0; s.len as usize]).collect();
    let mut states: Vec<Vec<Vec<f32>>> =
        slices.iter().map(|s| vec![vec![0.0; s.len as usize]; names.len()]).collect();
    let mut requests: Vec<Request<'_>> = Vec::new();
    for ((slice, values), states) in slices.iter().zip(&mut values).zip(&mut states) {
        let variable = layout.variables()[slice.variable.index()].name.as_str();
        let start = slice.start;
        requests.push(Request { variable, kind: Kind::Values, start, out: values, updates: 0 });
        for (&name, out) in names.iter().zip(states) {
            requests.push(Request { variable, kind: Kind::State(name), start, out, updates: 0 });
        }
    }
    checkpoint.read_all(&mut requests).with_context(of)?;
    let updates: Vec<u64> = requests.iter().step_by(1 + names.len()).map(|r| r.updates).collect();
    drop(requests);
    let slice = |((values, mut vectors), updates): ((_, Vec<_>), _)| SliceState {
        values: Arc::new(values),
        reference: if has_reference { vectors.pop().map(Arc::new) } else { None },
        state: State { vectors: vectors.into_iter().map(Arc::new).collect(), updates },
    };
    let slices = values.into_iter().zip(states).zip(updates).map(slice).collect();
    let state = if shards.len() == placement.shards() as usize {
        shards.swap_remove(shard.index())
    } else {
        of_other_shards(&shards)
    };
    let residuals =
        if plan.codecs.push.is_biased() { left(&checkpoint, plan, shard)? } else { Residuals::new() };
    let script = script_state(&checkpoint, placement.shards(), shard).with_context(of)?;
    let tables = checkpoint.read_tables(&plan.model.tables, shard, placement.shards()).with_context(of)?;
    Ok(Image { state, slices, residuals, script, tables })
}

/// This shard's part of the script's state in a checkpoint.
fn script_state(checkpoint: &Checkpoint, shards: u32, shard: ShardId) -> anyhow::Result<ScriptState> {
    let total = checkpoint.manifest().script_bytes();
    let range = even_part(total, shards, shard.0);
    let mut words = vec![0.0_f32; range.len().div_ceil(4)];
    checkpoint.read_script_state(range.start, &mut bytemuck::cast_slice_mut(&mut words)[..range.len()])?;
    Ok(ScriptState { part: Blob::from_words(words, range.len()), total })
}

/// The residuals of a checkpoint, cut for this shard.
fn left(checkpoint: &Checkpoint, plan: &Plan, shard: ShardId) -> anyhow::Result<Residuals> {
    let of = || format!("checkpoint {}", checkpoint.manifest().number);
    let (layout, placement) = (plan.layout()?, plan.placement()?);
    let slices = placement.of_shard(shard).iter().map(|slice| Cut {
        variable: layout.variables()[slice.variable.index()].name.as_str(),
        start: slice.start,
        values: slice.len,
    });
    let found = checkpoint.left(&slices.collect::<Vec<_>>()).with_context(of)?;
    let mut residuals = Residuals::new();
    for (name, values) in found {
        let whose =
            whose(&name).with_context(|| format!("{}: residual {name} belongs to no client", of()))?;
        residuals.insert(whose, Arc::new(values));
    }
    Ok(residuals)
}

/// The state of a shard if the checkpoint was written by another number of shards. Their states differ at
/// most in the number of applied updates, since pushes of workers that died may be void on some.
fn of_other_shards(shards: &[ShardState]) -> ShardState {
    let most = shards.iter().max_by_key(|s| s.version).cloned().unwrap_or_default();
    let version = shards.iter().map(|s| s.version).max().unwrap_or(Version(0));
    ShardState { version, partial: 0, ..most }
}
