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
pub(super) struct Shortening {
    /// The file that is to take the log's place.
    path: PathBuf,
    thread: JoinHandle<io::Result<(File, u64)>>,
    /// The length of the log when the thread began to copy it.
    until: u64,
}

/// How long lines about pushes may become, if this much of them is to stay.
pub(super) fn most(kept: u64) -> u64 {
    kept.saturating_add(kept / 2)
}

/// Whether a line of the event log tells what became of a push, or how long pushes took.
pub fn is_about_push(line: &[u8]) -> bool {
    let event = line.iter().position(|&byte| byte == b',').map_or(line, |at| &line[at..]);
    ["applied", "late", "void", "rejected", "times"].iter().any(|name| {
        event.strip_prefix(b",\"event\":\"").is_some_and(|rest| rest.starts_with(name.as_bytes()))
    })
}

/// The bytes of all lines about pushes in a log.
pub(super) fn pushes(path: &Path) -> io::Result<u64> {
    let (mut reader, mut line, mut pushes) = (BufReader::new(File::open(path)?), Vec::new(), 0);
    while reader.read_until(b'\n', &mut line)? > 0 {
        pushes += if is_about_push(&line) { line.len() as u64 } else { 0 };
        line.clear();
    }
    Ok(pushes)
}

/// Copies the beginning of a log, up to the byte `until`, without its first lines about pushes, which come to
/// `surplus` bytes or a little more. Also returns how many they are.
fn copy(from: &Path, to: &Path, until: u64, surplus: u64) -> io::Result<(File, u64)> {
    let mut reader = BufReader::new(File::open(from)?.take(until));
    let mut writer = BufWriter::with_capacity(1 << 16, File::create(to)?);
    let (mut line, mut gone) = (Vec::new(), 0);
    while reader.read_until(b'\n', &mut line)? > 0 {
        if gone < surplus && is_about_push(&line) {
            gone += line.len() as u64;
        } else {
            writer.write_all(&line)?;
        }
        line.clear();
    }
    let file = writer.into_inner().map_err(io::IntoInnerError::into_error)?;
    file.sync_data()?;
    Ok((file, gone))
}

impl Shortening {
    /// Begins to copy a log without its oldest lines about pushes, which come to `surplus` bytes. All of the log
    /// has been written.
    pub(super) fn begin(log: &Path, surplus: u64) -> io::Result<Self> {
        let (from, path, until) = (log.to_owned(), log.with_extension("jsonl.new"), fs::metadata(log)?.len());
        let to = path.clone();
        let copying = move || copy(&from, &to, until, surplus);
        let thread = thread::Builder::new().name("shortener".into()).spawn(copying)?;
        Ok(Self { path, thread, until })
    }

    /// Whether [`end`](Self::end) would not wait.
    pub(super) fn is_ready(&self) -> bool {
        self.thread.is_finished()
    }

    /// Puts the copy in the place of the log, with the lines that were written meanwhile. Returns it, and the
    /// bytes of the lines that are gone. If that fails, the log is as it was.
    pub(super) fn end(self, log: &Path) -> io::Result<(File, u64)> {
        let Self { path, thread, until } = self;
        let copied = thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the thread that shortens the log panicked")));
        let replaced = copied.and_then(|(mut file, gone)| {
            let mut since = File::open(log)?;
            since.seek(SeekFrom::Start(until))?;
            io::copy(&mut since, &mut file)?;
            file.sync_data()?;
            fs::rename(&path, log)?;
            Ok((file, gone))
        });
        replaced.inspect_err(|_| drop(fs::remove_file(&path)))
    }
}
