//! Lists the checkpoints in a store, finds the latest valid one, and prunes old ones.
//!
//! `list` inspects only manifests and file names, while `latest_valid` verifies the files' contents. An I/O
//! error never counts as damage, so it cannot cause a fallback to an older checkpoint. `Pruner` always
//! retains the latest valid checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::checkpoint::Checkpoint;
use crate::error::{CheckpointError, StoreError};
use crate::manifest::Manifest;
use crate::name;
use crate::store::Store;

/// A damaged checkpoint that was skipped in the search for a valid one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedCheckpoint {
    /// The checkpoint's number.
    pub number: u64,
    /// The reason why the checkpoint cannot be used.
    pub reason: CheckpointError,
}

/// A checkpoint directory in a store, which may be complete, damaged or unfinished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedCheckpoint {
    /// The checkpoint's number.
    pub number: u64,
    /// Whether the checkpoint is complete, damaged or unfinished.
    pub condition: CheckpointCondition,
}

/// The condition of a checkpoint, based on its manifest and on which files exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointCondition {
    /// The manifest is valid and all files exist. Their contents have not been verified.
    Complete(CheckpointSummary),
    /// The manifest is damaged, or a file is missing.
    Damaged(CheckpointError),
    /// There is no manifest, because the checkpoint is still being written or its writer crashed.
    Unfinished {
        /// The number of files in the directory.
        files: usize,
    },
}

/// The size of a checkpoint, and the training progress that it records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointSummary {
    /// The number of shard files.
    pub files: usize,
    /// The total size of the shard and row files, in bytes.
    pub bytes: u64,
    /// The time at which the checkpoint was written, in microseconds since the Unix epoch.
    pub written_at_us: u64,
    /// The lineage (version history) that the parameters belong to.
    pub lineage: u64,
    /// The number of examples applied.
    pub examples: u64,
    /// The number of steps completed.
    pub steps: u64,
    /// The number of rounds closed.
    pub rounds: u64,
}

/// Returns the latest checkpoint whose files are all intact, and the newer checkpoints that were skipped as
/// damaged.
///
/// A directory without a manifest is not a checkpoint, and is skipped silently.
///
/// # Errors
/// If the store cannot be read. The search does not fall back to an older checkpoint in that case, because
/// the newer one may be valid.
pub fn latest_valid(
    store: &Arc<dyn Store>,
) -> Result<(Option<Checkpoint>, Vec<SkippedCheckpoint>), StoreError> {
    let mut skipped = Vec::new();
    for (number, files) in files_by_checkpoint(&**store)?.into_iter().rev() {
        if !files.contains(&name::manifest_file(number)) {
            continue;
        }
        let verification = Checkpoint::open(store, number).and_then(|found| found.verify().map(|()| found));
        match verification {
            Ok(checkpoint) => return Ok((Some(checkpoint), skipped)),
            Err(CheckpointError::Unreadable(error)) => return Err(error),
            Err(reason) => skipped.push(SkippedCheckpoint { number, reason }),
        }
    }
    Ok((None, skipped))
}

/// Lists all checkpoints in ascending order, reading only their manifests.
///
/// # Errors
/// If the store cannot be read.
pub fn list(store: &dyn Store) -> Result<Vec<ListedCheckpoint>, StoreError> {
    let listed = |(number, files): (u64, BTreeSet<String>)| {
        let condition = if files.contains(&name::manifest_file(number)) {
            match Manifest::read(store, number).and_then(|manifest| summary(&manifest, &files)) {
                Ok(summary) => CheckpointCondition::Complete(summary),
                Err(CheckpointError::Unreadable(error)) => return Err(error),
                Err(damage) => CheckpointCondition::Damaged(damage),
            }
        } else {
            CheckpointCondition::Unfinished { files: files.len() }
        };
        Ok(ListedCheckpoint { number, condition })
    };
    files_by_checkpoint(store)?.into_iter().map(listed).collect()
}

