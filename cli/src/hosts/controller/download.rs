//! Saves the first host's results, without overwriting a file that was made or edited on this machine.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use xxhash_rust::xxh3::xxh3_64;

use super::job::{Job, LOCALHOST};
use crate::error::{Failure, Outcome};
use crate::hosts::files::{Arriving, relative};
use crate::hosts::message::FileEntry;
use crate::run_dir::PLAN_FILE;
use crate::ui::{remark_once, shell};

pub(super) struct Downloads<'a> {
    job: &'a Job,
    /// Every version of a file that this host is known to have had, and the file that lists those it has sent.
    known: HashSet<FileEntry>,
    ledger: PathBuf,
    arriving: Option<Arriving>,
}

impl<'a> Downloads<'a> {
    pub(super) fn new(job: &'a Job) -> Self {
        let source = format!("{:?}", (&job.hosts[0].name, &job.directory, job.directory_on(&job.hosts[0])));
        let ledgers = std::env::home_dir().unwrap_or_default().join(".windlass/.downloads");
        let ledger = ledgers.join(format!("{:016x}.jsonl", xxh3_64(source.as_bytes())));
        // Without a ledger, more files count as edited, and nothing is lost.
        let lines =
            fs::create_dir_all(ledgers).and_then(|()| fs::read_to_string(&ledger)).unwrap_or_default();
        let known = lines.lines().filter_map(|line| serde_json::from_str(line).ok());
        Self { job, known: known.chain(job.files.values().cloned()).collect(), ledger, arriving: None }
    }

    /// The earlier downloads that no longer exist here. The directory of a run or a comparison precedes its files.
    pub(super) fn deleted(&self) -> Vec<PathBuf> {
        let files = self.known.iter().map(|file| relative(&self.job.directory, &file.path));
        let mut paths = BTreeSet::from_iter(files);
        let markers = paths.iter().filter(|file| file.ends_with(PLAN_FILE) || file.ends_with("report.html"));
        let directories = Vec::from_iter(markers.map(|file| relative(&self.job.directory, &file.join(".."))));
        paths.extend(directories);
        paths.retain(|path| matches!(path.try_exists(), Ok(false)));
        Vec::from_iter(paths)
    }

    /// Once the hosts know of the deletions, a new result with the same path must not count as deleted.
    pub(super) fn forget(&mut self, deleted: &[PathBuf]) {
        if !deleted.is_empty() {
            let _ = fs::remove_file(&self.ledger);
            let remaining = std::mem::take(&mut self.known).into_iter().filter(|file| file.path.exists());
            remaining.for_each(|entry| self.remember(entry));
        }
    }

    /// The offered files that are new, or are missing here.
    pub(super) fn choose(&self, mut files: Vec<FileEntry>) -> Vec<PathBuf> {
        let is_remote = self.job.hosts[0].name != LOCALHOST;
        files.retain(|file| {
            is_remote && !file.is_here() && !(self.known.contains(file) && file.path.exists())
        });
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
            path.add_extension(format!("from-{host}"));
        }
        if path != file.entry.path {
            let (own, other) = (shell::path(&file.entry.path), shell::path(&path));
            remark_once(&format!(
                "warning: {own} was written on this machine, so the version of {host} is saved as {other}"
            ));
        }
        let sent = file.entry.clone();
        file.save_as(&path)?;
        // This file system may store times with less precision.
        [sent].into_iter().chain(FileEntry::at(&path)).for_each(|entry| self.remember(entry));
        Ok(())
    }

    fn remember(&mut self, entry: FileEntry) {
        if let (Ok(line), true) = (serde_json::to_string(&entry), self.known.insert(entry)) {
            let ledger = fs::OpenOptions::new().create(true).append(true).open(&self.ledger);
            let _ = ledger.and_then(|mut ledger| ledger.write_all((line + "\n").as_bytes()));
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
