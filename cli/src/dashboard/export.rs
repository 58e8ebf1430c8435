//! Writes event files for TensorBoard of runs that have none, from what their directories tell.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;

use super::log::RunLog;
use crate::error::{OrExit, Outcome};
use crate::run_dir::tensorboard::EventFile;
use crate::run_dir::{COORDINATOR_FILE, PLAN_FILE, TENSORBOARD_FILE};

/// Writes the files that are missing, and returns how many.
///
/// # Errors
/// If one cannot be written.
pub(super) fn export(directories: &[PathBuf]) -> Outcome<usize> {
    let mut written = 0;
    for directory in directories {
        let file = directory.join(TENSORBOARD_FILE);
        // A run that is under way has its own, or will be complete later.
        if file.exists() || directory.join(COORDINATOR_FILE).exists() {
            continue;
        }
        let plan = match crate::run_dir::read_plan(&directory.join(PLAN_FILE)) {
            Ok(plan) => plan,
            Err(error) => {
                tracing::warn!("left out: {}", error.message());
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
    let mut file = EventFile::open(directory, plan, history.began_us)?;
    for point in &history.curve {
        if let Some(loss) = point.loss {
            let at_us = history.began_us + (point.position.at_s * 1e6) as u64;
            file.scalar(at_us, point.position.examples, "train/loss", loss)?;
        }
    }
    evaluations.iter().try_for_each(|evaluation| file.evaluation(evaluation))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run_dir::{EVENTS_FILE, SUMMARY_FILE};
    use crate::testing::plan_of_model;

    #[test]
    fn a_run_without_a_file_gets_one_once() {
        let folder = tempfile::tempdir().unwrap();
        let plan = plan_of_model("softmax", 1, 1);
        fs::write(folder.path().join(PLAN_FILE), plan.to_text()).unwrap();
        let push = r#"{"at_us":5000000,"event":"applied","shard":0,"worker":0,"examples":64,"loss":2.5}"#;
        fs::write(folder.path().join(EVENTS_FILE), format!("{push}\n")).unwrap();
        let scored = r#"{"examples":64,"pushes":1,"at_us":6000000,"step":1,"accuracy":0.5,"loss":1.0,"consistent":"one step"}"#;
        fs::write(folder.path().join(SUMMARY_FILE), format!(r#"{{"evaluations":[{scored}]}}"#)).unwrap();
        let directories = [folder.path().to_owned()];
        assert_eq!(export(&directories).unwrap(), 1);
        let bytes = fs::read(folder.path().join(TENSORBOARD_FILE)).unwrap();
        for name in ["train/loss", "test/accuracy", "test/loss"] {
            assert!(bytes.windows(name.len()).any(|part| part == name.as_bytes()), "{name}");
        }
        assert_eq!(export(&directories).unwrap(), 0);
    }
}
