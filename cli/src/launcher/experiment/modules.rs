//! Collects the user's modules that a script imports, so that editing one invalidates the script's results.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use tempfile::NamedTempFile;
use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome};

use super::cache::{FileHashes, hash_files};

/// Replaces the hash of a file that changed during the run. It matches no content.
const CHANGED: &str = "changed during the run";

/// A temporary file to which every process of a script appends one path per line.
pub(super) struct ImportedModules {
    list: NamedTempFile,
    started: SystemTime,
}

impl ImportedModules {
    pub(super) fn new() -> Outcome<Self> {
        let list = NamedTempFile::new().or_fail(Exit::System, "could not create a temporary file")?;
        Ok(Self { list, started: SystemTime::now() })
    }

    pub(super) fn file(&self) -> &Path {
        self.list.path()
    }

    /// Hashes the modules that have been listed so far.
    pub(super) fn hashes(&self) -> Outcome<FileHashes> {
        let list = fs::read_to_string(self.file())
            .or_fail(Exit::System, format!("could not read {}", self.file().display()))?;
        let paths: BTreeSet<&str> = list.lines().collect();
        let mut hashes = hash_files(paths.into_iter().map(PathBuf::from));
        for (path, hash) in &mut hashes {
            if !fs::metadata(path).and_then(|file| file.modified()).is_ok_and(|at| at <= self.started) {
                CHANGED.clone_into(hash);
            }
        }
        Ok(hashes)
    }
}
