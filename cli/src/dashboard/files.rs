//! Reads of a file only what has changed.

use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::de::DeserializeOwned;

/// What tells that a file or folder has changed; `None` if there is none.
pub(super) type Stamp = Option<(SystemTime, u64)>;

pub(super) fn stamp(path: &Path) -> Stamp {
    let found = path.metadata().ok()?;
    Some((found.modified().ok()?, found.len()))
}

/// The content of a JSON file, which is read again when it has changed.
pub(super) struct JsonFile<T> {
    path: PathBuf,
    stamp: Stamp,
    content: Option<T>,
}

impl<T: DeserializeOwned> JsonFile<T> {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, stamp: None, content: None }
    }

    /// `None` if it is missing or damaged.
    pub(super) fn read(&mut self) -> Option<&T> {
        let now = stamp(&self.path);
        if std::mem::replace(&mut self.stamp, now) != now {
            self.content =
                std::fs::read(&self.path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        }
        self.content.as_ref()
    }
}

/// Follows the lines that are added to a file, and keeps what is made of them.
pub(super) struct Tail<T> {
    path: PathBuf,
    inode: u64,
    read: u64,
    pub(super) state: T,
}

impl<T: Default> Tail<T> {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, inode: 0, read: 0, state: T::default() }
    }

    /// Gives each new line to `take`. A file that was replaced is read from its beginning, into a new state.
    pub(super) fn follow(&mut self, mut take: impl FnMut(&mut T, &str)) {
        let Ok(mut file) = File::open(&self.path) else { return };
        let Ok(found) = file.metadata() else { return };
        if found.ino() != self.inode || found.len() < self.read {
            (self.inode, self.read, self.state) = (found.ino(), 0, T::default());
        }
        if found.len() == self.read || file.seek(SeekFrom::Start(self.read)).is_err() {
            return;
        }
        let (mut reader, mut line) = (BufReader::with_capacity(1 << 16, file), Vec::new());
        // The last line may not be whole yet.
        while reader.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") {
            self.read += line.len() as u64;
            if let Ok(line) = str::from_utf8(&line) {
                take(&mut self.state, line);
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
    fn each_whole_line_is_taken_once() {
        let folder = tempfile::tempdir().unwrap();
        let (file, other) = (folder.path().join("log"), folder.path().join("other"));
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
