//! Tells the files that a job has written on this host from those that were there before, or have come from elsewhere.

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome};
use windlass_runs::run_dir::script_files::OUTPUT;

use crate::left_out::LeftOut;
use crate::message::{FileEntry, Omission};
use crate::selection::{self, Selection};
use crate::{files, secrets};

/// Lists the files that have come from the first host, so that a later job may replace them.
const RECEIVED_FILE: &str = ".windlass-received.jsonl";

#[derive(Default)]
pub(super) struct Outputs {
    /// When the job began.
    since: Option<SystemTime>,
    /// The versions of files that this host has not written.
    received: HashSet<FileEntry>,
    /// The versions that `take_new` has returned.
    taken: HashSet<FileEntry>,
    /// Directories of results, which may be outside the working directory.
    results: Vec<PathBuf>,
    /// Directories whose files only this host needs.
    private: BTreeSet<PathBuf>,
    /// The owner-only files that only an earlier command has named.
    withheld: HashSet<FileEntry>,
    /// The private keys that the job has written.
    keys: BTreeSet<PathBuf>,
}

impl Outputs {
    /// Begins a job, for which the controller has copied these files. It copied the `earlier` ones for other jobs.
    pub(super) fn begin<'a>(&mut self, copied: &[PathBuf], earlier: impl Iterator<Item = &'a PathBuf>) {
        let earlier = earlier.filter_map(|path| FileEntry::at(path));
        self.withheld = earlier.filter(|file| secrets::is_owner_only_mode(file.mode)).collect();
        self.received.extend(files::read_list(Path::new(RECEIVED_FILE)));
        self.received.extend(copied.iter().filter_map(|path| FileEntry::at(path)));
        self.since = Some(SystemTime::now());
    }

    pub(super) fn add_result(&mut self, directory: PathBuf) {
        self.results.push(directory);
    }

    pub(super) fn add_private(&mut self, directory: PathBuf) {
        self.private.insert(directory);
    }

    /// Notes a file that has arrived. Before the job, those are the controller's.
    pub(super) fn on_received(&mut self, path: &Path) -> Outcome<()> {
        let Some(file) = FileEntry::at(path).filter(|_| self.since.is_some()) else { return Ok(()) };
        let listed = files::add_to_list(Path::new(RECEIVED_FILE), &file);
        self.received.insert(file);
        listed.or_fail(Exit::System, format!("could not write {RECEIVED_FILE}"))
    }

    /// Whether the job has written this version of a file on this host.
    pub(super) fn has_written(&self, file: &FileEntry) -> bool {
        self.since.is_some_and(|since| selection::is_written_since(&file.path, since))
            && !self.received.contains(file)
    }

    /// The results and written files, and these others, unless an earlier call has returned the same version.
    pub(super) fn take_new(&mut self, others: impl Iterator<Item = FileEntry>) -> Vec<FileEntry> {
        let all = Vec::from_iter(self.selections().flat_map(|selection| selection.files));
        let own = all.into_iter().filter(|file| {
            !self.received.contains(file) && !file.path.ancestors().any(|path| self.private.contains(path))
        });
        let new = own.chain(others).filter(|file| self.taken.insert(file.clone()));
        let (keys, files): (Vec<_>, _) = new.partition(|file| secrets::is_key(&file.path));
        self.keys.extend(keys.into_iter().map(|file| file.path));
        files
    }

    /// What the job has written on this host, but `take_new` has not returned.
    pub(super) fn left_out(&self) -> LeftOut {
        let is_related = |path: &Path, run: &PathBuf| path.starts_with(run) || run.starts_with(path);
        let is_missing = |(reason, path): &(Omission, PathBuf)| {
            let is_own = self.results.iter().chain(&self.private).any(|run| is_related(path, run));
            let is_returned = is_own && *reason == Omission::Results
                || self.results.iter().any(|run| run.starts_with(path));
            !is_returned && self.since.is_some_and(|since| selection::has_written_since(path, since))
        };
        let skipped = self.selections().flat_map(|selection| selection.left_out).filter(is_missing);
        // A message cannot hold a path that is not valid UTF-8.
        let skipped = skipped.map(|(reason, path)| (reason, path.to_string_lossy().into_owned().into()));
        skipped.chain(self.keys.iter().map(|path| (Omission::Key, path.clone()))).collect()
    }

    fn selections(&self) -> impl Iterator<Item = Selection> {
        let results = self.results.iter().filter(|path| path.exists()).map(|path| selection::contents(path));
        results.chain(self.since.map(selection::written_since))
    }

    /// The files that a script may have saved: in the working directory, and in `{run}` of the latest run.
    pub(super) fn saved(&self, with_earlier_jobs: bool) -> impl Iterator<Item = FileEntry> {
        let since = self.since.filter(|_| !with_earlier_jobs).unwrap_or(SystemTime::UNIX_EPOCH);
        let output = self.results.last().map(|run| run.join(OUTPUT)).filter(|path| path.exists());
        let output = output.into_iter().flat_map(|path| selection::contents(&path).files);
        selection::written_since(since)
            .files
            .into_iter()
            .chain(output)
            .filter(|file| !self.withheld.contains(file))
    }

    /// Whether this host takes the first host's version of a file. It keeps one that it has written itself.
    pub(super) fn wants(&self, file: &FileEntry) -> bool {
        !file.path.exists() || !file.is_here() && self.is_received(&file.path)
    }

    /// Removes this host's copies of files that have been deleted on the first host.
    pub(super) fn follow_deletions(&self, paths: &[PathBuf]) {
        for path in paths.iter().filter(|path| self.is_received(path)) {
            files::remove_with_empty_parents(path);
        }
    }

    fn is_received(&self, path: &Path) -> bool {
        FileEntry::at(path).is_some_and(|own| self.received.contains(&own))
    }
}
