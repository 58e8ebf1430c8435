//! Holds the run state reported by the coordinator, so that any thread can read it without access to the
//! client.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use windlass_common::ids::{Lineage, RunId, Stage};

use super::error::ClientError;

/// The reason why a client's participation in a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// The run has ended, or the client has left it.
    Ended,
    /// The run has rolled back, and needs a new process in place of this one.
    RolledBack,
}

/// A thread-safe view of a run's state, which persists when the client reconnects.
#[derive(Debug, Default)]
pub struct RunWatch {
    /// Whether the run is about to end, after a last checkpoint.
    pub(super) is_ending: AtomicBool,
    /// Whether an observer has asked the workers to stop training and finish normally.
    pub(super) is_stopping: AtomicBool,
    /// Whether all workers restart when any process is lost. If so, this process never rejoins.
    pub(super) restarts_together: AtomicBool,
    /// Whether the server has rejected an update of this site since the last `take_rejection`.
    pub(super) was_rejected: AtomicBool,
    /// Whether an update has missed its round's deadline since the last `take_lateness`.
    pub(super) was_late: AtomicBool,
    /// How long the calls of groups have waited for other members since the last `take_group_hold`.
    pub(super) group_hold: Mutex<Duration>,
    /// The `RunId` of the run, or 0 until the client has joined one.
    id: AtomicU64,
    /// The number of the lineage that the client last joined, which changes when the run resumes.
    lineage: AtomicU32,
    /// The run's `Stage`, as of this worker's join or its last barrier.
    stage: AtomicU32,
    /// Why the client's participation in the run ended, or `None` while it continues.
    departure: Mutex<Option<Departure>>,
    /// Wakes waiting threads when `departure` is set.
    departed: Condvar,
}

impl RunWatch {
    /// How long the calls of this worker's groups have waited for other members since the last call of this method.
    pub fn take_group_hold(&self) -> Duration {
        std::mem::take(&mut self.group_hold.lock())
    }

    /// Whether an observer has asked the workers to stop training and finish normally.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Whether the run is about to end, after a final checkpoint.
    pub fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::Relaxed)
    }

    /// Whether the server of a study has rejected an update of this site since the last call.
    pub fn take_rejection(&self) -> bool {
        self.was_rejected.swap(false, Ordering::Relaxed)
    }

    /// Whether an update of this site has missed its round's deadline since the last call.
    pub fn take_lateness(&self) -> bool {
        self.was_late.swap(false, Ordering::Relaxed)
    }

    /// The stage of the run, as of this worker's join or its last barrier.
    pub fn stage(&self) -> Stage {
        Stage(self.stage.load(Ordering::Relaxed))
    }

    /// Waits up to `timeout` for the client's participation in the run to end. Returns `None` if it has not
    /// ended.
    pub fn wait(&self, timeout: Duration) -> Option<Departure> {
        let mut departure = self.departure.lock();
        self.departed.wait_while_for(&mut departure, |departure| departure.is_none(), timeout);
        *departure
    }

    /// Replaces an error with [`ClientError::RolledBack`] if the error means that this process must be
    /// restarted. If all workers restart together, this applies to every lost connection, unless the run has
    /// ended.
    pub fn explain(&self, error: ClientError) -> ClientError {
        let is_disconnected = error.is_disconnected();
        if is_disconnected && self.restarts_together.load(Ordering::Relaxed) {
            self.depart(Departure::RolledBack);
        }
        if is_disconnected && self.has_rolled_back() { ClientError::RolledBack } else { error }
    }

    pub(super) fn has_rolled_back(&self) -> bool {
        *self.departure.lock() == Some(Departure::RolledBack)
    }

    /// The run that the client has joined. It names this run when it rejoins, so that no other admits it.
    pub(super) fn id(&self) -> RunId {
        RunId(self.id.load(Ordering::Relaxed))
    }

    pub(super) fn set_id(&self, run: RunId) {
        self.id.store(run.0, Ordering::Relaxed);
    }

    /// Records the lineage that the client has joined. A new lineage means that the run has resumed, so it is
    /// no longer ending.
    pub(super) fn set_lineage(&self, lineage: Lineage) {
        if self.lineage.swap(lineage.0, Ordering::Relaxed) != lineage.0 {
            self.is_ending.store(false, Ordering::Relaxed);
        }
    }

    pub(super) fn set_stage(&self, stage: Stage) {
        self.stage.store(stage.0, Ordering::Relaxed);
    }

    /// Records the departure, unless one has already been recorded.
    pub(super) fn depart(&self, departure: Departure) {
        self.departure.lock().get_or_insert(departure);
        self.departed.notify_all();
    }
}
