//! Writes the log of a run: what happens to pushes, members, rounds and checkpoints, as lines of JSON.

pub(crate) mod shorten;

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use windlass_checkpoint::sync_parent;
use windlass_common::plan::LogKeeps;
use windlass_common::records::EventLine;

use self::shorten::Shortening;
use crate::run::directory::RunDirectory;

/// The file's name in the run directory.
pub const EVENTS_FILE: &str = "events.jsonl";

/// This many bytes of the newest lines about pushes stay, unless all do.
const PUSHES_KEPT: u64 = 100_000_000;

/// The log of a run. Training goes on without it while it cannot be written.
pub(crate) struct EventLog {
    path: PathBuf,
    file: BufWriter<File>,
    line: Vec<u8>,
    /// Whether lines may be missing.
    failed: bool,
    /// Why it cannot be written; empty while it can.
    failure: String,
    /// How many bytes of lines about pushes there are, how many may be, and how many stay then.
    pushes: u64,
    pushes_max: u64,
    pushes_kept: u64,
    shortening: Option<Shortening>,
}

/// Opens a log to append to it. A last line that is not whole is removed, since its writer died.
fn open_whole(path: &Path) -> io::Result<File> {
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

impl EventLog {
    /// Opens the log of a run, which is new unless the run `goes_on`.
    pub(crate) fn open(directory: &RunDirectory, keeps: LogKeeps, goes_on: bool) -> io::Result<Self> {
        let path = directory.path().join(EVENTS_FILE);
        let file = match goes_on {
            true => open_whole(&path)?,
            false => File::create(&path)?,
        };
        sync_parent(&path)?;
        let (pushes, pushes_max) = match keeps {
            LogKeeps::All => (0, u64::MAX),
            LogKeeps::Newest => (shorten::pushes(&path)?, shorten::most(PUSHES_KEPT)),
        };
        Ok(Self { pushes, pushes_max, ..Self::on(path, file) })
    }

    fn on(path: PathBuf, file: File) -> Self {
        Self {
            path,
            file: buffered(file),
            line: Vec::new(),
            failed: false,
            failure: String::new(),
            pushes: 0,
            pushes_max: u64::MAX,
            pushes_kept: PUSHES_KEPT,
            shortening: None,
        }
    }

    /// Why the log cannot be written; empty while it can.
    pub(crate) fn failure(&self) -> &str {
        &self.failure
    }

    /// The file, after writing everything to it. To sync it makes all lines so far durable.
    pub(crate) fn for_sync(&mut self) -> Option<File> {
        self.flush();
        self.file.get_ref().try_clone().ok()
    }

    /// Syncs the log. False if lines may be missing.
    pub(crate) fn sync(&mut self) -> bool {
        self.flush();
        let result = self.file.get_ref().sync_data();
        self.check(result);
        !self.failed
    }

    pub(crate) fn flush(&mut self) {
        let result = self.file.flush();
        if result.is_ok() {
            self.failure.clear();
        }
        self.check(result);
    }

    pub(crate) fn write(&mut self, line: &EventLine) {
        self.line.clear();
        let written = serde_json::to_writer(&mut self.line, line).map_err(io::Error::from);
        self.line.push(b'\n');
        // At once: where there is no room for all of a line, there must be nothing of it, or nobody can read
        // the log.
        let result = written.and_then(|()| self.file.write_all(&self.line));
        if shorten::is_about_push(&self.line) {
            self.pushes += self.line.len() as u64;
        }
        self.check(result);
    }

    /// Whether the log is to be shortened now. The counts of the run must be its last line then, since they
    /// can no longer be made from the lines alone.
    pub(crate) fn is_long(&self) -> bool {
        self.shortening.is_none() && self.pushes > self.pushes_max
    }

    /// Begins to remove the oldest lines about pushes.
    pub(crate) fn shorten(&mut self) {
        self.flush();
        match Shortening::begin(&self.path, self.pushes.saturating_sub(self.pushes_kept)) {
            Ok(shortening) => self.shortening = Some(shortening),
            Err(error) => self.stay_long(&error),
        }
    }

    /// Goes on with the shortened log if it is ready, or once it is if this is the `last` chance.
    pub(crate) fn take_shortened(&mut self, last: bool) {
        self.take_shortened_with(last, sync_parent);
    }

    fn take_shortened_with(&mut self, last: bool, sync_name: impl FnOnce(&Path) -> io::Result<()>) {
        let Some(shortening) = self.shortening.take_if(|shortening| last || shortening.is_ready()) else {
            return;
        };
        match self.file.flush().and_then(|()| shortening.end(&self.path)) {
            Ok((file, gone)) => {
                self.file = buffered(file);
                self.pushes = self.pushes.saturating_sub(gone);
                self.pushes_max = shorten::most(self.pushes_kept);
                // Until the rename is durable, a power failure brings back the old file without later lines.
                let synced = sync_name(&self.path);
                self.check(synced);
            }
            Err(error) => self.stay_long(&error),
        }
    }

    /// Waits with the next attempt until there are as many lines more, since there may be no room for a copy.
    fn stay_long(&mut self, error: &io::Error) {
        tracing::warn!(%error, "could not shorten the event log");
        self.pushes_max = shorten::most(self.pushes);
    }

    fn check(&mut self, result: io::Result<()>) {
        let Err(error) = result else { return };
        if self.failure.is_empty() {
            tracing::error!(%error, file = EVENTS_FILE, "the event log is incomplete");
        }
        self.failed = true;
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
    fn what_a_full_disk_leaves_of_the_log_are_whole_lines() {
        let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let mut log = EventLog::on("/dev/full".into(), full);
        let event = || Event::Interrupted { reason: "nothing of this finds room".into() };
        (0..2000).for_each(|at_us| log.write(&EventLine { at_us, event: event() }));
        assert!(log.failed && log.failure().starts_with("events.jsonl cannot be written: No space left"));
        let kept = log.file.buffer();
        assert!(kept.len() > 1000 && kept.ends_with(b"\n"));
        for line in kept.split_inclusive(|&b| b == b'\n') {
            serde_json::from_slice::<serde_json::Value>(line).unwrap();
        }
    }
}
