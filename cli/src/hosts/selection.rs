//! Decides which files are copied to the hosts, and which are copied back.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ignore::{DirEntry, WalkBuilder};

use super::message::FileEntry;
use crate::run_dir::{CHECKPOINTS_DIRECTORY, COORDINATOR_FILE, LOGS, OBSERVER_FILE, PLAN_FILE, RUNS};
use crate::ui::remark_once;

/// Has the syntax of `.gitignore`, and takes precedence over it.
pub(super) const IGNORE_FILE: &str = ".windlassignore";
/// Files that mark a virtual environment, a cache, or the output of a comparison.
const MARKERS: [&str; 4] = ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG", "curves.csv"];

/// The user's code in the working directory.
pub(super) fn sources() -> impl Iterator<Item = FileEntry> {
    let mut walk = WalkBuilder::new(".");
    walk.add_custom_ignore_filename(IGNORE_FILE).require_git(false).follow_links(true);
    files(walk.filter_entry(|entry| !is_generated(entry) && entry.path() != Path::new(".").join(RUNS)))
}

/// The directories in the working directory that are neither hidden nor generated, even if they are ignored.
pub(super) fn directories() -> impl Iterator<Item = PathBuf> {
    let mut walk = WalkBuilder::new(".");
    walk.standard_filters(false).hidden(true).follow_links(true).max_depth(Some(1));
    let entries = walk.filter_entry(|entry| !is_generated(entry)).build().flatten().skip(1);
    entries
        .map(|entry| PathBuf::from(entry.file_name()))
        .filter(|path| path.is_dir() && path != Path::new(RUNS))
}

/// The files that a script has written in the working directory.
pub(super) fn written_since(time: SystemTime) -> impl Iterator<Item = FileEntry> {
    let mut walk = WalkBuilder::new(".");
    let all = files(walk.standard_filters(false).hidden(true).filter_entry(|entry| !is_generated(entry)));
    all.filter(move |file| file.modified >= time)
}

/// A file, or the contents of a directory without what a run needs only while it trains or resumes.
pub(super) fn contents(path: &Path) -> impl Iterator<Item = FileEntry> + use<> {
    let stays = |entry: &DirEntry| {
        let name = entry.file_name().to_string_lossy();
        let is_state = [CHECKPOINTS_DIRECTORY, COORDINATOR_FILE, OBSERVER_FILE].contains(&&*name)
            || name.starts_with("worker-") && name.ends_with(".state");
        is_state && entry.path().with_file_name(PLAN_FILE).exists()
    };
    let mut walk = WalkBuilder::new(path);
    files(
        walk.standard_filters(false).hidden(true).follow_links(true).filter_entry(move |entry| !stays(entry)),
    )
}

fn is_generated(entry: &DirEntry) -> bool {
    let has = |name: &str| entry.path().join(name).exists();
    let is_run = || has(PLAN_FILE) && has(LOGS);
    entry.file_type().is_some_and(|kind| kind.is_dir())
        && (entry.file_name() == "__pycache__" || MARKERS.into_iter().any(has) || is_run())
}

fn files(walk: &WalkBuilder) -> impl Iterator<Item = FileEntry> + use<> {
    walk.build().filter_map(|entry| {
        let skip = |why: String| remark_once(&format!("warning: not copied: {why} [file-not-copied]"));
        let path = entry.map_err(|error| skip(error.to_string())).ok()?.into_path();
        if path.to_str().is_none() {
            skip(format!("the name of {} is not valid UTF-8", path.display()));
            return None;
        }
        FileEntry::at(path.strip_prefix(".").unwrap_or(&path))
    })
}
