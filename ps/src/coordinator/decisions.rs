//! Implements a write-ahead log of the decisions that a restarted coordinator needs.
//!
//! Each decision is one line of JSON, which is synced before any other process learns of it. A torn last line
//! was therefore never acted on.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use windlass_checkpoint::sync_parent;
use windlass_common::ids::{Lineage, MembershipVersion, RunId, Step};
use windlass_common::records::{Decision, LineagePlacement, ReleasedSum};
use windlass_common::wire::Member;
use windlass_ps_core::Time;
use windlass_ps_core::coordinator::RunState;

/// The name of the decision log in the run directory.
pub const DECISIONS_FILE: &str = "decisions.jsonl";

/// How long to wait for an exiting coordinator to release its lock on the log.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The state recovered by replaying the decision log.
#[derive(Debug, Default)]
pub(crate) struct DecisionHistory {
    /// The run's ID, if the run has started.
    pub(crate) run: Option<RunId>,
    /// The latest lineage that has started.
    pub(crate) lineage: Lineage,
    /// The last membership version, and the last incarnation of each worker.
    pub(crate) membership_state: RunState,
    /// The latest replica placement, unless the run has since restarted from a checkpoint.
    pub(crate) placed: Option<LineagePlacement>,
    /// Whether the initial parameters were supplied externally, and so cannot be derived from the plan.
    pub(crate) has_external_parameters: bool,
}

/// The lock on a run's decision log, which makes a process the only server 0 of the run directory.
#[derive(Debug)]
pub(crate) struct DecisionLock(File);

impl DecisionLock {
    /// Locks the log in a run directory, and creates an empty one if there is none.
    ///
    /// # Errors
    /// If the log cannot be opened, or another process has locked it.
    pub(crate) fn acquire(directory: &Path) -> io::Result<Self> {
        let path = directory.join(DECISIONS_FILE);
        let is_new = !path.exists();
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
        lock(&file)?;
        if is_new {
            sync_parent(&path)?;
        }
        Ok(Self(file))
    }
}

/// The durable, append-only log of a coordinator's decisions.
#[derive(Debug)]
pub(crate) struct DecisionLog {
    file: File,
    /// The total length of the complete lines. Each append first truncates the file to this length, which
    /// removes the remains of a failed write.
    valid_bytes: u64,
    /// The round of each result that an aggregator has revealed.
    released: Vec<Step>,
    /// Those results that are sums of secure aggregation.
    sums: Vec<ReleasedSum>,
}

impl DecisionLog {
    /// Opens the log and replays its decisions. The lock is held until both it and the log are dropped.
    ///
    /// # Errors
    /// If the log cannot be read, or if a complete line is corrupt.
    pub(crate) fn open(lock: &DecisionLock) -> io::Result<(Self, DecisionHistory)> {
        let mut file = lock.0.try_clone()?;
        file.rewind()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let mut history = DecisionHistory::default();
        let (mut valid_bytes, mut released, mut sums) = (0, Vec::new(), Vec::new());
        while let Some(length) = bytes[valid_bytes..].iter().position(|&b| b == b'\n') {
            let line = &bytes[valid_bytes..valid_bytes + length];
            match serde_json::from_slice(line) {
                Ok(Decision::Released { round, sum, .. }) => {
                    released.push(round);
                    sums.extend(sum);
                }
                Ok(line) => history.replay(line),
                Err(error) => {
                    let message = format!("{DECISIONS_FILE} is corrupt at byte {valid_bytes}: {error}");
                    return Err(io::Error::new(ErrorKind::InvalidData, message));
                }
            }
            valid_bytes += length + 1;
        }
        Ok((Self { file, valid_bytes: valid_bytes as u64, released, sums }, history))
    }

    pub(crate) fn record_lineage(
        &mut self,
        now: Time,
        run: RunId,
        lineage: Lineage,
        checkpoint: Option<u64>,
        copies: bool,
    ) -> io::Result<()> {
        self.append(&Decision::Lineage {
            at_us: now.0,
            run: run.to_string(),
            lineage,
            checkpoint,
            copies,
            given: false,
        })
    }

    /// Records the start of a run whose initial parameters are supplied as a checkpoint.
    pub(crate) fn record_external_start(&mut self, now: Time, run: RunId) -> io::Result<()> {
        let (run, lineage) = (run.to_string(), Lineage(0));
        self.append(&Decision::Lineage {
            at_us: now.0,
            run,
            lineage,
            checkpoint: None,
            copies: false,
            given: true,
        })
    }

    pub(crate) fn record_placement(&mut self, now: Time, placed: &LineagePlacement) -> io::Result<()> {
        self.append(&Decision::Placed { at_us: now.0, placed: placed.clone() })
    }

    pub(crate) fn record_membership(
        &mut self,
        now: Time,
        membership: MembershipVersion,
        members: &[Member],
    ) -> io::Result<()> {
        let members = members.iter().map(|m| (m.worker, m.incarnation)).collect();
        self.append(&Decision::Term { at_us: now.0, membership, members })
    }

    pub(crate) fn record_release(
        &mut self,
        now: Time,
        round: Step,
        sum: Option<ReleasedSum>,
    ) -> io::Result<()> {
        self.append(&Decision::Released { at_us: now.0, round, sum: sum.clone() })?;
        self.sums.extend(sum);
        self.released.push(round);
        Ok(())
    }

    pub(crate) fn released(&self) -> &[Step] {
        &self.released
    }

