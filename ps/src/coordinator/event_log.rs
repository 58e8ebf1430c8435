//! Writes a run's event log, which records pushes, membership changes, rounds and checkpoints as JSON lines.

pub(crate) mod compaction;

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use windlass_checkpoint::sync_parent;
use windlass_common::plan::LogRetention;
use windlass_common::records::EventLine;

use self::compaction::Compaction;
use crate::run::directory::RunDirectory;

/// The name of the event log in the run directory.
pub const EVENTS_FILE: &str = "events.jsonl";

/// The number of bytes of the newest push events that compaction retains. Does not apply with
/// `LogRetention::All`.
const RETAINED_PUSH_BYTES: u64 = 100_000_000;

/// The writer of a run's event log. Training continues even while the log cannot be written.
pub(crate) struct EventLog {
    path: PathBuf,
    file: BufWriter<File>,
    /// A reusable buffer for serializing one event.
    line: Vec<u8>,
    /// Whether lines may be missing.
    is_incomplete: bool,
    /// The current write error, or an empty string if the log is writable.
    failure: String,
    /// The total size of the push events in the log. When it exceeds `push_bytes_max`, compaction reduces it
    /// to `retained_push_bytes`.
    push_bytes: u64,
    /// The total size of push events above which the log is compacted.
    push_bytes_max: u64,
    /// The total size of the newest push events that compaction retains.
    retained_push_bytes: u64,
    /// The background removal of old push events, if one is in progress.
    compaction: Option<Compaction>,
}

/// Opens a log for appending, and removes an incomplete last line left by a writer that crashed.
fn open_for_append(path: &Path) -> io::Result<File> {
    let mut file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
    let mut end = file.seek(SeekFrom::End(0))?;
    let mut byte = [0];
    while end > 0 {
        file.seek(SeekFrom::Start(end - 1))?;
        file.read_exact(&mut byte)?;
        if byte[0] == b'\n' {
            break;
        }
        end -= 1;
    }
    file.set_len(end)?;
    file.seek(SeekFrom::End(0))?;
    Ok(file)
}

/// Adds an event to the log of a run whose server 0 is not running.
///
/// # Errors
/// If the log cannot be written.
pub fn append_event(run: &Path, line: &EventLine) -> io::Result<()> {
    open_for_append(&run.join(EVENTS_FILE))?.write_all((serde_json::to_string(line)? + "\n").as_bytes())
}

impl EventLog {
    /// Opens a run's event log. Appends to the existing log if `is_resuming` is set, and otherwise creates a
    /// new one.
    pub(crate) fn open(
        directory: &RunDirectory,
        retention: LogRetention,
        is_resuming: bool,
    ) -> io::Result<Self> {
        let path = directory.path().join(EVENTS_FILE);
        let file = match is_resuming {
            true => open_for_append(&path)?,
            false => File::create(&path)?,
        };
        sync_parent(&path)?;
        let (push_bytes, push_bytes_max) = match retention {
            LogRetention::All => (0, u64::MAX),
            LogRetention::Newest => {
                (compaction::count_push_bytes(&path)?, compaction::threshold_bytes(RETAINED_PUSH_BYTES))
            }
        };
        Ok(Self { push_bytes, push_bytes_max, ..Self::from_file(path, file) })
    }

    fn from_file(path: PathBuf, file: File) -> Self {
        Self {
            path,
            file: buffered(file),
            line: Vec::new(),
            is_incomplete: false,
            failure: String::new(),
            push_bytes: 0,
            push_bytes_max: u64::MAX,
            retained_push_bytes: RETAINED_PUSH_BYTES,
            compaction: None,
        }
    }

    /// Returns the current write error, or an empty string if the log is writable.
    pub(crate) fn failure(&self) -> &str {
        &self.failure
    }

    /// Flushes the log and returns another handle to its file. Syncing that handle makes all lines so far
    /// durable.
    pub(crate) fn flush_and_clone_file(&mut self) -> Option<File> {
        self.flush();
        self.file.get_ref().try_clone().ok()
    }

