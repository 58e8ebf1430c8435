//! Maintains a copy of the cores and their tests, in which all mutations are compiled in a single build.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::merge;

/// The directories to copy, relative to the workspace root.
const COPIED_PATHS: [&str; 4] = ["common", "ps/core", "worker/core", "tests"];
/// The subdirectories that are not copied: other nested crates, and the mutation tests themselves.
const EXCLUDED_PATHS: [&str; 4] =
    ["common/transport", "tests/process", "tests/mutations", "tests/tests/mutations"];
/// The crate root to which the function that selects the active mutation is appended.
const SELECTOR_FILE: &str = "common/src/lib.rs";

/// A reduced workspace that contains only the cores and their tests.
pub(super) struct WorkspaceCopy {
    /// The root of the original workspace.
    pub(super) source_root: PathBuf,
    pub(super) work_dir: PathBuf,
    pub(super) target_dir: PathBuf,
}

impl WorkspaceCopy {
    /// Updates the copy to match the workspace, with each patch merged in and selectable by its 1-based
    /// index. Files that are already up to date are not rewritten, which avoids rebuilding their dependents.
    pub(super) fn sync(&self, patches: &[PathBuf]) {
        let mut written = self.merged_files(patches);
        let root = written
            .entry(SELECTOR_FILE.into())
            .or_insert_with(|| self.read_original(SELECTOR_FILE).into_bytes());
        root.extend(merge::SELECTOR_SOURCE.as_bytes());
        for part in COPIED_PATHS {
            self.mirror(Path::new(part), &written);
        }
        write_if_different(
            &self.work_dir.join("Cargo.toml"),
            reduced_manifest(&self.read_original("Cargo.toml")).as_bytes(),
        );
        write_if_different(&self.work_dir.join("Cargo.lock"), self.read_original("Cargo.lock").as_bytes());
    }

    /// Returns the files that the patches change, each with all of its patches merged in.
    ///
    /// # Panics
    /// Panics if a patch does not apply, or changes anything outside function bodies.
    pub(super) fn merged_files(&self, patches: &[PathBuf]) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut changed: BTreeMap<String, BTreeMap<usize, String>> = BTreeMap::new();
        for (number, patch) in (1..).zip(patches) {
            for (path, text) in self.patched_files(patch) {
                changed.entry(path).or_default().insert(number, text);
            }
        }
        let merged = |(path, changed): (String, BTreeMap<usize, String>)| {
            let text =
                merge::merge_mutations(&self.read_original(&path), &changed, path.starts_with("common/"));
            let text = text.unwrap_or_else(|reason| panic!("{path}: {reason}"));
            (PathBuf::from(path), text.into_bytes())
        };
        changed.into_iter().map(merged).collect()
    }

    fn read_original(&self, path: &str) -> String {
        let path = self.source_root.join(path);
        fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
    }

    /// Returns the path and patched text of each file that a patch changes.
    fn patched_files(&self, patch: &Path) -> Vec<(String, String)> {
        let text = fs::read_to_string(patch).expect("a patch can be read");
        let names: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("+++ b/")).collect();
        let directory = self.work_dir.with_file_name("patched");
        for name in &names {
            let copy = directory.join(name);
            fs::create_dir_all(copy.parent().expect("a file has a parent directory"))
                .expect("the target folder can be written");
            fs::write(copy, self.read_original(name)).expect("the target folder can be written");
        }
        let mut git = Command::new("git");
        // The directory is inside a Git clone, but Git must not treat it as part of that repository.
        git.env("GIT_CEILING_DIRECTORIES", directory.parent().expect("the directory has a parent"));
        let done = git.current_dir(&directory).arg("apply").arg(patch).output().expect("git can be run");
        let reason = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "{} does not apply any more: {reason}", patch.display());
        let patched = |name: &str| fs::read_to_string(directory.join(name)).expect("the file was written");
        names.into_iter().map(|name| (name.to_owned(), patched(name))).collect()
    }

    /// Copies compiled third-party dependencies from `built`, if the copy has not been built yet.
    pub(super) fn reuse_built_dependencies(&self, built: &Path) {
        let here = self.target_dir.join("debug");
        if !here.exists() && built.exists() {
            let staging = self.target_dir.join("partly");
            drop(fs::remove_dir_all(&staging));
            for part in ["build", "deps", ".fingerprint"] {
                copy_with_mtimes(&built.join(part), &staging.join(part), |name| !name.contains("windlass"));
            }
            fs::rename(&staging, &here).unwrap_or_else(|e| panic!("{}: {e}", here.display()));
        }
    }

    /// Mirrors the directory `part` into the copy, using the contents in `written` where present. Removes
    /// files that no longer exist in the original.
    fn mirror(&self, part: &Path, written: &BTreeMap<PathBuf, Vec<u8>>) {
        let (from, to) = (&self.source_root, &self.work_dir);
        let wanted = |path: &PathBuf| !EXCLUDED_PATHS.iter().any(|left| path == Path::new(left));
        let names = |directory: &Path| -> BTreeSet<PathBuf> {
            let entries = fs::read_dir(directory.join(part)).into_iter().flatten();
            entries
                .map(|entry| part.join(entry.expect("a directory can be listed").file_name()))
                .filter(wanted)
                .collect()
        };
        fs::create_dir_all(to.join(part)).expect("the target folder can be written");
        let here = names(from);
        for gone in names(to).difference(&here) {
            let gone = to.join(gone);
            let removed = if gone.is_dir() { fs::remove_dir_all(&gone) } else { fs::remove_file(&gone) };
            removed.unwrap_or_else(|e| panic!("{}: {e}", gone.display()));
        }
        for path in here {
            if from.join(&path).is_dir() {
                self.mirror(&path, written);
            } else if let Some(bytes) = written.get(&path) {
                write_if_different(&to.join(&path), bytes);
            } else {
                write_if_different(
                    &to.join(&path),
                    &fs::read(from.join(&path)).expect("a source file can be read"),
                );
            }
        }
    }
}

/// The workspace's manifest with only the copied members.
fn reduced_manifest(text: &str) -> String {
    let (before, rest) = text.split_once("members = [").expect("the workspace lists its members");
    let (_, rest) = rest.split_once("default-members = [").expect("the default members follow");
    let (_, after) = rest.split_once(']').expect("the member list has a closing bracket");
    format!("{before}members = {COPIED_PATHS:?}{after}")
}

/// Recursively copies the entries whose names satisfy `wanted`. Preserves modification times, which Cargo
/// uses to decide what to rebuild.
fn copy_with_mtimes(from: &Path, to: &Path, wanted: fn(&str) -> bool) {
    let copied = || -> io::Result<()> {
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            if !wanted(&entry.file_name().to_string_lossy()) {
                continue;
            }
            let (entry, target) = (entry.path(), to.join(entry.file_name()));
            if entry.is_dir() {
                copy_with_mtimes(&entry, &target, wanted);
            } else {
                fs::copy(&entry, &target)?;
                let modified = fs::metadata(&entry)?.modified()?;
                fs::File::options().append(true).open(&target)?.set_modified(modified)?;
            }
        }
        Ok(())
    };
    copied().unwrap_or_else(|e| panic!("{}: {e}", to.display()));
}

fn write_if_different(path: &Path, bytes: &[u8]) {
    if fs::read(path).ok().as_deref() != Some(bytes) {
        fs::write(path, bytes).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    }
}
