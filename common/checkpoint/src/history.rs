//! Finds the checkpoints of a store, the newest sound one, and those that can be removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::checkpoint::Checkpoint;
use crate::error::{CheckpointError, StoreError};
use crate::manifest::Manifest;
use crate::name;
use crate::store::Store;

/// A checkpoint that must not be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedCheckpoint {
    /// Its number.
    pub number: u64,
    /// What is wrong with it.
    pub reason: CheckpointError,
}

/// A folder of a store that is a checkpoint, or was to become one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedCheckpoint {
    /// Its number.
    pub number: u64,
    /// What is known of it.
    pub condition: CheckpointCondition,
}

/// What is known of a checkpoint from its manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointCondition {
    /// Its manifest is sound and its files are there. The content of the files was not checked.
    Complete(CheckpointSummary),
    /// Its manifest is damaged or a file is missing.
    Damaged(CheckpointError),
    /// It has no manifest: it is being written, or its writer died.
    Unfinished {
        /// The files that are there.
        files: usize,
    },
}

/// The figures of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointSummary {
    /// Files of shards.
    pub files: usize,
    /// Their bytes.
    pub bytes: u64,
    /// When it was written, in microseconds since 1970.
    pub written_at_us: u64,
    /// The lineage of its values.
    pub lineage: u64,
    /// Examples applied.
    pub examples: u64,
    /// Steps made.
    pub steps: u64,
    /// Rounds closed.
    pub rounds: u64,
}

/// The newest checkpoint whose every file is whole, and the newer ones that are damaged.
///
/// A folder without a manifest is no checkpoint and is skipped without notice.
///
/// # Errors
/// If the store cannot be read. Then no older checkpoint is looked for, since a newer one may be sound.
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

/// Every checkpoint, by its manifest, in order of number.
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

/// Removes old checkpoints. It remembers which ones are sound, so that each is read once and not at every
/// call.
#[derive(Clone, Debug, Default)]
pub struct Pruner {
    verified: BTreeSet<u64>,
}

impl Pruner {
    /// Notes a checkpoint that this process has just written, every file and the manifest.
    pub fn record_written(&mut self, number: u64) {
        self.verified.insert(number);
    }

    /// Removes all checkpoints that are older than the newest `keep` sound ones (at least one), and
    /// unfinished ones. `running`, which is being written, stays, as does everything newer.
    ///
    /// A damaged checkpoint does not count as one of the `keep` and is left alone, since somebody may be able to
    /// mend it. The manifest is removed first, so that a checkpoint is never there in part. Returns the numbers of the
    /// removed ones.
    ///
    /// # Errors
    /// If the store cannot be read, and then nothing was removed; or if it cannot be written.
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
                // A removal that was cut short leaves a manifest without its files.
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

    /// What is wrong with a checkpoint.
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

/// The files of each checkpoint's folder. Files with other names are ignored.
fn files_by_checkpoint(store: &dyn Store) -> Result<BTreeMap<u64, BTreeSet<String>>, StoreError> {
    let mut directories: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
    for file in store.list()? {
        if let Some(number) = name::checkpoint_number(&file) {
            directories.entry(number).or_default().insert(file);
        }
    }
    Ok(directories)
}
