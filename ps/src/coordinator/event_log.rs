//! Writes the log of a run: what happens to pushes, members, rounds and checkpoints, as lines of JSON.

mod shorten;

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use windlass_common::ids::{
    ClientId, Examples, Incarnation, Lineage, MembershipVersion, Sequence, ServerId, ShardId, Step, Version,
    WorkerId,
};
use windlass_common::plan::LogKeeps;
use windlass_common::wire::{Outcome, Record, Source, Times};
use windlass_ps_core::Time;

use self::shorten::Shortening;
use crate::coordinator::curve::CurvePoint;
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

/// A line of the log.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LogLine {
    /// Microseconds since 1970; for a push by the clock of its shard's server.
    pub(crate) at_us: u64,
    #[serde(flatten)]
    pub(crate) event: LoggedEvent,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub(crate) enum LoggedEvent {
    Started,
    Applied(LoggedPush),
    Late(LoggedPush),
    Void(LoggedPush),
    Progress(CurvePoint),
    /// What a worker or shard 0 has spent on these federated rounds since its last such line.
    Times {
        source: Source,
        rounds: Vec<(Step, Times)>,
    },
    Membership {
        worker: WorkerId,
        what: String,
    },
    /// What the script of a worker measures.
    Metrics {
        worker: WorkerId,
        step: Step,
        metrics: BTreeMap<String, f64>,
    },
    /// The workers that take part from now on, and the clients that are assigned to other workers by that.
    Term {
        #[serde(rename = "term")]
        membership: MembershipVersion,
        members: Vec<WorkerId>,
        incarnations: Vec<Incarnation>,
        moved_clients: Vec<ClientId>,
        moved_to: Vec<WorkerId>,
    },
    /// A step or round asks these clients.
    Opened(LoggedRound),
    /// The clients that the open round asks are assigned to these workers from now on.
    Dealt(LoggedRound),
    /// A step or round is closed with these pushes, in the order of their reduction.
    Closed(LoggedRound),
    /// It is closed without any.
    Abandoned(LoggedRound),
    Dropped {
        step: Step,
        client: ClientId,
    },
    Checkpoint {
        number: u64,
    },
    #[serde(rename = "no checkpoint")]
    NoCheckpoint {
        number: u64,
        reason: String,
    },
    /// From here on the run is in this lineage. Lines above count only up to the checkpoint.
    Restored {
        lineage: Lineage,
        checkpoint: Option<u64>,
    },
    /// From here on the run is in this lineage, and goes on from the copies of servers. All lines above
    /// count.
    #[serde(rename = "went on")]
    WentOn {
        lineage: Lineage,
        primaries: Vec<ServerId>,
        standbys: Vec<Option<ServerId>>,
    },
    /// The standby of a shard is complete.
    Replicated {
        shard: ShardId,
        server: ServerId,
    },
    Interrupted {
        reason: String,
    },
    #[serde(rename = "rolled back")]
    RolledBack {
        reason: String,
    },
    Ended {
        reason: String,
    },
    /// The counts of the run until here. Older lines about pushes may be gone.
    Counted {
        counts: serde_json::Value,
    },
}

/// The outcome of a push on one shard.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LoggedPush {
    /// The number of this record on its shard.
    pub(crate) number: u64,
    pub(crate) shard: ShardId,
    worker: WorkerId,
    incarnation: Incarnation,
    #[serde(rename = "term")]
    membership: MembershipVersion,
    sequence: Sequence,
    step: Step,
    base: Version,
    /// Only an applied push has a version and a staleness.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<Version>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) staleness: Option<u64>,
    pub(crate) client: ClientId,
    examples: u32,
    pub(crate) work: u64,
    pub(crate) examples_applied: Examples,
    /// `None` if it is not finite.
    loss: Option<f32>,
}

/// The clients of a step or round, and their workers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LoggedRound {
    step: Step,
    pub(crate) clients: Vec<ClientId>,
    workers: Vec<WorkerId>,
}

impl LoggedRound {
    pub(crate) fn new(step: Step, clients: impl Iterator<Item = (ClientId, WorkerId)>) -> Self {
        let (clients, workers) = clients.unzip();
        Self { step, clients, workers }
    }
}

impl LogLine {
    pub(crate) fn new(at: Time, event: LoggedEvent) -> Self {
        Self { at_us: at.0, event }
    }

    pub(crate) fn of_push(shard: ShardId, record: &Record) -> Self {
        let &Record { number, at_us, membership, worker, incarnation, sequence, step, base, .. } = record;
        let &Record { client, examples, work, examples_applied, loss, outcome, .. } = record;
        let (event, version, staleness): (fn(LoggedPush) -> LoggedEvent, _, _) = match outcome {
            Outcome::Applied { version, staleness } => (LoggedEvent::Applied, Some(version), Some(staleness)),
            Outcome::Late { .. } => (LoggedEvent::Late, None, None),
            Outcome::Void => (LoggedEvent::Void, None, None),
        };
        let event = event(LoggedPush {
            number,
            shard,
            worker,
            incarnation,
            membership,
            sequence,
            step,
            base,
            version,
            staleness,
            client,
            examples,
            work,
            examples_applied,
            loss: Some(loss),
        });
        Self { at_us, event }
    }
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

    pub(crate) fn write(&mut self, line: &LogLine) {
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
        let Some(shortening) = self.shortening.take_if(|shortening| last || shortening.is_ready()) else {
            return;
        };
        match self.file.flush().and_then(|()| shortening.end(&self.path)) {
            Ok((file, gone)) => {
                self.file = buffered(file);
                self.pushes = self.pushes.saturating_sub(gone);
                self.pushes_max = shorten::most(self.pushes_kept);
            }
            Err(error) => self.stay_long(&error),
        }
    }

    /// Waits with the next attempt until there are as many lines more, since there may be no room for a copy.
    fn stay_long(&mut self, error: &io::Error) {
        tracing::warn!(%error, "the log of the run stays long");
        self.pushes_max = shorten::most(self.pushes);
    }

    fn check(&mut self, result: io::Result<()>) {
        let Err(error) = result else { return };
        if self.failure.is_empty() {
            tracing::error!(%error, file = EVENTS_FILE, "the log of the run is incomplete");
        }
        self.failed = true;
        self.failure = format!("{EVENTS_FILE} cannot be written: {error}");
    }
}

fn buffered(file: File) -> BufWriter<File> {
    BufWriter::with_capacity(1 << 16, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_full_disk_leaves_of_the_log_are_whole_lines() {
        let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
        let mut log = EventLog::on("/dev/full".into(), full);
        let event = || LoggedEvent::Interrupted { reason: "nothing of this finds room".into() };
        (0..2000).for_each(|at| log.write(&LogLine::new(Time(at), event())));
        assert!(log.failed && log.failure().starts_with("events.jsonl cannot be written: No space left"));
        let kept = log.file.buffer();
        assert!(kept.len() > 1000 && kept.ends_with(b"\n"));
        for line in kept.split_inclusive(|&b| b == b'\n') {
            serde_json::from_slice::<serde_json::Value>(line).unwrap();
        }
    }
}
