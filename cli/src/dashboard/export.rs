//! Creates TensorBoard event files from the logs of runs that have none.

use std::path::Path;
use std::{fs, io};

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_process::{OrExit, Outcome};
use windlass_runs::run_dir::logged::LoggedMetrics;
use windlass_runs::run_dir::tensorboard::EventFile;
use windlass_runs::run_dir::{COORDINATOR_FILE, PLAN_FILE, TENSORBOARD_FILE};

use super::log::RunLog;
use super::registry::run_directories;

/// Writes the missing event files of the runs in `root`, and returns their number.
///
/// # Errors
/// If a file cannot be written.
pub(crate) fn export_tensorboard(root: &Path) -> Outcome<u32> {
    let mut written = 0;
    for directory in &run_directories(root) {
        let file = directory.join(TENSORBOARD_FILE);
        // An active run writes its own event file, or can be exported when it has finished.
        if file.exists() || directory.join(COORDINATOR_FILE).exists() {
            continue;
        }
        let plan = match windlass_runs::run_dir::read_plan(&directory.join(PLAN_FILE)) {
            Ok(plan) => plan,
            Err(error) => {
                tracing::warn!("skipping a run: {}", error.message());
                continue;
            }
        };
        if let Err(error) = write(directory, &plan) {
            let _ = fs::remove_file(&file);
            return Err(error).or_fail(Exit::System, format!("could not write {}", file.display()));
        }
        written += 1;
    }
    Ok(written)
}

fn write(directory: &Path, plan: &Plan) -> io::Result<()> {
    let mut log = RunLog::new(directory);
    let (history, evaluations) = log.read(plan);
    let mut file = EventFile::open(directory, plan, history.start_us)?;
    let mut logged = LoggedMetrics::new(directory, 0);
    logged.copy_to(&mut file)?;
    for point in &history.curve {
        if let Some(loss) = point.loss.filter(|_| !logged.has_loss()) {
            let at_us = history.start_us + (point.position.at_s * 1e6) as u64;
            file.scalar(at_us, point.position.examples, "train/loss", loss)?;
        }
    }
    evaluations.iter().try_for_each(|evaluation| file.evaluation(evaluation))
}

#[cfg(test)]
mod tests {
    use windlass_runs::run_dir::{EVENTS_FILE, SUMMARY_FILE};

    use super::*;
    use crate::testing::plan_of_model;

    #[test]
    fn a_missing_event_file_is_written_once() {
        let directory = tempfile::tempdir().unwrap();
        let plan = plan_of_model("softmax", 1, 1);
        fs::write(directory.path().join(PLAN_FILE), plan.to_text()).unwrap();
        let push = r#"{"at_us":5000000,"event":"applied","number":1,"shard":0,"worker":0,"incarnation":1,"term":1,"sequence":0,"step":0,"base":0,"version":1,"staleness":0,"client":0,"examples":64,"work":64,"examples_applied":64,"loss":2.5}"#;
        fs::write(directory.path().join(EVENTS_FILE), format!("{push}\n")).unwrap();
        let evaluation = r#"{"examples":64,"pushes":1,"at_us":6000000,"step":1,"accuracy":0.5,"loss":1.0,"consistent":"one step"}"#;
        fs::write(directory.path().join(SUMMARY_FILE), format!(r#"{{"evaluations":[{evaluation}]}}"#))
            .unwrap();
        assert_eq!(export_tensorboard(directory.path()).unwrap(), 1);
        let bytes = fs::read(directory.path().join(TENSORBOARD_FILE)).unwrap();
        for name in ["train/loss", "test/accuracy", "test/loss"] {
            assert!(bytes.windows(name.len()).any(|part| part == name.as_bytes()), "{name}");
        }
        assert_eq!(export_tensorboard(directory.path()).unwrap(), 0);
    }
}
