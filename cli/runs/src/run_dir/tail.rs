//! Reads the logs of a run line by line, even while they grow.

use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Follows a growing file and folds its lines into a state.
#[derive(Debug)]
pub struct Tail<T> {
    path: PathBuf,
    inode: u64,
    offset: u64,
    pub state: T,
}

impl<T: Default> Tail<T> {
    pub fn new(path: PathBuf) -> Self {
        Self { path, inode: 0, offset: 0, state: T::default() }
    }

    /// Folds the lines that a file has now. A missing file has none.
    pub fn read(path: PathBuf, fold: impl FnMut(&mut T, &str)) -> T {
        let mut tail = Self::new(path);
        tail.follow(fold);
        tail.state
    }

    /// Passes each new line to `fold`. If the file was replaced, it is read from the start into a fresh state.
    pub fn follow(&mut self, mut fold: impl FnMut(&mut T, &str)) {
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
