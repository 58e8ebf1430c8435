//! Collects the user's modules that a script imports, so that editing one invalidates the script's results.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tempfile::NamedTempFile;
use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome};

use super::cache::{FileHashes, hash_files};
use crate::launcher::source_files;

/// Replaces the hash of a file that changed during the run. It matches no content.
const CHANGED: &str = "changed during the run";

/// A temporary file to which every process of a script appends its modules. A line has the time of the import, or 0 if
/// that is unknown, and the path.
pub(super) struct ImportedModules {
    list: NamedTempFile,
    /// The scripts that the command names. They need not be Python's.
    named: Vec<PathBuf>,
    started: SystemTime,
}

/// The code that a run has used.
#[derive(Debug, Default)]
pub(in crate::commands::compare) struct Sources {
    hashes: FileHashes,
    /// The files that were written during the run, and possibly after their import.
    written: BTreeSet<String>,
    /// The files that were written during the run, and imported afterward.
    generated: BTreeSet<String>,
}

impl Sources {
    pub(super) fn unchanged(hashes: FileHashes) -> Self {
        Self { hashes, ..Self::default() }
    }

    /// The hashes that a later run must have to reuse this one.
    pub(super) fn stored(&self) -> FileHashes {
        let changed = self.written.iter().map(|path| (path.clone(), CHANGED.to_owned()));
        self.hashes.clone().into_iter().chain(changed).collect()
    }

    /// Adds the code of a later run. Returns a file that the two runs may have read in different versions.
    pub(in crate::commands::compare) fn add(&mut self, later: Self) -> Option<String> {
        for (path, hash) in later.hashes {
            let (is_written, is_generated) = (later.written.contains(&path), later.generated.contains(&path));
            match self.hashes.insert(path.clone(), hash.clone()) {
                None => {
                    self.written.extend(is_written.then(|| path.clone()));
                    self.generated.extend(is_generated.then_some(path));
                }
                // Its content may differ in every run, for example by a timestamp.
                Some(_) if is_generated && self.generated.contains(&path) => {}
                // A module that the script generates before it imports Windlass may be written in every run.
                Some(earlier) if earlier != hash || self.written.contains(&path) && !is_written => {
                    return Some(path);
                }
                Some(_) => {}
            }
        }
        None
    }
}

impl ImportedModules {
    pub(super) fn new(command: &[OsString]) -> Outcome<Self> {
        let list = NamedTempFile::new().or_fail(Exit::System, "could not create a temporary file")?;
        let named = source_files(command).filter_map(|path| std::path::absolute(path).ok()).collect();
        Ok(Self { list, named, started: SystemTime::now() })
    }

    pub(super) fn file(&self) -> &Path {
        self.list.path()
    }

    /// Hashes the modules that have been listed so far.
    pub(super) fn sources(&self) -> Outcome<Sources> {
        let list = fs::read_to_string(self.file())
            .or_fail(Exit::System, format!("could not read {}", self.file().display()))?;
        let mut imports: BTreeMap<&str, BTreeSet<SystemTime>> = BTreeMap::new();
        for (at_us, path) in list.lines().filter_map(|line| line.split_once(' ')) {
            let at = UNIX_EPOCH + Duration::from_micros(at_us.parse().unwrap_or(0));
            imports.entry(path).or_default().insert(at);
        }
        let hashes = hash_files(imports.keys().map(PathBuf::from).chain(self.named.iter().cloned()));
        let (mut written, mut generated) = (BTreeSet::new(), BTreeSet::new());
        for path in hashes.keys() {
            let modified = fs::metadata(path).and_then(|file| file.modified()).unwrap_or(SystemTime::now());
            let times = imports.remove(path.as_str()).unwrap_or_default();
            if modified > self.started {
                written.extend(times.first().is_none_or(|&at| at < modified).then(|| path.clone()));
                generated.extend(times.last().is_some_and(|&at| at >= modified).then(|| path.clone()));
            }
        }
        Ok(Sources { hashes, written, generated })
    }
}