fn summary(
    manifest: &Manifest,
    existing_files: &BTreeSet<String>,
) -> Result<CheckpointSummary, CheckpointError> {
    if let Some(name) = manifest.file_names().find(|&name| !existing_files.contains(name)) {
        return Err(CheckpointError::Missing { file: name.to_owned() });
    }
    Ok(CheckpointSummary {
        files: manifest.files.len(),
        bytes: manifest.bytes(),
        written_at_us: manifest.at_us,
        lineage: manifest.lineage,
        examples: manifest.examples,
        steps: manifest.steps,
        rounds: manifest.rounds,
    })
}

/// Removes old checkpoints. It remembers which checkpoints are valid, so that it need not verify them again
/// on every call.
#[derive(Clone, Debug, Default)]
pub struct Pruner {
    /// The numbers of the checkpoints that this process has verified or written.
    verified: BTreeSet<u64>,
}

impl Pruner {
    /// Marks a checkpoint as valid, after this process has written all of its files and its manifest.
    pub fn record_written(&mut self, number: u64) {
        self.verified.insert(number);
    }

    /// Removes unfinished checkpoints, and checkpoints older than the latest `keep` valid ones. Returns the
    /// numbers of the removed checkpoints.
    ///
    /// A `keep` of 0 is treated as 1. The checkpoint `in_progress`, which is being written, and all newer
    /// ones are left untouched.
    ///
    /// A damaged checkpoint does not count toward `keep`. It is left in place because an operator may be able
    /// to repair it, unless it is old enough to be removed and has missing files. The manifest is deleted
    /// first, so that a partly removed checkpoint is never visible.
    ///
    /// # Errors
    /// If the store cannot be read, in which case nothing has been removed, or if it cannot be written.
    pub fn prune(
        &mut self,
        store: &Arc<dyn Store>,
        keep: usize,
        in_progress: Option<u64>,
    ) -> Result<Vec<u64>, StoreError> {
        let directories = files_by_checkpoint(&**store)?;
        let mut retained = 0;
        let mut removed = Vec::new();
        for (&number, files) in directories.iter().rev() {
            if in_progress.is_some_and(|in_progress| number >= in_progress) {
                continue;
            }
            if !files.contains(&name::manifest_file(number)) {
                removed.push(number);
                continue;
            }
            match self.find_damage(store, number, files)? {
                None if retained < keep.max(1) => retained += 1,
                // An interrupted removal can leave a manifest without its files.
                None | Some(CheckpointError::Missing { .. }) if retained >= keep.max(1) => {
                    removed.push(number)
                }
                _ => {}
            }
        }
        removed.reverse();
        for &number in &removed {
            self.verified.remove(&number);
            let manifest = name::manifest_file(number);
            store.delete(&manifest)?;
            for file in directories[&number].iter().filter(|file| **file != manifest) {
                store.delete(file)?;
            }
        }
        store.sweep(in_progress.map(name::directory_name).as_deref())?;
        Ok(removed)
    }

    /// Returns the problem with a checkpoint, or `None` if it is valid.
    fn find_damage(
        &mut self,
        store: &Arc<dyn Store>,
        number: u64,
        files: &BTreeSet<String>,
    ) -> Result<Option<CheckpointError>, StoreError> {
        let verification = Checkpoint::open(store, number).and_then(|checkpoint| {
            summary(checkpoint.manifest(), files)?;
            if self.verified.contains(&number) { Ok(()) } else { checkpoint.verify() }
        });
        match verification {
            Ok(()) => {
                self.verified.insert(number);
                Ok(None)
            }
            Err(CheckpointError::Unreadable(error)) => Err(error),
            Err(damage) => Ok(Some(damage)),
        }
    }
}

/// Groups the store's files by checkpoint number. Files outside checkpoint directories are ignored.
fn files_by_checkpoint(store: &dyn Store) -> Result<BTreeMap<u64, BTreeSet<String>>, StoreError> {
    let mut directories: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
    for file in store.list()? {
        if let Some(number) = name::checkpoint_number(&file) {
            directories.entry(number).or_default().insert(file);
        }
    }
    Ok(directories)
}
