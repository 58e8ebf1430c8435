//! Creates TensorBoard event files from the logs of runs that have none.

use std::fs;
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome};
use windlass_runs::MetricsWriter;
use windlass_runs::record::RunRecord;
use windlass_runs::run_dir::{COORDINATOR_FILE, TENSORBOARD_FILE};

use super::registry::named_runs;

/// Writes the missing event files of the runs in `root`, and returns their number.
///
/// # Errors
/// If a file cannot be written.
pub(crate) fn export_tensorboard(root: &Path) -> Outcome<u32> {
    let mut written = 0;
    for (_, directory) in named_runs(root) {
        let file = directory.join(TENSORBOARD_FILE);
        // An active run writes its own event file, or can be exported when it has finished.
        if file.exists() || directory.join(COORDINATOR_FILE).exists() {
            continue;
        }
        let record = match RunRecord::read(&directory) {
            Ok(record) => record,
            Err(error) => {
                tracing::warn!("skipping a run: {}", error.message());
                continue;
            }
        };
        if let Err(error) = MetricsWriter::export(&record) {
            let _ = fs::remove_file(&file);
            return Err(error).or_fail(Exit::System, format!("could not write {}", file.display()));
        }
        written += 1;
    }
    Ok(written)
}

#[cfg(test)]
mod tests {
    use windlass_runs::run_dir::{EVENTS_FILE, PLAN_FILE, SUMMARY_FILE};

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
        fs::write(
            directory.path().join(SUMMARY_FILE),
            format!(r#"{{"completed":true,"evaluations":[{evaluation}]}}"#),
        )
        .unwrap();
        assert_eq!(export_tensorboard(directory.path()).unwrap(), 1);
        let bytes = fs::read(directory.path().join(TENSORBOARD_FILE)).unwrap();
        for name in ["train/loss", "test/accuracy", "test/loss"] {
            assert!(bytes.windows(name.len()).any(|part| part == name.as_bytes()), "{name}");
        }
        assert_eq!(export_tensorboard(directory.path()).unwrap(), 0);
    }
}
