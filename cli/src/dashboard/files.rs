//! Reads files incrementally.

use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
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

/// Follows a growing file and folds its lines into a state.
pub(super) struct Tail<T> {
    path: PathBuf,
    inode: u64,
    offset: u64,
    pub(super) state: T,
}

impl<T: Default> Tail<T> {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, inode: 0, offset: 0, state: T::default() }
    }

    /// Passes each new line to `fold`. If the file was replaced, it is read from the start into a fresh state.
    pub(super) fn follow(&mut self, mut fold: impl FnMut(&mut T, &str)) {
        let Ok(mut file) = File::open(&self.path) else { return };
        let Ok(metadata) = file.metadata() else { return };
        if metadata.ino() != self.inode || metadata.len() < self.offset {
            (self.inode, self.offset, self.state) = (metadata.ino(), 0, T::default());
        }
        if metadata.len() == self.offset || file.seek(SeekFrom::Start(self.offset)).is_err() {
            return;
        }
        let (mut reader, mut line) = (BufReader::with_capacity(1 << 16, file), Vec::new());
        // The last line may still be incomplete.
        while reader.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") {
            self.offset += line.len() as u64;
            if let Ok(line) = str::from_utf8(&line) {
                fold(&mut self.state, line);
            }
            line.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_complete_line_is_read_once() {
        let directory = tempfile::tempdir().unwrap();
        let (file, other) = (directory.path().join("log"), directory.path().join("other"));
        let mut tail = Tail::new(file.clone());
        let mut read = || {
            tail.follow(String::push_str);
            tail.state.clone()
        };
        assert_eq!(read(), "");
        fs::write(&file, "a\nb").unwrap();
        assert_eq!(read(), "a\n");
        fs::write(&file, b"a\nbc\n\xff\nd\n").unwrap();
        assert_eq!(read(), "a\nbc\nd\n");
        fs::write(&other, "a longer file\n").unwrap();
        fs::rename(&other, &file).unwrap();
        assert_eq!(read(), "a longer file\n");
    }
}
