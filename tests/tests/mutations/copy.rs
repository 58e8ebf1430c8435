//! A copy of the cores and their tests, in which every broken rule is built at once.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::merge;

/// What is copied, from the root of the workspace.
const COPIED: [&str; 4] = ["common", "ps/core", "worker/core", "tests"];
/// What is not: other crates within those, and this test itself.
const LEFT_OUT: [&str; 4] = ["common/transport", "tests/process", "tests/mutations", "tests/tests/mutations"];
/// To this crate's root the choice of the broken rule is added.
const CHOOSES: &str = "common/src/lib.rs";

/// A workspace of the cores and their tests alone.
pub(super) struct Copy {
    /// The workspace that it is made of.
    pub(super) root: PathBuf,
    pub(super) work: PathBuf,
    pub(super) target: PathBuf,
}

impl Copy {
    /// Makes the copy equal to the workspace, but that each of these patches may be chosen, by its place from
    /// 1 on. Files that are as they should be are not touched, so that what depends on them is not built
    /// again.
    pub(super) fn make(&self, patches: &[PathBuf]) {
        let mut written = self.merged(patches);
        let root = written.entry(CHOOSES.into()).or_insert_with(|| self.original(CHOOSES).into_bytes());
        root.extend(merge::CHOICE.as_bytes());
        for part in COPIED {
            self.mirror(Path::new(part), &written);
        }
        write_if_different(&self.work.join("Cargo.toml"), reduced(&self.original("Cargo.toml")).as_bytes());
        write_if_different(&self.work.join("Cargo.lock"), self.original("Cargo.lock").as_bytes());
    }

    /// The files that these patches change, each with all of its patches merged into it.
    ///
    /// # Panics
    /// If a patch does not apply, or changes more than the bodies of functions.
    pub(super) fn merged(&self, patches: &[PathBuf]) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut changed: BTreeMap<String, BTreeMap<usize, String>> = BTreeMap::new();
        for (number, patch) in (1..).zip(patches) {
            for (path, text) in self.patched(patch) {
                changed.entry(path).or_default().insert(number, text);
            }
        }
        let merged = |(path, changed): (String, BTreeMap<usize, String>)| {
            let text = merge::merged(&self.original(&path), &changed, path.starts_with("common/"));
            let text = text.unwrap_or_else(|why| panic!("{path}: {why}"));
            (PathBuf::from(path), text.into_bytes())
        };
        changed.into_iter().map(merged).collect()
    }

    fn original(&self, path: &str) -> String {
        let path = self.root.join(path);
        fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
    }

    /// The files that a patch changes, as they are with it.
    fn patched(&self, patch: &Path) -> Vec<(String, String)> {
        let text = fs::read_to_string(patch).expect("a patch can be read");
        let names: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("+++ b/")).collect();
        let folder = self.work.with_file_name("patched");
        for name in &names {
            let copy = folder.join(name);
            fs::create_dir_all(copy.parent().expect("it is in a folder"))
                .expect("the target folder can be written");
            fs::write(copy, self.original(name)).expect("the target folder can be written");
        }
        let mut git = Command::new("git");
        // The folder lies within a clone but is no part of it.
        git.env("GIT_CEILING_DIRECTORIES", folder.parent().expect("it is not the root"));
        let done = git.current_dir(&folder).arg("apply").arg(patch).output().expect("git can be run");
        let why = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "{} does not apply any more: {why}", patch.display());
        let patched = |name: &str| fs::read_to_string(folder.join(name)).expect("it has been written");
        names.into_iter().map(|name| (name.to_owned(), patched(name))).collect()
    }

    /// Takes over what has been built elsewhere of what others wrote, if nothing has been built here yet.
    pub(super) fn begin_with(&self, built: &Path) {
        let here = self.target.join("debug");
        if !here.exists() && built.exists() {
            let partly = self.target.join("partly");
            drop(fs::remove_dir_all(&partly));
            for part in ["build", "deps", ".fingerprint"] {
                duplicate(&built.join(part), &partly.join(part), |name| !name.contains("windlass"));
            }
            fs::rename(&partly, &here).unwrap_or_else(|e| panic!("{}: {e}", here.display()));
        }
    }

    /// Copies what is below `part`, some of it as `written`, and removes from the copy what is not there any
    /// more.
    fn mirror(&self, part: &Path, written: &BTreeMap<PathBuf, Vec<u8>>) {
        let (from, to) = (&self.root, &self.work);
        let wanted = |path: &PathBuf| !LEFT_OUT.iter().any(|left| path == Path::new(left));
        let names = |folder: &Path| -> BTreeSet<PathBuf> {
            let entries = fs::read_dir(folder.join(part)).into_iter().flatten();
            entries
                .map(|entry| part.join(entry.expect("a folder can be listed").file_name()))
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
fn reduced(text: &str) -> String {
    let (before, rest) = text.split_once("members = [").expect("the workspace lists its members");
    let (_, after) = rest.split_once(']').expect("the list ends");
    format!("{before}members = {COPIED:?}{after}")
}

/// Copies a folder with the times of its files, by which is known what has to be built again: all in it that
/// has such a name.
fn duplicate(from: &Path, to: &Path, wanted: fn(&str) -> bool) {
    let copied = || -> io::Result<()> {
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            if !wanted(&entry.file_name().to_string_lossy()) {
                continue;
            }
            let (entry, target) = (entry.path(), to.join(entry.file_name()));
            if entry.is_dir() {
                duplicate(&entry, &target, wanted);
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
