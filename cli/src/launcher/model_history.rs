//! Keeps the trail of a run's global models: one file for each evaluation point, which in fedavg is each round.
//!
//! An observer of its own fetches them, so that neither the training nor a slow evaluation holds it up.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::{JoinHandle, block_in_place};
use windlass_common::exit::Exit;
use windlass_common::plan::{Goal, Plan};
use windlass_transport::Identity;
use windlass_worker::observer::{Observer, SnapshotReader, SnapshotSeen};

use crate::error::{OrExit, Outcome};
use crate::run_dir::model_file;
use crate::run_dir::{BEST_FILE, MODEL_FILE};

/// The folder in the run directory.
const MODELS: &str = "models";
const CONNECT: Duration = Duration::from_secs(5);
const AGAIN: Duration = Duration::from_millis(100);

/// A model in a run directory.
pub(crate) struct ModelFile {
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    /// The rounds or examples that it has behind it; `None` for the result and the best model.
    pub(crate) position: Option<u64>,
}

/// The models of a run: the result, the best one, and the trail from its end.
pub(crate) fn list(directory: &Path) -> Vec<ModelFile> {
    let of_trail = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let number =
            name.strip_prefix("round-").or(name.strip_prefix("examples-"))?.strip_suffix(".safetensors")?;
        Some(ModelFile { position: Some(number.parse().ok()?), path: entry.path(), name })
    };
    let mut trail = Vec::from_iter(
        fs::read_dir(directory.join(MODELS)).into_iter().flatten().flatten().filter_map(of_trail),
    );
    trail.sort_by_key(|model| std::cmp::Reverse(model.position));
    let last = [MODEL_FILE, BEST_FILE].map(|name| ModelFile {
        name: name.into(),
        path: directory.join(name),
        position: None,
    });
    last.into_iter().filter(|model| model.path.exists()).chain(trail).collect()
}

/// Writes the trail until it is dropped. The servers of a complete run wait for it before they end.
pub(crate) struct ModelWriter(JoinHandle<()>);

impl ModelWriter {
    /// Must be called on the runtime.
    pub(crate) fn start(directory: &Path, coordinator: &str, identity: &Identity) -> Self {
        let (folder, coordinator, identity) =
            (directory.join(MODELS), coordinator.to_owned(), identity.clone());
        Self(tokio::spawn(async move {
            loop {
                // After a rollback the points since the checkpoint come again, and replace their files.
                if let Ok((statuses, reader)) = Observer::connect(&coordinator, &identity, CONNECT).await
                    && follow(reader, statuses.plan(), &folder).await
                {
                    return;
                }
                tokio::time::sleep(AGAIN).await;
            }
        }))
    }
}

impl Drop for ModelWriter {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Writes each point that the servers have or reach. True if there will be no more.
async fn follow(mut reader: SnapshotReader, plan: &Plan, folder: &Path) -> bool {
    let (mut point, mut values, mut has_failed) = (0, Vec::new(), false);
    loop {
        match reader.pull(point, &mut values).await {
            Ok(SnapshotSeen::Values { step, examples_min, .. }) => {
                let name = match plan.goal() {
                    Goal::Rounds(_) => format!("round-{:06}.safetensors", step.0),
                    Goal::Examples(_) => format!("examples-{:010}.safetensors", examples_min.0),
                };
                let written = block_in_place(|| write(folder, &name, plan, &mut values));
                if let (Err(failure), false) = (&written, has_failed) {
                    tracing::warn!(
                        "the training goes on, and its models are not kept: {}",
                        failure.message()
                    );
                }
                (point, has_failed) = (point + 1, written.is_err());
            }
            Ok(SnapshotSeen::Skipped { next: Some(next) }) => {
                if point > 0 && matches!(plan.goal(), Goal::Rounds(_)) {
                    tracing::warn!("the models of some rounds are not kept: rounds are faster than the disk");
                }
                point = next.max(point + 1);
            }
            Ok(SnapshotSeen::Skipped { next: None }) => return point > 0,
            Err(_) => return false,
        }
    }
}

fn write(folder: &Path, name: &str, plan: &Plan, values: &mut [f32]) -> Outcome<()> {
    fs::create_dir_all(folder).or_fail(Exit::System, format!("could not make {}", folder.display()))?;
    plan.result_schema().finish(&plan.model.variables, values);
    model_file::write(&folder.join(name), plan, values)
}
