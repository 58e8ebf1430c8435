//! Reads and writes a run's `summary.json`.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::records::Summary;
use windlass_process::{OrExit, Outcome};

use super::{SUMMARY_FILE, write_whole};

/// Reads the summary; `None` if the run has not written one.
///
/// # Errors
/// If the file exists but is unreadable or invalid.
pub fn read(run: &Path) -> Outcome<Option<Summary>> {
    let file = run.join(SUMMARY_FILE);
    if !file.exists() {
        return Ok(None);
    }
    let text =
        std::fs::read_to_string(&file).or_fail(Exit::System, format!("could not read {}", file.display()))?;
    serde_json::from_str(&text)
        .or_fail(Exit::System, format!("{} is not a valid summary", file.display()))
        .map(Some)
}

/// Replaces the summary atomically.
///
/// # Errors
/// If the file cannot be written.
pub fn write(run: &Path, summary: &Summary) -> Outcome<()> {
    write_whole(run, SUMMARY_FILE, &(serde_json::to_string_pretty(summary).or_exit(Exit::System)? + "\n"))
}
