//! Removes the oldest lines about pushes from a log that has grown long. All other lines stay.
//!
//! A thread copies what stays into a new file while the log is written on. The new file then gets the lines
//! that were written meanwhile, and takes the place of the old one.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

/// A log that is being shortened.
pub(super) struct Compaction {
    /// The file that is to take the log's place.
    path: PathBuf,
    thread: JoinHandle<io::Result<(File, u64)>>,
    /// The length of the log when the thread began to copy it.
    copy_end: u64,
}

/// How long lines about pushes may become, if this much of them is to stay.
pub(super) fn threshold_bytes(retained_bytes: u64) -> u64 {
    retained_bytes.saturating_add(retained_bytes / 2)
}

/// Whether a line of the event log tells what became of a push, or how long pushes took.
pub fn is_push_event(line: &[u8]) -> bool {
    let event = line.iter().position(|&byte| byte == b',').map_or(line, |at| &line[at..]);
    ["applied", "late", "void", "rejected", "times"].iter().any(|name| {
        event.strip_prefix(b",\"event\":\"").is_some_and(|rest| rest.starts_with(name.as_bytes()))
    })
}

/// The bytes of all lines about pushes in a log.
pub(super) fn count_push_bytes(path: &Path) -> io::Result<u64> {
    let (mut reader, mut line, mut push_bytes) = (BufReader::new(File::open(path)?), Vec::new(), 0);
    while reader.read_until(b'\n', &mut line)? > 0 {
        push_bytes += if is_push_event(&line) { line.len() as u64 } else { 0 };
        line.clear();
    }
    Ok(push_bytes)
}

/// Copies the beginning of a log, up to the byte `copy_end`, without its first lines about pushes, which come to
/// `surplus` bytes or a little more. Also returns how many they are.
fn copy_compacted(from: &Path, to: &Path, copy_end: u64, surplus: u64) -> io::Result<(File, u64)> {
    let mut reader = BufReader::new(File::open(from)?.take(copy_end));
    let mut writer = BufWriter::with_capacity(1 << 16, File::create(to)?);
    let (mut line, mut removed_bytes) = (Vec::new(), 0);
    while reader.read_until(b'\n', &mut line)? > 0 {
        if removed_bytes < surplus && is_push_event(&line) {
            removed_bytes += line.len() as u64;
        } else {
            writer.write_all(&line)?;
        }
        line.clear();
    }
    let file = writer.into_inner().map_err(io::IntoInnerError::into_error)?;
    file.sync_data()?;
    Ok((file, removed_bytes))
}

impl Compaction {
    /// Begins to copy a log without its oldest lines about pushes, which come to `surplus` bytes. All of the log
    /// has been written.
    pub(super) fn start(log: &Path, surplus: u64) -> io::Result<Self> {
        let (from, path, copy_end) =
            (log.to_owned(), log.with_extension("jsonl.new"), fs::metadata(log)?.len());
        let to = path.clone();
        let copying = move || copy_compacted(&from, &to, copy_end, surplus);
        let thread = thread::Builder::new().name("shortener".into()).spawn(copying)?;
        Ok(Self { path, thread, copy_end })
    }

    /// Whether [`finish`](Self::finish) would not wait.
    pub(super) fn is_ready(&self) -> bool {
        self.thread.is_finished()
    }

    /// Puts the copy in the place of the log, with the lines that were written meanwhile. Returns it, and the
    /// bytes of the lines that are gone. If that fails, the log is as it was.
    pub(super) fn finish(self, log: &Path) -> io::Result<(File, u64)> {
        let Self { path, thread, copy_end } = self;
        let copied = thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the thread that shortens the log panicked")));
        let replaced = copied.and_then(|(mut file, removed_bytes)| {
            let mut tail = File::open(log)?;
            tail.seek(SeekFrom::Start(copy_end))?;
            io::copy(&mut tail, &mut file)?;
            file.sync_data()?;
            fs::rename(&path, log)?;
            Ok((file, removed_bytes))
        });
        replaced.inspect_err(|_| drop(fs::remove_file(&path)))
    }
}
