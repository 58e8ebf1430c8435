//! Finds the checkpoint that a run resumes from and reads each shard's part of it, even if the number of
//! shards has changed.

use std::sync::Arc;

use anyhow::{Context, ensure};
use windlass_checkpoint::{Checkpoint, ReadRequest, Store, TensorKind, VariableRange, latest_valid, list};
use windlass_common::blob::{Blob, even_part};
use windlass_common::codec::Patch;
use windlass_common::ids::ShardId;
use windlass_common::optimizer::OptimizerState;
use windlass_common::plan::Plan;
use windlass_ps_core::coordinator::{RestorePoint, RunState};
use windlass_ps_core::residuals::Residuals;
use windlass_ps_core::shard::{ScriptState, ShardImage, ShardState};
use windlass_ps_core::store::SliceState;

use crate::checkpoint::writer::{ManifestState, REFERENCE_STATE_NAME, parse_residual_name};

/// The checkpoint that a run resumes from, with the run's statistics at that point.
pub(crate) struct ResumeCheckpoint {
    /// The state from which the coordinator resumes.
    pub(crate) restore: RestorePoint,
    /// The serialized run statistics, or `None` if there is no valid checkpoint.
    pub(crate) tally: Option<serde_json::Value>,
}

/// Finds the latest valid checkpoint for this plan. If there is none, the run restarts from the beginning and
/// retains only the membership version and incarnations in `membership_state`.
///
/// # Errors
/// If the store cannot be read, or the checkpoint does not match the plan.
pub(crate) fn find_resume_checkpoint(
    store: &Arc<dyn Store>,
    plan: &Plan,
    membership_state: &RunState,
) -> anyhow::Result<ResumeCheckpoint> {
    let next = next_number(store)?;
    let (found, skipped) = latest_valid(store)?;
    for skipped in &skipped {
        tracing::warn!(number = skipped.number, why = %skipped.reason, "skipping a corrupt checkpoint");
    }
    let damaged_checkpoints: Vec<String> = skipped
        .iter()
        .map(|s| {
            format!("checkpoint {} in {} is corrupt and was skipped: {}", s.number, store.place(), s.reason)
        })
        .collect();
    let damaged_checkpoints = damaged_checkpoints.join("; ");
    let Some(checkpoint) = found else {
        let state = RunState {
            membership: membership_state.membership,
            incarnations: membership_state.incarnations.clone(),
            ..RunState::default()
        };
        let restore = RestorePoint { damaged_checkpoints, ..RestorePoint::from_scratch(state, next) };
        return Ok(ResumeCheckpoint { restore, tally: None });
    };
    let manifest_state = read_manifest_state(&checkpoint, plan)?;
    let mut state = manifest_state.run;
    // Incarnations and membership versions that were issued after the checkpoint must not be issued again.
    state.membership = state.membership.max(membership_state.membership);
    for (&worker, &incarnation) in &membership_state.incarnations {
        let known = state.incarnations.entry(worker).or_default();
        *known = incarnation.max(*known);
    }
    let manifest = checkpoint.manifest();
    let saved_at_us = manifest.at_us;
    let restore = RestorePoint {
        saved_at_us,
        damaged_checkpoints,
        ..RestorePoint::new(manifest.number, state, &manifest_state.shards, next)
    };
    Ok(ResumeCheckpoint { restore, tally: Some(manifest_state.tally) })
}

/// Returns the next checkpoint number, which is higher than that of any checkpoint in the store, complete or
/// not.
///
/// # Errors
/// If the store cannot be read.
pub(crate) fn next_number(store: &Arc<dyn Store>) -> anyhow::Result<u64> {
    Ok(list(&**store)?.iter().map(|listed| listed.number).max().map_or(1, |latest| latest + 1))
}

/// Reads the run statistics that are saved in a checkpoint.
///
/// # Errors
/// If the checkpoint is missing or corrupt, or does not match the plan.
pub(crate) fn read_tally(
    store: &Arc<dyn Store>,
    plan: &Plan,
    number: u64,
) -> anyhow::Result<serde_json::Value> {
    let checkpoint = Checkpoint::open(store, number).with_context(|| format!("checkpoint {number}"))?;
    Ok(read_manifest_state(&checkpoint, plan)?.tally)
}

/// Checks a checkpoint against the plan, and returns the coordinator and shard state in its manifest.
fn read_manifest_state(checkpoint: &Checkpoint, plan: &Plan) -> anyhow::Result<ManifestState> {
    let manifest = checkpoint.manifest();
    let number = manifest.number;
    let error_context = || format!("checkpoint {number}");
    let before = Plan::parse(&manifest.plan).with_context(error_context)?.paced_as(plan);
    if let Some(what) = before.differs_in_training(plan) {
        anyhow::bail!("checkpoint {number} does not match the plan in {what}");
    }
    let layout = plan.layout()?;
    let variables: Vec<(&str, u64)> = layout.variables().iter().map(|v| (v.name.as_str(), v.len())).collect();
    manifest.check_variables(variables).with_context(error_context)?;
    let manifest_state: ManifestState =
        serde_json::from_value(manifest.state.clone()).with_context(error_context)?;
    ensure!(!manifest_state.shards.is_empty(), "checkpoint {number} has no shard state");
    Ok(manifest_state)
}

