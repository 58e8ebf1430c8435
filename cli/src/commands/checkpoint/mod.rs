//! Implements `windlass checkpoint`, which saves, lists, verifies and exports checkpoints.

mod now;

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use tokio::task::block_in_place;
use windlass_checkpoint::{
    Checkpoint, CheckpointCondition, CheckpointError, ExportError, SkippedCheckpoint, Store, StoreError,
    directory_name, list, manifest_file, tables_path,
};
use windlass_common::exit::Exit;
use windlass_common::layout::Layout;
use windlass_common::plan::Plan;
use windlass_process::{Failure, OrExit, Outcome, print, remark};
use windlass_runs::run_dir::{CHECKPOINTS_DIRECTORY, MODEL_FILE, PLAN_FILE, model_file};

use crate::args::{CheckpointCommand, ExportFlags, VerifyFlags};
use crate::ui::format::{bytes, pluralize, timestamp, with_commas};

/// Runs `windlass checkpoint`.
///
/// # Errors
/// If the location has no checkpoints or cannot be read, a checkpoint is corrupt, or the output cannot be written.
pub(crate) async fn run(command: CheckpointCommand) -> Outcome<()> {
    match &command {
        CheckpointCommand::Now(flags) => now::run(flags).await,
        CheckpointCommand::List(place) => block_in_place(|| print(&table(&open(&place.place)?)?)),
        CheckpointCommand::Verify(flags) => block_in_place(|| verify(flags)),
        CheckpointCommand::Export(flags) => block_in_place(|| export(flags)),
    }
}

/// Opens the checkpoint store at a location. A run directory resolves to its `checkpoints` subdirectory, or to the
/// location that the run was given with `--checkpoints`.
fn open(location: &str) -> Outcome<Arc<dyn Store>> {
    let open_store = |location: &str| windlass_checkpoint::open(location).map_err(store_failure);
    let path = Path::new(location);
    if location.contains("://") {
        return open_store(location);
    }
    if !path.is_dir() {
        let problem = if path.exists() { "is not a directory" } else { "does not exist" };
        return Err(Failure::new(Exit::Input, format!("{location} {problem}")));
    }
    let inner = path.join(CHECKPOINTS_DIRECTORY);
    let own = || inner.is_dir().then(|| inner.display().to_string());
    if let Some(of_run) = windlass_ps::checkpoint_location(path).or_else(own) {
        return open_store(&of_run);
    }
    if path.join(PLAN_FILE).exists() {
        return Err(Failure::new(Exit::Input, format!("the run in {location} has no checkpoints"))
            .with_hint("train with `--checkpoint-every`, or run `windlass checkpoint now` during training"));
    }
    let has_checkpoints =
        |location: &str| Outcome::Ok(!list(&*open_store(location)?).map_err(store_failure)?.is_empty());
    if has_checkpoints(location)? {
        return open_store(location);
    }
    // A location that was passed to `--checkpoints` has one subdirectory per run.
    let mut runs = Vec::new();
    for entry in path.read_dir().or_fail(Exit::Input, location)?.flatten() {
        let directory = entry.path();
        if let Some(name) = directory.to_str().filter(|_| directory.is_dir())
            && has_checkpoints(name)?
        {
            runs.push(name.to_owned());
        }
    }
    runs.sort();
    match &runs[..] {
        [] => open_store(location),
        [run] => open_store(run),
        _ => Err(Failure::usage(format!("{location} contains checkpoints of several runs"))
            .with_hint(format!("pass one of {}", runs.join(", ")))),
    }
}

