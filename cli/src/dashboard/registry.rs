//! Finds the runs of a folder by their names. Each call reads files, and may wait for a coordinator.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::reader::{Look, Watched, name_of};
use crate::run_dir::PLAN_FILE;

/// The newest runs of a folder that are listed.
const RUNS_MAX: usize = 50;

/// The runs that are shown.
pub(super) struct Site {
    root: PathBuf,
    runs: Mutex<HashMap<PathBuf, Arc<Mutex<Watched>>>>,
}

impl Site {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), runs: Mutex::default() }
    }

    /// The directory of the run with this name. No path is made of the name, which comes from a request.
    pub(super) fn directory(&self, name: &str) -> Option<PathBuf> {
        directories(&self.root).into_iter().find(|directory| name_of(directory) == name)
    }

    pub(super) fn run(&self, name: &str) -> Option<Arc<Look>> {
        Some(self.look(&self.directory(name)?))
    }

    /// The newest runs, and the number of older ones.
    pub(super) fn newest(&self) -> (Vec<Arc<Look>>, usize) {
        self.runs.lock().retain(|directory, _| directory.exists());
        let found = directories(&self.root);
        let looks = found.iter().take(RUNS_MAX).map(|directory| self.look(directory));
        (looks.collect(), found.len().saturating_sub(RUNS_MAX))
    }

    fn look(&self, directory: &Path) -> Arc<Look> {
        let new = || Arc::new(Mutex::new(Watched::new(directory)));
        let watched = Arc::clone(self.runs.lock().entry(directory.to_owned()).or_insert_with(new));
        watched.lock().look()
    }
}

/// The directories of the runs in a folder, the newest first; or the folder itself, if it is that of a run.
pub(super) fn directories(root: &Path) -> Vec<PathBuf> {
    if root.join(PLAN_FILE).exists() {
        // It may be given as a dot, which is no name.
        return Vec::from_iter(root.canonicalize());
    }
    let entries = std::fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    let planned = |path: PathBuf| Some((path.join(PLAN_FILE).metadata().ok()?.modified().ok()?, path));
    let mut found = Vec::from_iter(entries.filter_map(planned));
    found.sort();
    found.into_iter().rev().map(|(_, path)| path).collect()
}
