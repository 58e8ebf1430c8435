//! Keeps other commands from changing the files of a detached job.
//!
//! Each agent of such a job holds a lock on a file that names its directory. The system releases that however it ends.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use crate::files::children;

const CLAIMS: &str = ".windlass/.claims";

#[derive(Serialize, Deserialize)]
struct Record {
    job: String,
    directory: PathBuf,
    stop_command: String,
}

/// Claims the working directory until the returned file is dropped.
pub(super) fn create(job: String, stop_command: String) -> io::Result<NamedTempFile> {
    let record = Record { job, directory: std::env::current_dir()?, stop_command };
    DirBuilder::new().recursive(true).mode(0o700).create(claims())?;
    let mut file = NamedTempFile::new_in(claims())?;
    // It is locked before it has a record, so that it never looks abandoned.
    file.as_file().lock()?;
    file.write_all(&serde_json::to_vec(&record)?)?;
    Ok(file)
}

/// The command that stops another job whose directory is the working directory, contains it, or is inside it.
pub(super) fn conflict(job: &str) -> io::Result<Option<String>> {
    let directory = std::env::current_dir()?;
    for path in children(&claims()) {
        let Ok(file) = File::open(&path) else { continue };
        let Ok(record) = serde_json::from_reader::<_, Record>(io::BufReader::new(&file)) else { continue };
        let overlaps = directory.starts_with(&record.directory) || record.directory.starts_with(&directory);
        if file.try_lock_shared().is_ok() {
            // Its agent was killed.
            let _ = fs::remove_file(path);
        } else if overlaps && record.job != job {
            return Ok(Some(record.stop_command));
        }
    }
    Ok(None)
}

fn claims() -> PathBuf {
    std::env::home_dir().unwrap_or_default().join(CLAIMS)
}