/// Formats the checkpoints of a store as a table.
fn table(store: &Arc<dyn Store>) -> Outcome<String> {
    let listed = list(&**store).map_err(store_failure)?;
    if listed.is_empty() {
        return Ok(format!("no checkpoints in {}\n", store.place()));
    }
    let mut text = format!(
        "{:>10}  {:<23}  {:>7}  {:>15}  {:>13}  {:>9}  {:>5}  {:>9}\n",
        "checkpoint", "saved", "lineage", "examples", "steps", "rounds", "files", "size"
    );
    for listed in listed {
        let number = listed.number;
        let _ = match listed.condition {
            CheckpointCondition::Complete(summary) => writeln!(
                text,
                "{number:>10}  {:<23}  {:>7}  {:>15}  {:>13}  {:>9}  {:>5}  {:>9}",
                timestamp(summary.written_at_us),
                summary.lineage,
                with_commas(summary.examples),
                with_commas(summary.steps),
                with_commas(summary.rounds),
                summary.files,
                bytes(summary.bytes as f64)
            ),
            CheckpointCondition::Damaged(damage) => writeln!(text, "{number:>10}  corrupt: {damage}"),
            CheckpointCondition::Unfinished { files } => {
                writeln!(
                    text,
                    "{number:>10}  incomplete: {} and no manifest",
                    pluralize(files as u64, "file")
                )
            }
        };
    }
    Ok(text)
}

fn verify(flags: &VerifyFlags) -> Outcome<()> {
    let store = open(&flags.place.place)?;
    let numbers = match flags.number {
        Some(number) => vec![number],
        None => complete_numbers(&store)?,
    };
    let mut corrupt = Vec::new();
    for &number in &numbers {
        match open_checkpoint(&store, number).and_then(|checkpoint| validate(&checkpoint).map(|_| checkpoint))
        {
            Ok(checkpoint) => {
                let manifest = checkpoint.manifest();
                let size = bytes(manifest.bytes() as f64);
                print(&format!(
                    "checkpoint {number} is valid: {}, {size}\n",
                    pluralize(manifest.files.len() as u64, "file")
                ))?;
            }
            Err(CheckpointError::Unreadable(error)) => return Err(store_failure(error)),
            Err(damage) => corrupt.push(format!("checkpoint {number}: {damage}")),
        }
    }
    match (corrupt.as_slice(), numbers.len()) {
        ([], 0) => Err(no_valid_checkpoint(&store, &[])),
        ([], _) => Ok(()),
        ([one], 1) => Err(Failure::new(Exit::Input, format!("{} is corrupt: {one}", store.place()))),
        (several, all) => {
            let message = format!("{} of {all} checkpoints in {} are corrupt", several.len(), store.place());
            Err(Failure::new(Exit::Input, message).with_details(corrupt))
        }
    }
}

/// The numbers of all checkpoints that have a manifest. Incomplete checkpoints are noted on standard error.
fn complete_numbers(store: &Arc<dyn Store>) -> Outcome<Vec<u64>> {
    let mut numbers = Vec::new();
    for listed in list(&**store).map_err(store_failure)? {
        match listed.condition {
            CheckpointCondition::Unfinished { .. } => {
                remark(&format!("note: skipping {}, which is incomplete", directory_name(listed.number)));
            }
            CheckpointCondition::Complete(_) | CheckpointCondition::Damaged(_) => numbers.push(listed.number),
        }
    }
    Ok(numbers)
}

/// Opens a checkpoint. If it does not exist, the error lists the available numbers.
fn open_checkpoint(store: &Arc<dyn Store>, number: u64) -> Result<Checkpoint, CheckpointError> {
    Checkpoint::open(store, number).map_err(|damage| match damage {
        CheckpointError::Missing { file } if file == manifest_file(number) => {
            let available = list(&**store).unwrap_or_default();
            let available: Vec<String> = available.iter().map(|listed| listed.number.to_string()).collect();
            let available = if available.is_empty() { "none".to_owned() } else { available.join(", ") };
            CheckpointError::Malformed {
                file,
                reason: format!("not found; available in {}: {available}", store.place()),
            }
        }
        other => other,
    })
}

/// Verifies the checksums of a checkpoint, and that its files cover the plan's model.
fn validate(checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
    plan_and_layout(checkpoint)?;
    checkpoint.verify()
}