    /// Syncs the log to disk. Returns false if lines may be missing.
    pub(crate) fn sync(&mut self) -> bool {
        self.flush();
        let result = self.file.get_ref().sync_data();
        self.record_failure(result);
        !self.is_incomplete
    }

    pub(crate) fn flush(&mut self) {
        let result = self.file.flush();
        if result.is_ok() {
            self.failure.clear();
        }
        self.record_failure(result);
    }

    pub(crate) fn write(&mut self, line: &EventLine) {
        self.line.clear();
        let written = serde_json::to_writer(&mut self.line, line).map_err(io::Error::from);
        self.line.push(b'\n');
        // Write the line in one call. On a full disk it must be dropped entirely, because a partial line
        // would make the log unreadable.
        let result = written.and_then(|()| self.file.write_all(&self.line));
        if compaction::is_push_event(&self.line) {
            self.push_bytes += self.line.len() as u64;
        }
        self.record_failure(result);
    }

    /// Returns whether compaction is due. The caller must log the run's counters immediately before starting
    /// it, because they cannot be recomputed from the remaining events.
    pub(crate) fn needs_compaction(&self) -> bool {
        self.compaction.is_none() && self.push_bytes > self.push_bytes_max
    }

    /// Starts removing the oldest push events in the background.
    pub(crate) fn start_compaction(&mut self) {
        self.flush();
        match Compaction::start(&self.path, self.push_bytes.saturating_sub(self.retained_push_bytes)) {
            Ok(compaction) => self.compaction = Some(compaction),
            Err(error) => self.postpone_compaction(&error),
        }
    }

    /// Switches to the compacted log if it is ready. If `should_wait` is set, blocks until it is.
    pub(crate) fn finish_compaction(&mut self, should_wait: bool) {
        self.finish_compaction_with(should_wait, sync_parent);
    }

    fn finish_compaction_with(
        &mut self,
        should_wait: bool,
        sync_directory: impl FnOnce(&Path) -> io::Result<()>,
    ) {
        let Some(compaction) = self.compaction.take_if(|compaction| should_wait || compaction.is_ready())
        else {
            return;
        };
        match self.file.flush().and_then(|()| compaction.finish(&self.path)) {
            Ok((file, removed_bytes)) => {
                self.file = buffered(file);
                self.push_bytes = self.push_bytes.saturating_sub(removed_bytes);
                self.push_bytes_max = compaction::threshold_bytes(self.retained_push_bytes);
                // Until the rename is durable, a power failure brings back the old file without later lines.
                let synced = sync_directory(&self.path);
                self.record_failure(synced);
            }
            Err(error) => self.postpone_compaction(&error),
        }
    }

    /// Delays the next attempt until the push events have grown by half again, because the disk may have no
    /// space for a copy.
    fn postpone_compaction(&mut self, error: &io::Error) {
        tracing::warn!(%error, "could not compact the event log");
        self.push_bytes_max = compaction::threshold_bytes(self.push_bytes);
    }

    fn record_failure(&mut self, result: io::Result<()>) {
        let Err(error) = result else { return };
        if self.failure.is_empty() {
            tracing::error!(%error, file = EVENTS_FILE, "the event log is incomplete");
        }
        self.is_incomplete = true;
        self.failure = format!("{EVENTS_FILE} cannot be written: {error}");
    }
}

fn buffered(file: File) -> BufWriter<File> {
    BufWriter::with_capacity(1 << 16, file)
}

// Only Linux has /dev/full.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use windlass_common::records::Event;

    use super::*;

    #[test]
    fn full_disk_leaves_only_complete_lines() {
        let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let mut log = EventLog::from_file("/dev/full".into(), full);
        let event = || Event::Interrupted { reason: "nothing of this finds room".into() };
        (0..2000).for_each(|at_us| log.write(&EventLine { at_us, event: event() }));
        assert!(
            log.is_incomplete && log.failure().starts_with("events.jsonl cannot be written: No space left")
        );
        let pending = log.file.buffer();
        assert!(pending.len() > 1000 && pending.ends_with(b"\n"));
        for line in pending.split_inclusive(|&b| b == b'\n') {
            serde_json::from_slice::<serde_json::Value>(line).unwrap();
        }
    }
}