    pub(crate) fn released_sums(&self) -> &[ReleasedSum] {
        &self.sums
    }

    fn append(&mut self, line: &Decision) -> io::Result<()> {
        let mut text = serde_json::to_vec(line)?;
        text.push(b'\n');
        self.file.set_len(self.valid_bytes)?;
        self.file.seek(SeekFrom::Start(self.valid_bytes))?;
        self.file.write_all(&text)?;
        self.file.sync_data()?;
        self.valid_bytes += text.len() as u64;
        Ok(())
    }
}

/// Locks the log, because two coordinators would make conflicting decisions. Retries briefly, since a
/// coordinator that has just stopped in this process may still hold the lock.
fn lock(file: &File) -> io::Result<()> {
    let started = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) if started.elapsed() < LOCK_TIMEOUT => {
                thread::sleep(LOCK_TIMEOUT / 40)
            }
            Err(TryLockError::WouldBlock) => {
                let message = format!(
                    "{DECISIONS_FILE} is in use by another server 0; hint: stop that server, or choose another `--run-dir`"
                );
                return Err(io::Error::new(ErrorKind::ResourceBusy, message));
            }
            Err(TryLockError::Error(error)) => {
                tracing::warn!(%error, "this file system does not support locks; make sure that only one server 0 is running");
                return Ok(());
            }
        }
    }
}

impl DecisionHistory {
    fn replay(&mut self, line: Decision) {
        match line {
            Decision::Released { .. } => {}
            Decision::Placed { placed, .. } => self.placed = Some(placed),
            Decision::Lineage { run, lineage, copies, given, .. } => {
                self.has_external_parameters |= given;
                if !copies {
                    self.placed = None;
                }
                self.run = u64::from_str_radix(&run, 16).ok().map(RunId);
                self.lineage = self.lineage.max(lineage);
            }
            Decision::Term { membership, members, .. } => {
                self.membership_state.membership = self.membership_state.membership.max(membership);
                for (worker, incarnation) in members {
                    let last = self.membership_state.incarnations.entry(worker).or_default();
                    *last = incarnation.max(*last);
                }
            }
        }
    }
}

/// Returns whether a run has started in this directory. If so, the directory can only be used to resume that
/// run.
pub fn has_run_started(directory: &Path) -> bool {
    directory.join(DECISIONS_FILE).metadata().is_ok_and(|file| file.len() > 0)
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{Incarnation, WorkerId};

    use super::*;

    fn open(directory: &Path) -> io::Result<(DecisionLog, DecisionHistory)> {
        DecisionLog::open(&DecisionLock::acquire(directory)?)
    }

    #[test]
    fn append_overwrites_a_torn_line() {
        let directory = tempfile::tempdir().unwrap();
        let (mut log, _) = open(directory.path()).unwrap();
        log.record_lineage(Time(1), RunId(7), Lineage(0), None, false).unwrap();
        // Simulate a line that was cut off by a full disk and is longer than the next line.
        let path = directory.path().join(DECISIONS_FILE);
        let torn = format!("{{\"decision\":\"{}", "x".repeat(1000));
        OpenOptions::new().append(true).open(&path).unwrap().write_all(torn.as_bytes()).unwrap();
        log.record_lineage(Time(2), RunId(7), Lineage(1), None, false).unwrap();
        drop(log);
        assert_eq!(open(directory.path()).unwrap().1.lineage, Lineage(1));
        assert_eq!(std::fs::read_to_string(path).unwrap().lines().count(), 2);
    }

    #[test]
    fn decisions_survive_restart() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!has_run_started(directory.path()));
        let (mut log, history) = open(directory.path()).unwrap();
        assert_eq!(history.run, None);
        log.record_lineage(Time(1), RunId(7), Lineage(0), None, false).unwrap();
        let member =
            |worker, incarnation| Member { worker: WorkerId(worker), incarnation: Incarnation(incarnation) };
        log.record_membership(Time(2), MembershipVersion(1), &[member(0, 1), member(1, 1)]).unwrap();
        log.record_membership(Time(3), MembershipVersion(2), &[member(0, 2)]).unwrap();
        log.record_lineage(Time(4), RunId(7), Lineage(1), Some(3), false).unwrap();
        drop(log);
        assert!(has_run_started(directory.path()));
        // Simulate a crash in the middle of writing the last line.
        let path = directory.path().join(DECISIONS_FILE);
        let whole = std::fs::read(&path).unwrap();
        std::fs::write(&path, [&whole[..], b"{\"decision\":\"lin"].concat()).unwrap();
        let (mut log, history) = open(directory.path()).unwrap();
        let error = open(directory.path()).unwrap_err().to_string();
        assert!(error.contains("in use by another server 0"), "{error}");
        assert_eq!((history.run, history.lineage), (Some(RunId(7)), Lineage(1)));
        let incarnations = [(WorkerId(0), Incarnation(2)), (WorkerId(1), Incarnation(1))].into();
        assert_eq!(
            (history.membership_state.membership, history.membership_state.incarnations),
            (MembershipVersion(2), incarnations)
        );
        log.record_lineage(Time(5), RunId(7), Lineage(2), None, false).unwrap();
        drop(log);
        assert_eq!(open(directory.path()).unwrap().1.lineage, Lineage(2));
        std::fs::write(&path, [b"{\"decision\":\n", &whole[..]].concat()).unwrap();
        let error = open(directory.path()).unwrap_err().to_string();
        assert!(error.contains("decisions.jsonl is corrupt at byte 0"), "{error}");
    }
}