/// Parses a checkpoint's plan and model layout, and checks that the checkpoint covers every parameter.
fn plan_and_layout(checkpoint: &Checkpoint) -> Result<(Plan, Layout), CheckpointError> {
    let manifest = checkpoint.manifest();
    let malformed =
        |reason: String| CheckpointError::Malformed { file: manifest_file(manifest.number), reason };
    let plan = Plan::parse(&manifest.plan).map_err(|error| malformed(format!("invalid plan: {error}")))?;
    let layout = plan.layout().map_err(|error| malformed(format!("invalid plan: {error}")))?;
    let lengths =
        layout.variables().iter().map(|variable| (variable.name.as_str(), variable.shape.iter().product()));
    manifest.check_variables(lengths)?;
    manifest.merged_table_entries(&plan.model.tables)?;
    Ok((plan, layout))
}

fn export(flags: &ExportFlags) -> Outcome<()> {
    let tables = tables_path(&flags.to);
    if let Some(file) = [&flags.to, &tables].into_iter().find(|file| file.exists()) {
        return Err(Failure::usage(format!("{} already exists", file.display()))
            .with_hint("remove it, or choose another file with `--to`"));
    }
    let final_model = Path::new(&flags.place.place).join(MODEL_FILE);
    if final_model.exists() {
        remark(&format!("note: the run has finished, and its final model is {}", final_model.display()));
    }
    let store = open(&flags.place.place)?;
    let checkpoint = match flags.number {
        Some(number) => open_checkpoint(&store, number).map_err(|damage| damage_failure(&store, &damage))?,
        None => latest_valid(&store)?,
    };
    let (plan, layout) = plan_and_layout(&checkpoint).map_err(|damage| damage_failure(&store, &damage))?;
    model_file::export(&checkpoint, &plan, &flags.to).map_err(|error| match error {
        ExportError::Checkpoint(damage) => damage_failure(&store, &damage),
        error @ ExportError::Write { .. } => Failure::of(Exit::System, error),
    })?;
    let manifest = checkpoint.manifest();
    print(&format!(
        "exported checkpoint {} of {} to {}: {}, {}, trained on {}\n",
        manifest.number,
        plan.name,
        flags.to.display(),
        pluralize(layout.variables().len() as u64, "tensor"),
        pluralize(layout.total(), "parameter"),
        pluralize(manifest.examples, "example")
    ))?;
    if plan.has_tables() {
        let count = pluralize(plan.model.tables.len() as u64, "embedding table");
        print(&format!("exported {count} to {}\n", tables.display()))?;
    }
    Ok(())
}

fn latest_valid(store: &Arc<dyn Store>) -> Outcome<Checkpoint> {
    let (found, skipped) = windlass_checkpoint::latest_valid(store).map_err(store_failure)?;
    for SkippedCheckpoint { number, reason } in &skipped {
        remark(&format!("note: skipping checkpoint {number}, which is corrupt: {reason}"));
    }
    found.ok_or_else(|| no_valid_checkpoint(store, &skipped))
}

fn no_valid_checkpoint(store: &Arc<dyn Store>, skipped: &[SkippedCheckpoint]) -> Failure {
    let kind = if skipped.is_empty() { "complete" } else { "valid" };
    Failure::new(Exit::Input, format!("no {kind} checkpoint in {}", store.place()))
}

fn damage_failure(store: &Arc<dyn Store>, damage: &CheckpointError) -> Failure {
    match damage {
        CheckpointError::Unreadable(error) => store_failure(error.clone()),
        damage => Failure::new(Exit::Input, format!("in {}: {damage}", store.place())),
    }
}

/// Assigns an exit code to a store error.
fn store_failure(error: StoreError) -> Failure {
    let exit = match &error {
        StoreError::InvalidLocation { .. } | StoreError::InvalidName { .. } => Exit::Usage,
        // `what` is the path or URL of the file.
        StoreError::Failed { target, .. } if target.contains("://") => Exit::Network,
        StoreError::Failed { .. } | StoreError::Missing { .. } | StoreError::InvalidContent { .. } => {
            Exit::Input
        }
    };
    Failure::of(exit, error)
}

#[cfg(test)]
mod tests;
