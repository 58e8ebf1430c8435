//! Saves the first host's results, without overwriting a file that was made or edited on this machine.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_process::{Failure, Outcome, remark_once, shell};
use windlass_runs::run_dir::{EVENTS_FILE, PLAN_FILE};
use xxhash_rust::xxh3::xxh3_64;

use super::job::Job;
use crate::files::{self, Arriving, relative};
use crate::message::{FileEntry, LOCALHOST};

fn ledgers() -> PathBuf {
    std::env::home_dir().unwrap_or_default().join(".windlass/.downloads")
}

/// The versions of files that have come from any host.
pub(super) fn all_downloads() -> HashSet<FileEntry> {
    files::children(&ledgers()).flat_map(|ledger| files::read_list(&ledger)).collect()
}

pub(super) struct Downloads<'a> {
    job: &'a Job,
    /// Every version of a file that this host is known to have had, and the file that lists those it has sent.
    known: HashSet<FileEntry>,
    ledger: PathBuf,
    /// The latest version of each file that earlier commands have saved.
    earlier: BTreeMap<PathBuf, FileEntry>,
    arriving: Option<Arriving>,
}

impl<'a> Downloads<'a> {
    pub(super) fn new(job: &'a Job) -> Self {
        let source = format!("{:?}", (&job.hosts[0].name, &job.directory, job.directory_on(&job.hosts[0])));
        let ledger = ledgers().join(format!("{:016x}.jsonl", xxh3_64(source.as_bytes())));
        // Without a ledger, more files count as edited, and nothing is lost.
        let _ = fs::create_dir_all(ledgers());
        let saved = files::read_list(&ledger);
        let known = saved.iter().chain(job.sources.files.values()).cloned().collect();
        let earlier = saved.into_iter().map(|file| (relative(&job.directory, &file.path), file)).collect();
        Self { job, known, ledger, earlier, arriving: None }
    }

    /// The earlier downloads that have since been deleted or changed here, unless they are about to be uploaded, in
    /// sorted order. A run or a comparison that was deleted or replaced is listed as its directory.
    pub(super) fn outdated(&self) -> Vec<PathBuf> {
        let mut paths = BTreeSet::new();
        for (path, file) in &self.earlier {
            if file.is_here() || self.job.sources.files.contains_key(path) {
                continue;
            }
            let directory = path.parent().filter(|directory| directory.file_name().is_some());
            let identifies_run = path.ends_with(PLAN_FILE) || path.ends_with(EVENTS_FILE);
            let is_outdated = |directory: &&Path| match directory.exists() {
                true => identifies_run && path.exists() && directory.join(PLAN_FILE).exists(),
                false => identifies_run || path.ends_with("report.html"),
            };
            paths.extend(directory.filter(is_outdated).map(Path::to_owned));
            paths.insert(path.clone());
        }
        let mut paths = Vec::from_iter(paths);
        paths.dedup_by(|path, directory| path.starts_with(directory));
        paths
    }

    /// Once the hosts have set these aside, a new result with the same path must not count as outdated.
    pub(super) fn forget(&mut self, outdated: &[PathBuf]) {
        if outdated.is_empty() {
            return;
        }
        let _ = fs::remove_file(&self.ledger);
        self.known.clear();
        for (path, file) in std::mem::take(&mut self.earlier) {
            if !path.ancestors().any(|path| outdated.binary_search(&path.to_owned()).is_ok()) {
                self.remember(file);
            }
        }
        self.known.extend(self.job.sources.files.values().cloned());
    }

    /// The offered files that are new, or are missing here.
    pub(super) fn choose(&mut self, mut files: Vec<FileEntry>) -> Vec<PathBuf> {
        if self.job.hosts[0].name == LOCALHOST {
            files.drain(..).for_each(|file| self.remember(file));
        }
        files.retain(|file| !(file.is_here() || self.known.contains(file) && file.path.exists()));
        Vec::from_iter(BTreeSet::from_iter(files.into_iter().map(|file| file.path)))
    }

    pub(super) fn begin(&mut self, entry: FileEntry) -> Outcome<()> {
        if !may_write(&self.job.directory, &self.job.outputs, &entry.path) {
            let (host, path) = (&self.job.hosts[0].name, shell::path(&entry.path));
            return Err(Failure::new(
                Exit::Input,
                format!("{host} sent {path}, which is not in an output directory"),
            ));
        }
        self.arriving = Some(Arriving::begin(entry)?);
        Ok(())
    }

    pub(super) fn add(&mut self, chunk: &[u8]) -> Outcome<()> {
        let Some(file) = Arriving::add(&mut self.arriving, chunk)? else { return Ok(()) };
        let (host, mut path) = (&self.job.hosts[0].name, file.entry.path.clone());
        while FileEntry::at(&path).is_some_and(|own| !self.known.contains(&own) && own != file.entry) {
            path = files::version_of(host, &path);
        }
        if path != file.entry.path {
            let (own, other) = (shell::path(&file.entry.path), shell::path(&path));
            remark_once(&format!(
                "warning: {own} was written on this machine, so the version of {host} is saved as {other} \
                 [file-conflict]"
            ));
        }
        let sent = file.entry.clone();
        file.save_as(&path)?;
        // This file system may store times with less precision.
        [sent].into_iter().chain(FileEntry::at(&path)).for_each(|entry| self.remember(entry));
        Ok(())
    }

    fn remember(&mut self, entry: FileEntry) {
        if self.known.insert(entry.clone()) {
            let _ = files::add_to_list(&self.ledger, &entry);
        }
    }
}

/// A host may write below the working directory and the output directories, but not to hidden paths such as `.git`.
fn may_write(directory: &Path, outputs: &[PathBuf], path: &Path) -> bool {
    let path = relative(directory, path);
    let within = outputs.iter().filter_map(|output| path.strip_prefix(relative(directory, output)).ok());
    within.chain([&*path]).any(|rest| rest.iter().all(|name| !name.as_encoded_bytes().starts_with(b".")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_writes_only_where_results_belong() {
        let allows = |path: &str| may_write(Path::new("/home/me"), &["/out".into()], Path::new(path));
        assert!(["model.pt", "runs/a/plan.toml", "../../out/report.html", "/out/x"].into_iter().all(allows));
        assert!(
            !["../x", "/etc/x", ".git/config", "runs/../.profile", "/out/../x", "/out/.x"]
                .into_iter()
                .any(allows)
        );
    }
}