/// Reads a shard's part of a checkpoint.
///
/// # Errors
/// If the checkpoint is missing or corrupt, or does not match the plan.
pub(crate) fn read_shard_image(
    store: &Arc<dyn Store>,
    number: u64,
    plan: &Plan,
    shard: ShardId,
) -> anyhow::Result<ShardImage> {
    let error_context = || format!("checkpoint {number} in {}", store.place());
    let checkpoint = Checkpoint::open(store, number).with_context(error_context)?;
    let ManifestState { mut shards, .. } = read_manifest_state(&checkpoint, plan)?;
    let (layout, placement) = (plan.layout()?, plan.placement()?);
    let mut names = plan.server_optimizer().state_names().to_vec();
    let has_reference = Patch::for_codec(plan.codecs.pull).is_some();
    names.extend(has_reference.then_some(REFERENCE_STATE_NAME));
    let slices = placement.of_shard(shard);
    let mut values: Vec<Vec<f32>> = slices.iter().map(|s| vec![0.0; s.len as usize]).collect();
    let mut states: Vec<Vec<Vec<f32>>> =
        slices.iter().map(|s| vec![vec![0.0; s.len as usize]; names.len()]).collect();
    let mut requests: Vec<ReadRequest<'_>> = Vec::new();
    for ((slice, values), states) in slices.iter().zip(&mut values).zip(&mut states) {
        let variable = layout.variables()[slice.variable.index()].name.as_str();
        let start = slice.start;
        requests.push(ReadRequest { variable, kind: TensorKind::Parameters, start, out: values, updates: 0 });
        for (&name, out) in names.iter().zip(states) {
            requests.push(ReadRequest {
                variable,
                kind: TensorKind::OptimizerState(name),
                start,
                out,
                updates: 0,
            });
        }
    }
    checkpoint.read_all(&mut requests).with_context(error_context)?;
    let updates: Vec<u64> = requests.iter().step_by(1 + names.len()).map(|r| r.updates).collect();
    drop(requests);
    let slice = |((values, mut vectors), updates): ((_, Vec<_>), _)| SliceState {
        parameters: Arc::new(values),
        reference: if has_reference { vectors.pop().map(Arc::new) } else { None },
        optimizer_state: OptimizerState { vectors: vectors.into_iter().map(Arc::new).collect(), updates },
    };
    let slices = values.into_iter().zip(states).zip(updates).map(slice).collect();
    let state = if shards.len() == placement.shards() as usize {
        shards.swap_remove(shard.index())
    } else {
        resharded_state(&shards)
    };
    let residuals = if plan.codecs.push.is_biased() {
        read_residuals(&checkpoint, plan, shard)?
    } else {
        Residuals::new()
    };
    let script = read_script_state(&checkpoint, placement.shards(), shard).with_context(error_context)?;
    let tables =
        checkpoint.read_tables(&plan.model.tables, shard, placement.shards()).with_context(error_context)?;
    Ok(ShardImage { state, slices, residuals, script, tables })
}

/// This shard's part of the script's state in a checkpoint.
fn read_script_state(checkpoint: &Checkpoint, shards: u32, shard: ShardId) -> anyhow::Result<ScriptState> {
    let total = checkpoint.manifest().script_bytes();
    let range = even_part(total, shards, shard.0);
    let mut words = vec![0.0_f32; range.len().div_ceil(4)];
    checkpoint.read_script_state(range.start, &mut bytemuck::cast_slice_mut(&mut words)[..range.len()])?;
    Ok(ScriptState { part: Blob::from_words(words, range.len()), total })
}

/// Reads this shard's part of each error-feedback residual in a checkpoint.
fn read_residuals(checkpoint: &Checkpoint, plan: &Plan, shard: ShardId) -> anyhow::Result<Residuals> {
    let error_context = || format!("checkpoint {}", checkpoint.manifest().number);
    let (layout, placement) = (plan.layout()?, plan.placement()?);
    let slices = placement.of_shard(shard).iter().map(|slice| VariableRange {
        variable: layout.variables()[slice.variable.index()].name.as_str(),
        start: slice.start,
        len: slice.len,
    });
    let found = checkpoint.read_residuals(&slices.collect::<Vec<_>>()).with_context(error_context)?;
    let mut residuals = Residuals::new();
    for (name, values) in found {
        let owner = parse_residual_name(&name)
            .with_context(|| format!("{}: residual {name} belongs to no client", error_context()))?;
        residuals.insert(owner, Arc::new(values));
    }
    Ok(residuals)
}

/// Derives a shard's state from a checkpoint that was written with a different number of shards. The saved
/// states can differ only in the number of applied updates, because a failed worker's pushes may be void on
/// some shards.
fn resharded_state(shards: &[ShardState]) -> ShardState {
    let latest = shards.iter().max_by_key(|s| s.version).cloned().unwrap_or_default();
    ShardState { partial: 0, ..latest }
}
