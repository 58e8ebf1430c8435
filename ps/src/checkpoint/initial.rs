//! Writes a checkpoint from an existing model's parameters, so that a run can start or resume from them.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use windlass_checkpoint::{
    AggregatorFile, ByteSource, Manifest, SlicePart, Store, TablePart, latest_valid, write_manifest,
    write_rows, write_shard,
};
use windlass_common::blob::even_part;
use windlass_common::codec::Patch;
use windlass_common::ids::{Examples, RunId, ShardId, Step, Version};
use windlass_common::optimizer::OptimizerState;
use windlass_common::plan::Plan;
use windlass_ps_core::coordinator::RunState;
use windlass_ps_core::rules::{ApplyRule, mode_rules};
use windlass_ps_core::shard::ShardState;

use crate::checkpoint::reader;
use crate::checkpoint::writer::{ManifestState, REFERENCE_STATE_NAME};
use crate::clock;
use crate::coordinator::decisions::{DecisionLock, DecisionLog};
use crate::coordinator::run_counters::{RunCounters, recount_from_log};
use crate::run::directory::AGGREGATOR_FILE;

/// The training progress at the time the initial parameters were saved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InitialProgress {
    /// The number of examples applied.
    pub examples: u64,
    /// The number of optimizer steps.
    pub steps: u64,
    /// The number of steps that closed without any push.
    pub abandoned: u64,
    /// The number of closed federated rounds.
    pub rounds: u64,
}

/// Writes a checkpoint with the given parameters and progress, which makes the run directory resumable.
///
/// `parameters` holds all variables of the plan's model, concatenated as f32. `state` is the opaque state
/// that a script fetches with them. `tables` holds each of the plan's embedding tables in full. The optimizer
/// state is reset.
///
/// # Errors
/// If the run directory or the checkpoint location cannot be read or written.
pub fn write_initial_checkpoint(
    directory: &Path,
    checkpoints: &str,
    plan: &Plan,
    parameters: ByteSource<'_>,
    state: ByteSource<'_>,
    tables: Vec<TablePart<'_>>,
    progress: InitialProgress,
) -> anyhow::Result<()> {
    let store = windlass_checkpoint::open(checkpoints)?;
    let number = reader::next_number(&store)?;
    let (mut decisions, history) = DecisionLog::open(&DecisionLock::acquire(directory)?)?;
    let now = clock::now();
    let run = history.run.unwrap_or(RunId(now.0.rotate_left(20) ^ u64::from(std::process::id())));
    if history.run.is_none() {
        decisions.record_external_start(now, run)?;
    }
    let InitialProgress { examples, steps, abandoned, rounds } = progress;
    let open = match mode_rules(plan).0 {
        ApplyRule::Immediate { .. } | ApplyRule::Mix { .. } => 0,
        ApplyRule::Round { .. } => rounds,
        ApplyRule::HoldAll | ApplyRule::Hold { .. } | ApplyRule::Buffer { .. } => steps + abandoned,
    };
    let shard = ShardState {
        version: Version(steps),
        open: Step(open),
        examples: Examples(examples),
        made_us: now.0,
        ..ShardState::default()
    };
    let (layout, placement) = (plan.layout()?, plan.placement()?);
    // All elements start with the same optimizer state.
    let fresh = OptimizerState::new(&plan.server_optimizer(), 1);
    let mut files = Vec::new();
    for id in (0..placement.shards()).map(ShardId) {
        let parts = placement.of_shard(id).iter().map(|slice| {
            let start = layout.range(slice.variable).start as u64 + slice.start;
            let parameters = parameters.slice(4 * start..4 * (start + slice.len));
            let states = plan.server_optimizer().state_names().iter().zip(&fresh.vectors);
            let states = states
                .map(|(&name, vector)| (name, ByteSource::Repeated { value: vector[0], count: slice.len }));
            let reference = Patch::for_codec(plan.codecs.pull).map(|_| (REFERENCE_STATE_NAME, parameters));
            SlicePart {
                variable: &layout.variables()[slice.variable.index()].name,
                start: slice.start,
                parameters,
                states: states.chain(reference).collect(),
                updates: 0,
            }
        });
        let (parts, part) = (Vec::from_iter(parts), even_part(state.bytes(), placement.shards(), id.0));
        let state = state.slice(part.start as u64..part.end as u64);
        files.push(write_shard(&*store, number, id.0, &parts, &[], state)?);
    }
    // The rows may be in any order, so they go into one file, from which each shard picks its own.
    files[0].rows = write_rows(&*store, number, 0, tables)?;
    let counters = match progress == InitialProgress::default() {
        true => RunCounters::new(plan),
        false => recount_from_log(directory, plan, |number| reader::read_tally(&store, plan, number))?,
    };
    let state = RunState {
        open: Step(open),
        rounds,
        examples: Examples(examples),
        steps,
        ..history.membership_state
    };
    let shards = vec![shard; files.len()];
    let manifest_state = ManifestState { run: state, shards, tally: serde_json::to_value(counters.tally)? };
    let aggregator_state = match plan.aggregator.rule {
        Some(_) if rounds > 0 => final_aggregator_state(directory, &store, rounds)?,
        _ => Vec::new(),
    };
    let manifest = Manifest {
        number,
        run: run.to_string(),
        lineage: u64::from(history.lineage.0),
        at_us: now.0,
        plan: plan.to_text(),
        examples,
        steps,
        rounds,
        files,
        aggregator: AggregatorFile::write(&*store, number, &aggregator_state)?,
        state: serde_json::to_value(manifest_state)?,
    };
    write_manifest(&*store, &manifest).with_context(|| format!("could not write checkpoint {number}"))
}

/// The aggregator's state after a finished run. One that has stopped at its target has only a checkpoint.
fn final_aggregator_state(directory: &Path, store: &Arc<dyn Store>, rounds: u64) -> anyhow::Result<Vec<u8>> {
    let file = directory.join(AGGREGATOR_FILE);
    match latest_valid(store)?.0 {
        Some(last) if last.manifest().rounds == rounds || !file.exists() => Ok(last.read_aggregator_state()?),
        _ => std::fs::read(&file).with_context(|| format!("could not read {}", file.display())),
    }
}
