//! Finds runs by name. Every call reads files and may wait for a coordinator.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use windlass_runs::run_dir::{BASELINES, PLAN_FILE, RUNS, TRIALS};
use windlass_study::{DEFAULT_RUN, StudyDirectory};

use super::reader::{RunReader, RunSnapshot};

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
        named_runs(&self.root).into_iter().find(|(own, _)| own == name).map(|(_, directory)| directory)
    }

    pub(super) fn run(&self, name: &str) -> Option<Arc<RunSnapshot>> {
        Some(self.snapshot(name, &self.directory(name)?))
    }

    /// The most recent runs, and the number of older runs that were omitted.
    pub(super) fn recent(&self) -> (Vec<Arc<RunSnapshot>>, usize) {
        self.readers.lock().retain(|directory, _| directory.exists());
        let runs = named_runs(&self.root);
        let snapshots = runs.iter().take(RUNS_MAX).map(|(name, directory)| self.snapshot(name, directory));
        (snapshots.collect(), runs.len().saturating_sub(RUNS_MAX))
    }

    fn snapshot(&self, name: &str, directory: &Path) -> Arc<RunSnapshot> {
        let new = || Arc::new(Mutex::new(RunReader::new(name.to_owned(), directory)));
        let reader = Arc::clone(self.readers.lock().entry(directory.to_owned()).or_insert_with(new));
        reader.lock().snapshot()
    }
}

/// The runs in a directory of runs, a comparison or a study, most recent first, or `root` itself if it is a run directory.
pub(super) fn named_runs(root: &Path) -> Vec<(String, PathBuf)> {
    // The path may be `.`, which has no file name to use as the run's name.
    let own = root.canonicalize().ok().filter(|root| root.join(PLAN_FILE).exists());
    let own = own.map(|own| (own.file_name().unwrap_or_default().to_string_lossy().into_owned(), own));
    let mut runs = Vec::new();
    if StudyDirectory::open(root).is_ok() {
        runs = children(&root.join(RUNS), "");
        // A study's unnamed run has the name of the study, unless another run has taken it.
        let is_taken = |name: &str| runs.iter().any(|(other, _)| other == name);
        let own = own.map(|(name, own)| (if is_taken(&name) { DEFAULT_RUN.into() } else { name }, own));
        runs.extend(own);
    } else if own.is_some() {
        runs.extend(own);
    } else {
        runs = of_comparison(root, "");
        for (name, child) in children(root, "") {
            runs.extend(of_comparison(&child, &format!("{name}:")));
            runs.push((name, child));
        }
    }
    let with_start_time =
        |run: (String, PathBuf)| Some((run.1.join(PLAN_FILE).metadata().ok()?.modified().ok()?, run));
    let mut runs = Vec::from_iter(runs.into_iter().filter_map(with_start_time));
    runs.sort();
    runs.into_iter().rev().map(|(_, run)| run).collect()
}

/// The runs, the trials and the baselines of a comparison. Their names have no slash, which a proxy might decode.
fn of_comparison(out: &Path, prefix: &str) -> Vec<(String, PathBuf)> {
    let others = [TRIALS, BASELINES].map(|part| children(&out.join(part), &format!("{prefix}{part}:")));
    [children(&out.join(RUNS), prefix), others.concat()].concat()
}

fn children(parent: &Path, prefix: &str) -> Vec<(String, PathBuf)> {
    let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
    entries.map(|entry| (format!("{prefix}{}", entry.file_name().display()), entry.path())).collect()
}
