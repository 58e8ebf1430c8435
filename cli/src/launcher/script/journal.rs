//! Removes the journal that a worker under `windlass join` keeps of a script's files.
//!
//! The other workers read it until they exit, so the script cannot remove it. See
//! `python/windlass/_runtime/_files/_journal.py`.

use std::fs;
use std::path::{Path, PathBuf};

use windlass_common::ids::WorkerId;

/// The directory of one worker's journal, which is removed when this value is dropped.
#[derive(Debug)]
pub(super) struct Journal(PathBuf);

impl Journal {
    /// Removes what a killed launch has left in `directory`.
    pub(super) fn claim(directory: &Path, worker: WorkerId) -> Self {
        let journal = Self(directory.join(format!("worker-{}.files", worker.0)));
        journal.remove();
        journal
    }

    fn remove(&self) {
        // Most workers keep no journal.
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.remove();
    }
}
