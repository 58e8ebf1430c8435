//! Chooses the files that the hosts get, and checks that they are not too many.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use windlass_checkpoint::file_digest;
use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome, remark, shell};
use windlass_report::format::bytes;

use crate::files::{relative, version_of};
use crate::left_out::{LeftOut, describe};
use crate::message::{FileEntry, Omission};
use crate::selection::{self, IGNORE_FILE, Named, Selection};

/// The files to upload.
pub(super) struct Digested {
    /// Each with the digest of its contents, sorted by path.
    pub(super) files: Vec<(FileEntry, String)>,
    /// Those that have come from the hosts.
    downloaded: Vec<PathBuf>,
}

impl Digested {
    /// The downloads of which this host has written another version, with the digest of that.
    pub(super) fn written_by(&self, host: &str) -> Vec<(PathBuf, String)> {
        let with_digest = |path: &PathBuf| {
            let version = version_of(host, path);
            let index = self.files.binary_search_by(|(file, _)| file.path.cmp(&version)).ok()?;
            Some((path.clone(), self.files[index].1.clone()))
        };
        self.downloaded.iter().filter_map(with_digest).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct Sources {
    pub(super) files: BTreeMap<PathBuf, FileEntry>,
    /// The files and directories that are copied whatever their size.
    inputs: Vec<PathBuf>,
    bytes_max: u64,
    left_out: LeftOut,
}

impl Sources {
    /// The `inputs`. For a command that runs the user's code, with these words as its script, also the working
    /// directory without the `skipped` paths.
    pub(super) fn select(
        directory: &Path,
        inputs: &[PathBuf],
        skipped: &[PathBuf],
        code: Option<&[OsString]>,
        megabytes_max: u64,
    ) -> Self {
        let relative = |path: &PathBuf| relative(directory, path);
        let [inputs, skipped] = [inputs, skipped].map(|paths| Vec::from_iter(paths.iter().map(relative)));
        let script = code.unwrap_or_default();
        let named = Named::new(paths_in(script).map(|path| relative(&path)));
        let Selection { mut files, mut left_out } = match code {
            Some(_) => selection::sources(&named),
            None => {
                let others = selection::top_level().filter(|path| {
                    !inputs.iter().any(|input| input.starts_with(path) || input == Path::new("."))
                });
                Selection {
                    files: Vec::new(),
                    left_out: others.map(|path| (Omission::NotAnInput, path)).collect(),
                }
            }
        };
        files.retain(|file| !is_within(&file.path, &skipped));
        left_out.retain(|(_, path)| !is_within(path, &skipped) && !is_within(path, &inputs));
        // The script and its configuration are needed even if they are ignored, or are in a parent directory.
        let arguments = paths_in(script.get(1..).unwrap_or_default()).filter(|path| path.is_relative());
        let arguments = arguments.map(|path| relative(&path));
        files.extend(arguments.chain(inputs.iter().cloned()).filter_map(|path| FileEntry::at(&path)));
        for input in inputs.iter().filter(|input| input.is_dir()).map(|input| selection::input(input, &named))
        {
            files.extend(input.files);
            left_out.extend(input.left_out);
        }
        let files = BTreeMap::from_iter(files.into_iter().map(|file| (file.path.clone(), file)));
        left_out.retain(|(_, path)| !files.contains_key(path));
        Self { files, inputs, bytes_max: megabytes_max.saturating_mul(1_000_000), left_out }
    }

    /// Says what the hosts do not get. A quiet command omits what the user expects to be left out.
    pub(super) fn report_left_out(&self, is_quiet: bool) {
        let mut left_out = self.left_out.clone();
        left_out.retain(|(reason, _)| !is_quiet || *reason < Omission::Ignored);
        let Some(list) = describe(&left_out) else { return };
        remark(&format!("note: not copied to the hosts: {list}"));
        if left_out
            .iter()
            .any(|(reason, _)| matches!(reason, Omission::OwnerOnly | Omission::Link | Omission::Ignored))
        {
            remark(&format!(
                "hint: list what the script needs in {IGNORE_FILE}, with lines such as `!*.py`, or `!/data` and `!/data/**`"
            ));
        }
    }

    /// What has come from the hosts does not count toward the limit.
    pub(super) fn check_and_digest(&self, downloads: &HashSet<FileEntry>) -> Outcome<Digested> {
        let is_own = |file: &FileEntry| !downloads.contains(file);
        let limited = self.files.values().filter(|file| is_own(file) && !is_within(&file.path, &self.inputs));
        check_size(limited, self.bytes_max)?;
        let with_digest = |file: &FileEntry| {
            let digest = file_digest(&file.path)
                .or_fail(Exit::Input, format!("could not read {}", file.path.display()));
            Ok((file.clone(), digest?))
        };
        let downloaded =
            self.files.values().filter(|file| !is_own(file)).map(|file| file.path.clone()).collect();
        Ok(Digested { files: self.files.values().map(with_digest).collect::<Outcome<_>>()?, downloaded })
    }
}

/// The paths that these words may name, by themselves or as in `--config=FILE`.
fn paths_in(words: &[OsString]) -> impl Iterator<Item = PathBuf> {
    let words = words.iter().filter_map(|word| word.to_str());
    words
        .flat_map(|word| [Some(word), word.split_once('=').map(|(_, value)| value)])
        .flatten()
        .map(PathBuf::from)
}

fn is_within(path: &Path, others: &[PathBuf]) -> bool {
    others.iter().any(|other| path.starts_with(other))
}

/// A large working directory probably holds something that is not meant to be copied.
fn check_size<'a>(files: impl Iterator<Item = &'a FileEntry>, bytes_max: u64) -> Outcome<()> {
    let mut sizes = BTreeMap::<&Path, u64>::new();
    for file in files {
        let top = file.path.iter().next().filter(|name| *name != "..").map_or(&*file.path, Path::new);
        *sizes.entry(top).or_default() += file.bytes;
    }
    let (total, mut largest) = (sizes.values().sum::<u64>(), Vec::from_iter(sizes));
    if total <= bytes_max {
        return Ok(());
    }
    largest.sort_by_key(|(_, size)| Reverse(*size));
    let largest =
        largest.iter().take(5).map(|(path, size)| format!("{}: {}", shell::path(path), bytes(*size as f64)));
    let megabytes = total.div_ceil(1_000_000);
    let (total, limit) = (bytes(total as f64), bytes(bytes_max as f64));
    Err(Failure::usage(format!("the working directory has {total} to copy, but the limit is {limit}"))
        .with_details(largest.collect())
        .with_hint(format!(
            "list what the hosts do not need in {IGNORE_FILE}, or pass `--copy-limit {megabytes}`"
        )))
}
