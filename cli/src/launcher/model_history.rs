//! Saves the history of a run's global model: one file per evaluation point, which in fedavg is each round.
//!
//! A dedicated observer fetches the snapshots, so that a slow evaluation cannot make it miss one.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::{JoinHandle, block_in_place};
use windlass_common::plan::{Goal, Plan};
use windlass_process::Outcome;
use windlass_runs::run_dir::{BEST_FILE, MODEL_FILE, model_file};
use windlass_transport::Identity;
use windlass_worker::observer::{Observer, SnapshotReader, SnapshotResult};

/// The subdirectory of the run directory.
const MODELS: &str = "models";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A model in a run directory.
pub(crate) struct ModelFile {
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    /// The rounds or examples that it was trained on; `None` for the final and the best model.
    pub(crate) position: Option<u64>,
}

/// The models of a run: the final one with its tables, the best one, and the history from latest to earliest.
pub(crate) fn list(directory: &Path) -> Vec<ModelFile> {
    let of_history = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let number =
            name.strip_prefix("round-").or(name.strip_prefix("examples-"))?.strip_suffix(".safetensors")?;
        Some(ModelFile { position: Some(number.parse().ok()?), path: entry.path(), name })
    };
    let mut history = Vec::from_iter(
        fs::read_dir(directory.join(MODELS)).into_iter().flatten().flatten().filter_map(of_history),
    );
    history.sort_by_key(|model| std::cmp::Reverse(model.position));
    let tables = windlass_checkpoint::tables_path(Path::new(MODEL_FILE)).display().to_string();
    let last = [MODEL_FILE, &tables, BEST_FILE].map(|name| ModelFile {
        name: name.into(),
        path: directory.join(name),
        position: None,
    });
    last.into_iter().filter(|model| model.path.exists()).chain(history).collect()
}

/// Writes the history until it is dropped. The servers of a complete run wait for it before they end.
pub(crate) struct ModelWriter(JoinHandle<()>);

impl ModelWriter {
    /// Must be called on the runtime.
    pub(crate) fn start(directory: &Path, coordinator: &str, identity: &Identity) -> Self {
        let (models, coordinator, identity) =
            (directory.join(MODELS), coordinator.to_owned(), identity.clone());
        Self(tokio::spawn(async move {
            loop {
                // After a rollback the points since the checkpoint come again, and replace their files.
                if let Ok((statuses, reader)) =
                    Observer::connect(&coordinator, &identity, CONNECT_TIMEOUT).await
                    && follow(reader, statuses.plan(), &models).await
                {
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }))
    }
}

impl Drop for ModelWriter {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Saves each snapshot as it becomes available. Returns true if there will be no more.
async fn follow(mut reader: SnapshotReader, plan: &Plan, models: &Path) -> bool {
    let (mut point, mut parameters, mut has_failed) = (0, Vec::new(), false);
    loop {
        match reader.pull(point, &mut parameters).await {
            Ok(SnapshotResult::Values { step, examples_min, .. }) => {
                let name = match plan.goal() {
                    Goal::Rounds(_) => format!("round-{:06}.safetensors", step.0),
                    Goal::Examples(_) => format!("examples-{:010}.safetensors", examples_min.0),
                };
                let written = block_in_place(|| write(models, &name, plan, &mut parameters));
                if let (Err(failure), false) = (&written, has_failed) {
                    tracing::warn!("training continues without saving its models: {}", failure.message());
                }
                (point, has_failed) = (point + 1, written.is_err());
            }
            Ok(SnapshotResult::Skipped { next: Some(next) }) => {
                if point > 0 && matches!(plan.goal(), Goal::Rounds(_)) {
                    tracing::warn!(
                        "the models of some rounds were not saved, because rounds are faster than the disk"
                    );
                }
                point = next.max(point + 1);
            }
            Ok(SnapshotResult::Skipped { next: None }) => return point > 0,
            Err(_) => return false,
        }
    }
}

fn write(models: &Path, name: &str, plan: &Plan, parameters: &mut [f32]) -> Outcome<()> {
    windlass_runs::run_dir::create(models)?;
    plan.result_schema().finish(&plan.model.variables, parameters);
    model_file::write(&models.join(name), plan, parameters)
}
