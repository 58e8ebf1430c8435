//! Reads the state in which a run has ended.

use std::path::Path;

use windlass_common::wire::{Phase, Status, WorkerState};
use windlass_ps::{LastStatus, STATUS_FILE};
use windlass_transport::Role;

/// Whether the run has ended while this worker was lost. One that dies unnoticed is only known to be silent.
pub fn was_lost_at_end(run: &Path, role: Role) -> bool {
    read(run).is_some_and(|status| {
        matches!(state_of(&status, role), Some(WorkerState::Dead | WorkerState::Silent))
    })
}

/// Whether the run has taken a step before it ended.
pub fn has_taken_steps(run: &Path) -> bool {
    read(run).is_some_and(|status| status.steps > 0)
}

/// Whether the run has completed while this worker was not part of it.
pub fn has_completed_without(run: &Path, role: Role) -> bool {
    read(run).is_some_and(|status| {
        status.phase == Phase::Done
            && !matches!(state_of(&status, role), Some(WorkerState::Active | WorkerState::Left))
    })
}

/// The file is more reliable than a connection, because server 0 may exit before its last status has arrived.
fn read(run: &Path) -> Option<Status> {
    let last: LastStatus = serde_json::from_slice(&std::fs::read(run.join(STATUS_FILE)).ok()?).ok()?;
    Some(last.status)
}

fn state_of(status: &Status, role: Role) -> Option<WorkerState> {
    status.workers.iter().find(|worker| role == Role::Worker(worker.worker)).map(|worker| worker.state)
}
