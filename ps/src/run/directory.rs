//! Writes a run's plan, final status and summary to its run directory.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use windlass_checkpoint::write_file;
use windlass_common::plan::Plan;
use windlass_common::records::{PrivacySpent, Summary};

/// The default subdirectory for checkpoints in the run directory.
pub const CHECKPOINTS_DIRECTORY: &str = "checkpoints";
/// The name of the plan file in the run directory.
pub const PLAN_FILE: &str = "plan.toml";
/// The name of the final model file in the run directory.
pub const MODEL_FILE: &str = "model.safetensors";
/// The name of the summary file in the run directory.
pub const SUMMARY_FILE: &str = "summary.json";
/// The name of the final status file in the run directory.
pub const STATUS_FILE: &str = "last-status.json";
/// The name of the file with the final state of a custom aggregation rule.
pub(crate) const AGGREGATOR_FILE: &str = "aggregator.state";

/// Reads the plan that is saved in a run directory.
///
/// # Errors
/// If the file cannot be read or parsed.
pub fn read_plan(run_directory: &Path) -> anyhow::Result<Plan> {
    let path = run_directory.join(PLAN_FILE);
    let text = fs::read_to_string(&path).with_context(|| format!("could not read {}", path.display()))?;
    Ok(Plan::parse(&text)?)
}

/// The directory that holds a run's plan, logs and results.
#[derive(Clone, Debug)]
pub(crate) struct RunDirectory(PathBuf);

impl RunDirectory {
    /// Writes the plan of a new launch into a directory that this process has locked.
    pub(crate) fn begin(path: &Path, plan: &Plan) -> anyhow::Result<Self> {
        // Other ranks would mistake the final status of an earlier launch for the end of this one.
        let status = path.join(STATUS_FILE);
        if status.exists() {
            fs::remove_file(&status).with_context(|| format!("could not remove {}", status.display()))?;
        }
        let directory = Self(path.to_owned());
        directory.write_plan(plan)?;
        directory.reopen_summary(None)?;
        Ok(directory)
    }

    pub(crate) fn write_plan(&self, plan: &Plan) -> anyhow::Result<()> {
        self.write(PLAN_FILE, plan.to_text().as_bytes())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Writes a file atomically.
    pub(crate) fn write(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let path = self.0.join(name);
        write_file(&path, &[content]).with_context(|| format!("could not write {}", path.display()))
    }

    pub(crate) fn write_summary(&self, summary: &Summary) -> io::Result<()> {
        let text = serde_json::to_string_pretty(summary).map_err(io::Error::from)?;
        self.write(SUMMARY_FILE, text.as_bytes()).map_err(io::Error::other)
    }

    /// Keeps any summary of an earlier launch from claiming that the run has ended, or has spent less than this.
    pub(crate) fn reopen_summary(&self, spent: Option<PrivacySpent>) -> io::Result<()> {
        let bytes = fs::read(self.0.join(SUMMARY_FILE)).unwrap_or_default();
        let Ok(earlier) = serde_json::from_slice::<Summary>(&bytes) else { return Ok(()) };
        let privacy = spent.or(earlier.privacy);
        self.write_summary(&Summary {
            completed: false,
            reason: String::new(),
            failure_kind: None,
            privacy,
            ..earlier
        })
    }

    pub(crate) fn write_status(&self, status: &impl serde::Serialize) -> anyhow::Result<()> {
        self.write(STATUS_FILE, &serde_json::to_vec(status)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_launch_removes_the_last_status() {
        let plan =
            Plan::parse(include_str!("../../../tests/released/efa2f69/runs/fedavg/plan.toml")).unwrap();
        let run = tempfile::tempdir().unwrap();
        RunDirectory::begin(run.path(), &plan).unwrap().write_status(&"done").unwrap();
        assert!(run.path().join(STATUS_FILE).exists());
        RunDirectory::begin(run.path(), &plan).unwrap();
        assert!(!run.path().join(STATUS_FILE).exists());
    }
}
