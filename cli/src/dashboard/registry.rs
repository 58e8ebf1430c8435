//! Finds runs by name. Every call reads files and may wait for a coordinator.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use windlass_runs::run_dir::{PLAN_FILE, RUNS};
use windlass_study::StudyDirectory;

use super::reader::{RunReader, RunSnapshot, run_name};

/// The overview lists at most this many runs.
const RUNS_MAX: usize = 50;

/// The runs that a dashboard serves.
pub(super) struct RunRegistry {
    root: PathBuf,
    readers: Mutex<HashMap<PathBuf, Arc<Mutex<RunReader>>>>,
}

impl RunRegistry {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), readers: Mutex::default() }
    }

    /// The directory of the run with this name. The name comes from a request, so it is never joined to a path.
    pub(super) fn directory(&self, name: &str) -> Option<PathBuf> {
        run_directories(&self.root).into_iter().find(|directory| run_name(directory) == name)
    }

    pub(super) fn run(&self, name: &str) -> Option<Arc<RunSnapshot>> {
        Some(self.snapshot(&self.directory(name)?))
    }

    /// The most recent runs, and the number of older runs that were omitted.
    pub(super) fn recent(&self) -> (Vec<Arc<RunSnapshot>>, usize) {
        self.readers.lock().retain(|directory, _| directory.exists());
        let directories = run_directories(&self.root);
        let snapshots = directories.iter().take(RUNS_MAX).map(|directory| self.snapshot(directory));
        (snapshots.collect(), directories.len().saturating_sub(RUNS_MAX))
    }

    fn snapshot(&self, directory: &Path) -> Arc<RunSnapshot> {
        let new = || Arc::new(Mutex::new(RunReader::new(directory)));
        let reader = Arc::clone(self.readers.lock().entry(directory.to_owned()).or_insert_with(new));
        reader.lock().snapshot()
    }
}

/// The runs of a study or in a directory of runs, most recent first, or `root` itself if it is a run directory.
pub(super) fn run_directories(root: &Path) -> Vec<PathBuf> {
    // The path may be `.`, which has no file name to use as the run's name.
    let own = root.canonicalize().ok().filter(|root| root.join(PLAN_FILE).exists());
    let parent = match &own {
        _ if StudyDirectory::open(root).is_ok() => root.join(RUNS),
        Some(run) => return vec![run.clone()],
        None => root.to_owned(),
    };
    let entries =
        std::fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path()).chain(own);
    let with_start_time =
        |path: PathBuf| Some((path.join(PLAN_FILE).metadata().ok()?.modified().ok()?, path));
    let mut runs = Vec::from_iter(entries.filter_map(with_start_time));
    runs.sort();
    runs.into_iter().rev().map(|(_, path)| path).collect()
}
