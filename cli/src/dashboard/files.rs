//! Notices when files change.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::de::DeserializeOwned;

/// The modification time and size of a file or directory; `None` if it does not exist.
pub(super) type Stamp = Option<(SystemTime, u64)>;

pub(super) fn stamp(path: &Path) -> Stamp {
    let metadata = path.metadata().ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

/// A cached JSON file that is parsed again when it changes.
pub(super) struct JsonFile<T> {
    path: PathBuf,
    stamp: Stamp,
    content: Option<T>,
}

impl<T: DeserializeOwned> JsonFile<T> {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, stamp: None, content: None }
    }

    /// Returns `None` if the file is missing or invalid.
    pub(super) fn read(&mut self) -> Option<&T> {
        let now = stamp(&self.path);
        if std::mem::replace(&mut self.stamp, now) != now {
            self.content =
                std::fs::read(&self.path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        }
        self.content.as_ref()
    }
}
