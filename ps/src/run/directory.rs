//! Writes the files that a run leaves behind: its plan, its status and its summary.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use windlass_checkpoint::{create_directory, write_file};
use windlass_common::plan::Plan;
use windlass_common::records::Summary;

/// The folder for checkpoints in the run directory, unless another location is given.
pub const CHECKPOINTS_DIRECTORY: &str = "checkpoints";
/// The plan's file in the run directory.
pub const PLAN_FILE: &str = "plan.toml";
/// The result's file in the run directory.
pub const MODEL_FILE: &str = "model.safetensors";
/// The summary's file in the run directory.
pub const SUMMARY_FILE: &str = "summary.json";
/// The last status's file in the run directory.
pub const STATUS_FILE: &str = "last-status.json";

/// The plan that a run was begun with.
///
/// # Errors
/// If it cannot be read.
pub(crate) fn read_plan(run_directory: &Path) -> anyhow::Result<Plan> {
    let path = run_directory.join(PLAN_FILE);
    let text = fs::read_to_string(&path).with_context(|| format!("could not read {}", path.display()))?;
    Ok(Plan::parse(&text)?)
}

/// The directory of a run.
#[derive(Clone, Debug)]
pub(crate) struct RunDirectory(PathBuf);

impl RunDirectory {
    /// Makes the directory and writes the plan. Refuses a directory that holds a result.
    pub(crate) fn create(path: &Path, plan: &Plan) -> anyhow::Result<Self> {
        let model = path.join(MODEL_FILE);
        anyhow::ensure!(
            !model.exists(),
            "{} contains a finished run; hint: choose another `--run-dir`",
            path.display()
        );
        create_directory(path).with_context(|| format!("could not create {}", path.display()))?;
        // Other ranks would take the status of an earlier launch for the end of this one.
        let status = path.join(STATUS_FILE);
        if status.exists() {
            fs::remove_file(&status).with_context(|| format!("could not remove {}", status.display()))?;
        }
        let directory = Self(path.to_owned());
        directory.write_plan(plan)?;
        Ok(directory)
    }

    pub(crate) fn write_plan(&self, plan: &Plan) -> anyhow::Result<()> {
        self.write(PLAN_FILE, plan.to_text().as_bytes())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Writes a file, whole or not at all.
    fn write(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let path = self.0.join(name);
        write_file(&path, &[content]).with_context(|| format!("could not write {}", path.display()))
    }

    pub(crate) fn write_summary(&self, summary: &Summary) -> io::Result<()> {
        let text = serde_json::to_string_pretty(summary).map_err(io::Error::from)?;
        self.write(SUMMARY_FILE, text.as_bytes()).map_err(io::Error::other)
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
        RunDirectory::create(run.path(), &plan).unwrap().write_status(&"done").unwrap();
        assert!(run.path().join(STATUS_FILE).exists());
        RunDirectory::create(run.path(), &plan).unwrap();
        assert!(!run.path().join(STATUS_FILE).exists());
    }
}
