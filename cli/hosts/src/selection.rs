//! Decides which files are copied to the hosts, and which are copied back.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ignore::gitignore::Gitignore;
use ignore::{DirEntry, Match, WalkBuilder};
use windlass_runs::run_dir::{
    CHECKPOINTS_DIRECTORY, COORDINATOR_FILE, LOGS, OBSERVER_FILE, PLAN_FILE, RUNS, read_plan,
};

use super::left_out::LeftOut;
use super::message::{FileEntry, Omission};
use super::secrets::{is_key, is_key_directory, is_owner_only};

/// Has the syntax of `.gitignore`, and takes precedence over it.
pub(super) const IGNORE_FILE: &str = ".windlassignore";
/// Files that mark a virtual environment or a cache.
const MARKERS: [&str; 3] = ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"];
/// The file that marks a report, and how it begins in every release.
const REPORT_MARKER: (&str, &str) =
    ("curves.csv", "mode,rate,seed,seconds,steps,pushes,gradient_evaluations,");
/// No script misses these, or Windlass's own hidden files, so they are left out without a word.
const UNREPORTED: [&str; 4] = ["__pycache__", ".git", ".gitignore", ".DS_Store"];

/// The files to copy from a directory, and the rest of it.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) files: Vec<FileEntry>,
    pub(super) left_out: LeftOut,
}

/// The paths that the user has asked for: in the command, or with a line of [`IGNORE_FILE`] that starts with `!`.
#[derive(Clone, Debug)]
pub(super) struct Named {
    in_command: BTreeSet<PathBuf>,
    lines: Gitignore,
}

impl Named {
    pub(super) fn new(in_command: impl IntoIterator<Item = PathBuf>) -> Self {
        Self { in_command: in_command.into_iter().collect(), lines: Gitignore::new(IGNORE_FILE).0 }
    }

    fn contains(&self, path: &Path) -> bool {
        self.in_command.contains(path) || self.is_listed(path)
    }

    /// A pattern such as `!*/` only undoes another one, so a directory must be listed by its name.
    fn is_listed(&self, path: &Path) -> bool {
        let is_directory = path.is_dir();
        matches!(self.lines.matched(path, is_directory),
            Match::Whitelist(line) if !(is_directory && line.original().contains('*')))
    }
}

/// The user's code in the working directory.
pub(super) fn sources(named: &Named) -> Selection {
    let (root, own, boundary) = (Path::new("."), named.clone(), Boundary::new(Path::new(".")));
    let mut builder = WalkBuilder::new(root);
    builder.add_custom_ignore_filename(IGNORE_FILE).require_git(false).follow_links(true);
    let selection = walk(builder, move |path| {
        let output = if path == Path::new(RUNS) { Some(Omission::Results) } else { generated(path) };
        let link = || boundary.omission(path).filter(|_| !own.contains(path));
        let keys = || is_key_directory(path).then_some(Omission::Key);
        keys().or(output.filter(|_| !own.is_listed(path))).or_else(link)
    });
    selection.without_secrets(Path::new(""), named)
}

/// The contents of a directory that is an input of the command.
pub(super) fn input(directory: &Path, named: &Named) -> Selection {
    contents(directory).without_secrets(directory, named)
}

/// The files that a script has written in the working directory.
pub(super) fn written_since(time: SystemTime) -> Selection {
    let boundary = Boundary::new(Path::new("."));
    let link = move |path: &Path| match path.is_symlink() && path.is_dir() {
        true => Some(Omission::Link),
        false => boundary.omission(path),
    };
    let mut selection = walk(visible(Path::new(".")), move |path| link(path).or_else(|| generated(path)));
    selection.files.retain(|file| is_written_since(&file.path, time));
    selection
}

/// Whether a file has been written or put in its place since then. A copy may have the modification time of its original.
pub(super) fn is_written_since(path: &Path, time: SystemTime) -> bool {
    let is_new = |metadata: fs::Metadata| {
        let changed = Duration::new(metadata.ctime().max(0).unsigned_abs(), metadata.ctime_nsec() as u32);
        SystemTime::UNIX_EPOCH + changed >= time
    };
    path.symlink_metadata().is_ok_and(is_new) || path.is_file() && path.metadata().is_ok_and(is_new)
}

/// Whether that is true of this file, or of any in this directory.
pub(super) fn has_written_since(path: &Path, time: SystemTime) -> bool {
    let mut entries = WalkBuilder::new(path).standard_filters(false).build().flatten();
    is_written_since(path, time)
        || !path.is_symlink() && entries.any(|entry| is_written_since(entry.path(), time))
}

/// The contents of a directory, without what a run needs only while it trains or resumes.
pub(super) fn contents(directory: &Path) -> Selection {
    let is_state = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_state = [CHECKPOINTS_DIRECTORY, COORDINATOR_FILE, OBSERVER_FILE].contains(&&*name)
            || name.starts_with("worker-") && name.ends_with(".state");
        is_state && path.parent().is_some_and(is_run)
    };
    let (mut builder, boundary) = (visible(directory), Boundary::new(directory));
    builder.follow_links(true);
    let mut selection =
        walk(
            builder,
            move |path| if is_state(path) { Some(Omission::Results) } else { boundary.omission(path) },
        );
    selection.left_out.retain(|(reason, _)| *reason != Omission::Results);
    selection
}

/// The files of an installed package, which may be owner-only or links.
pub(super) fn package(directory: &Path) -> Vec<FileEntry> {
    let mut builder = visible(directory);
    builder.follow_links(true);
    walk(builder, generated).files
}

