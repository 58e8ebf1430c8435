//! Compacts a large event log by removing its oldest push events. All other events are retained.
//!
//! A background thread copies the retained lines to a new file while logging continues. The lines written in
//! the meantime are then appended to the new file, which replaces the old one.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

/// An event log compaction in progress.
pub(super) struct Compaction {
    /// The path of the new file that will replace the log.
    path: PathBuf,
    /// The copying thread, which returns the new file and the number of bytes removed.
    thread: JoinHandle<io::Result<(File, u64)>>,
    /// The length of the log when the thread began to copy it.
    copy_end: u64,
}

/// Returns the total size of push events that triggers a compaction down to `retained_bytes`.
pub(super) fn threshold_bytes(retained_bytes: u64) -> u64 {
    retained_bytes.saturating_add(retained_bytes / 2)
}

/// Returns whether a line of the event log records a push's outcome or push timings.
pub fn is_push_event(line: &[u8]) -> bool {
    let event = line.iter().position(|&byte| byte == b',').map_or(line, |at| &line[at..]);
    ["applied", "late", "void", "rejected", "times"].iter().any(|name| {
        event.strip_prefix(b",\"event\":\"").is_some_and(|rest| rest.starts_with(name.as_bytes()))
    })
}

/// Returns the total size of the push events in a log, in bytes.
pub(super) fn count_push_bytes(path: &Path) -> io::Result<u64> {
    let (mut reader, mut line, mut push_bytes) = (BufReader::new(File::open(path)?), Vec::new(), 0);
    while reader.read_until(b'\n', &mut line)? > 0 {
        push_bytes += if is_push_event(&line) { line.len() as u64 } else { 0 };
        line.clear();
    }
    Ok(push_bytes)
}

/// Copies the first `copy_end` bytes of a log, skipping the oldest push events until at least `surplus` bytes
/// are removed. Returns the new file and the number of bytes removed.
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
    /// Starts copying a log without its oldest `surplus` bytes of push events. The log must have been
    /// flushed.
    pub(super) fn start(log: &Path, surplus: u64) -> io::Result<Self> {
        let (from, path, copy_end) =
            (log.to_owned(), log.with_extension("jsonl.new"), fs::metadata(log)?.len());
        let to = path.clone();
        let copying = move || copy_compacted(&from, &to, copy_end, surplus);
        let thread = thread::Builder::new().name("shortener".into()).spawn(copying)?;
        Ok(Self { path, thread, copy_end })
    }

    /// Returns whether the copy is done, so that [`finish`](Self::finish) does not have to wait for it.
    pub(super) fn is_ready(&self) -> bool {
        self.thread.is_finished()
    }

    /// Appends the lines written in the meantime to the copy, and replaces the log with it. Returns the new
    /// file and the number of bytes removed. On failure, the log is unchanged.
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
