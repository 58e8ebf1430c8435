//! Chooses the files that the hosts get, and checks that they are not too many.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use windlass_checkpoint::file_digest;
use windlass_common::exit::Exit;

use crate::error::{Failure, OrExit, Outcome};
use crate::hosts::files::{relative, version_of};
use crate::hosts::message::FileEntry;
use crate::hosts::selection::{self, IGNORE_FILE};
use crate::ui::format::bytes;
use crate::ui::{remark, shell};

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
    /// The directories that the script may read its data from, but of which nothing is copied.
    ignored_data: Vec<PathBuf>,
}

impl Sources {
    /// The files in the working directory without the `skipped` ones, and the `inputs`.
    pub(super) fn select(
        directory: &Path,
        inputs: &[PathBuf],
        skipped: &[PathBuf],
        script: &[OsString],
        megabytes_max: u64,
    ) -> Self {
        let relative = |path: &PathBuf| relative(directory, path);
        let [inputs, skipped] = [inputs, skipped].map(|paths| Vec::from_iter(paths.iter().map(relative)));
        let own = selection::sources().filter(|file| !is_within(&file.path, &skipped));
        // The script and its configuration are needed even if they are ignored, or are in a parent directory.
        let named = script.iter().skip(1).map(PathBuf::from);
        let named = Vec::from_iter(
            named.filter(|path| path.is_relative() && path.to_str().is_some()).map(|path| relative(&path)),
        );
        let all = own
            .chain(named.iter().filter_map(|path| FileEntry::at(path)))
            .chain(inputs.iter().flat_map(|path| selection::contents(path)));
        let files = BTreeMap::from_iter(all.map(|file| (file.path.clone(), file)));
        // A directory in this file is skipped on purpose.
        let listed = fs::read_to_string(IGNORE_FILE).unwrap_or_default();
        let ignored_data = selection::directories().filter(|path| {
            let name = path.to_string_lossy();
            let is_data =
                name.to_lowercase().contains("data") || named.iter().any(|named| named.starts_with(path));
            is_data && !listed.contains(&*name) && !files.keys().any(|file| file.starts_with(path))
        });
        let ignored_data =
            ignored_data.filter(|path| !script.is_empty() && !is_within(path, &skipped)).collect();
        Self { files, inputs, bytes_max: megabytes_max.saturating_mul(1_000_000), ignored_data }
    }

    /// What has come from the hosts neither counts toward the limit, nor is missing there.
    pub(super) fn check_and_digest(
        &self,
        downloads: &HashSet<FileEntry>,
        is_quiet: bool,
    ) -> Outcome<Digested> {
        let is_own = |file: &FileEntry| !downloads.contains(file);
        let limited = self.files.values().filter(|file| is_own(file) && !is_within(&file.path, &self.inputs));
        check_size(limited, self.bytes_max)?;
        for path in self
            .ignored_data
            .iter()
            .filter(|path| !is_quiet && selection::contents(path).any(|file| is_own(&file)))
        {
            let name = path.display();
            remark(&format!(
                "note: the directory {name} is ignored, so it is not copied to the hosts\n\
                 hint: if they need it, add the lines `!/{name}` and `!/{name}/**` to {IGNORE_FILE}"
            ));
        }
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