/// The entries of the working directory that are worth reporting.
pub(super) fn top_level() -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(".").into_iter().flatten().flatten();
    entries.map(|entry| PathBuf::from(entry.file_name())).filter(|path| is_reported(path))
}

impl Selection {
    /// Leaves out keys, and the files that are owner-only or are in such a directory below `root`.
    fn without_secrets(mut self, root: &Path, named: &Named) -> Self {
        self.files.retain(|FileEntry { path, .. }| {
            let mut levels =
                path.ancestors().take_while(|level| *level != root && level.file_name().is_some());
            let reason = if named.in_command.contains(path) {
                None
            } else if is_key(path) {
                Some(Omission::Key)
            } else {
                (levels.any(is_owner_only) && !named.is_listed(path)).then_some(Omission::OwnerOnly)
            };
            self.left_out.extend(reason.map(|reason| (reason, path.clone())));
            reason.is_none()
        });
        self
    }
}

/// The directories within which links are followed: the one that is copied, and the working directory.
struct Boundary(Vec<PathBuf>);

impl Boundary {
    fn new(directory: &Path) -> Self {
        Self([directory, Path::new(".")].into_iter().flat_map(Path::canonicalize).collect())
    }

    /// Leaves out a link that leads elsewhere, nowhere, or in a circle.
    fn omission(&self, path: &Path) -> Option<Omission> {
        let is_inside = |target: PathBuf| {
            let is_circle = path.with_file_name(".").canonicalize().is_ok_and(|own| own.starts_with(&target));
            !is_circle && self.0.iter().any(|directory| target.starts_with(directory))
        };
        (path.is_symlink() && !path.canonicalize().is_ok_and(is_inside)).then_some(Omission::Link)
    }
}

fn generated(path: &Path) -> Option<Omission> {
    if !path.is_dir() {
        None
    } else if path.ends_with("__pycache__") || MARKERS.iter().any(|name| path.join(name).exists()) {
        Some(Omission::Generated)
    } else {
        (path.join(LOGS).exists() && is_run(path) || is_report(path)).then_some(Omission::Results)
    }
}

/// Any program may write a file with the name of ours, so its contents decide.
fn is_run(directory: &Path) -> bool {
    let plan = directory.join(PLAN_FILE);
    plan.is_file() && read_plan(&plan).is_ok()
}

fn is_report(directory: &Path) -> bool {
    let (file, mut start) = (directory.join(REPORT_MARKER.0), [0; REPORT_MARKER.1.len()]);
    file.is_file()
        && file.with_file_name("report.html").exists()
        && File::open(file).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == REPORT_MARKER.1.as_bytes()
}

fn visible(directory: &Path) -> WalkBuilder {
    let mut builder = WalkBuilder::new(directory);
    builder.standard_filters(false).hidden(true);
    builder
}

/// Selects the files that the builder's own filters allow, and for which `rule` has no reason to leave them out.
fn walk(
    mut builder: WalkBuilder,
    rule: impl Fn(&Path) -> Option<Omission> + Send + Sync + 'static,
) -> Selection {
    let rule = Arc::new(move |path: &Path| match path.to_str() {
        Some(_) => rule(path),
        None => Some(Omission::Unreadable),
    });
    let filter = Arc::clone(&rule);
    builder.filter_entry(move |entry| filter(plain(entry.path())).is_none());
    let entries = Vec::from_iter(builder.build().flatten());
    let seen: HashSet<_> = entries.iter().map(DirEntry::path).collect();
    let mut left_out = Vec::new();
    // The builder does not report what it skips, so that is found by listing the directories again.
    for directory in entries.iter().filter(|entry| entry.path().is_dir()).map(DirEntry::path) {
        let Ok(children) = fs::read_dir(directory) else {
            left_out.push((Omission::Unreadable, plain(directory).to_owned()));
            continue;
        };
        let skipped = children.flatten().map(|child| child.path()).filter(|path| !seen.contains(&**path));
        for path in skipped.map(|path| plain(&path).to_owned()).filter(|path| is_reported(path)) {
            let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
            let by_builder = if is_hidden { Omission::Hidden } else { Omission::Ignored };
            left_out.push((rule(&path).unwrap_or(by_builder), path));
        }
    }
    Selection {
        files: entries.iter().filter_map(|entry| FileEntry::at(plain(entry.path()))).collect(),
        left_out,
    }
}

fn is_reported(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    !UNREPORTED.contains(&&*name) && !name.starts_with(".windlass")
}

/// The path without a leading `./`.
fn plain(path: &Path) -> &Path {
    path.strip_prefix(".").unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_and_reports_are_recognized_by_their_contents() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
        for name in [PLAN_FILE, LOGS, "report.html", REPORT_MARKER.0] {
            write(name, &"mode,rate,seed,loss\n".repeat(10));
        }
        assert_eq!(generated(directory.path()), None);
        write(REPORT_MARKER.0, &windlass_report::curves_csv(&windlass_report::Comparison::default()));
        assert_eq!(generated(directory.path()), Some(Omission::Results));
    }

    #[test]
    fn the_stored_runs_of_every_release_are_recognized() {
        let stored = package(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released"));
        let plans = stored.iter().map(|file| &file.path).filter(|path| path.ends_with(PLAN_FILE));
        let runs = Vec::from_iter(plans.filter_map(|plan| plan.parent()));
        assert!(!runs.is_empty());
        runs.into_iter().for_each(|run| assert!(is_run(run), "{}", run.display()));
    }
}
