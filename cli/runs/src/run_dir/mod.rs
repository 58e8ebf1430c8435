//! Names, creates and finds the files of a run directory.

pub mod aborted_start;
pub mod clients_file;
pub mod discovery;
pub mod last_status;
mod location;
pub mod model_file;
pub mod privacy;
pub mod ranking;
pub mod received;
pub mod script_files;
pub mod script_result;
pub mod summary;
pub mod tail;
pub(crate) mod tensorboard;
pub mod transcript;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_common::plan::{CUSTOM_MODEL, Plan, TEXT_BYTES_MAX};
use windlass_common::wire::Validation;
use windlass_process::{Failure, OrExit, Outcome};
pub use windlass_ps::{
    CHECKPOINTS_DIRECTORY, DECISIONS_FILE, EVENTS_FILE, MODEL_FILE, PLAN_FILE, SUMMARY_FILE,
};

pub use location::{RunLocation, script_name};

/// The sites' results for one model.
pub type SiteResults = BTreeMap<WorkerId, Validation>;

/// The default parent of run directories.
pub const RUNS: &str = "runs";
/// The subdirectory of a comparison with the trials of `--lr auto`.
pub const TRIALS: &str = "rates";
/// The subdirectory of a comparison with the baseline of a built-in model.
pub const BASELINES: &str = "baselines";
/// The model with the best evaluation, if that is not the final one.
pub const BEST_FILE: &str = "best.safetensors";
/// In a study, the copy of `--init-from`.
pub const INITIAL_FILE: &str = "initial.safetensors";
/// One line per evaluation.
pub const EVALUATIONS_FILE: &str = "evaluations.jsonl";
/// Scalars and hyperparameters for TensorBoard.
pub const TENSORBOARD_FILE: &str = "events.out.tfevents.windlass";
/// The address of server 0, while the run is in progress.
pub const COORDINATOR_FILE: &str = "coordinator";
/// An observer's identity, while the run is in progress.
pub const OBSERVER_FILE: &str = "observer.pem";
/// Exists on a node with a run directory of its own, once the run is complete.
pub const COMPLETE_FILE: &str = "complete";
/// The subdirectory with the output of each process.
pub const LOGS: &str = "logs";

/// Reads and checks a plan.
///
/// # Errors
/// If the file is unreadable or invalid.
pub fn read_plan(file: &Path) -> Outcome<Plan> {
    let unreadable = || format!("could not read the plan {}", file.display());
    let length = fs::metadata(file).or_fail(Exit::Input, unreadable())?.len();
    if length > TEXT_BYTES_MAX as u64 {
        let message =
            format!("{} has {length} bytes, but a plan may have at most {TEXT_BYTES_MAX}", file.display());
        return Err(Failure::new(Exit::Input, message));
    }
    Plan::parse(&fs::read_to_string(file).or_fail(Exit::Input, unreadable())?)
        .or_fail(Exit::Input, file.display())
}

/// Whether the workers decide their own batch size and learning rate, so that the plan holds only placeholders for
/// them. A plan does not name its workload, so this includes custom worker programs in federated modes.
pub(crate) fn is_script_plan(plan: &Plan) -> bool {
    plan.model.name == CUSTOM_MODEL && (plan.is_open() || plan.mode.local().is_some())
}

/// Whether the test set chooses the run's [`BEST_FILE`]. Its metrics on that set are then not test results.
pub fn selects_on_test_set(plan: &Plan) -> bool {
    plan.data.validation == 0 && plan.study.is_none()
}

/// Creates a directory and its ancestors, so that they survive a power failure.
///
/// # Errors
/// If it cannot be created.
pub fn create(directory: &Path) -> Outcome<()> {
    windlass_checkpoint::create_directory(directory)
        .or_fail(Exit::System, format!("could not create the directory {}", directory.display()))
}

/// Replaces a file atomically.
///
/// # Errors
/// If it cannot be written. An earlier file of this name is then unchanged.
pub fn write_whole(directory: &Path, name: &str, text: &str) -> Outcome<()> {
    let path = directory.join(name);
    windlass_checkpoint::write_file(&path, &[text.as_bytes()])
        .or_fail(Exit::System, format!("could not write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_replaced_atomically() {
        let run = tempfile::tempdir().unwrap();
        write_whole(run.path(), PLAN_FILE, "first").unwrap();
        write_whole(run.path(), PLAN_FILE, "second").unwrap();
        assert_eq!(fs::read_to_string(run.path().join(PLAN_FILE)).unwrap(), "second");
        // A failed write leaves no temporary file behind.
        create(&run.path().join(LOGS)).unwrap();
        assert_eq!(write_whole(run.path(), LOGS, "third").unwrap_err().exit, Exit::System);
        assert_eq!(fs::read_dir(run.path()).unwrap().count(), 2);
    }
}
