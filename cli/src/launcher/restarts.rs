//! Counts the restarts of each process, and schedules the pending ones.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_transport::Role;

/// The delay before a server is restarted, so that one that fails at once is not restarted in a tight loop.
const DELAY: Duration = Duration::from_millis(200);

/// The restarts of the processes on this node.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    /// The limit for each process.
    pub(super) max: u32,
    counts: BTreeMap<Role, u32>,
    pending: BTreeMap<Role, Instant>,
    /// Whether a script has been restarted at its own request, which the limit does not apply to.
    pub(super) has_uncounted: bool,
    /// Whether a process of the run has been killed, whether or not it was restarted.
    pub(super) has_lost_process: bool,
}

impl Restarts {
    pub(super) fn new(max: u32) -> Self {
        Self { max, ..Self::default() }
    }

    /// Counts one more restart of a process and returns its number; `None` if the limit is reached.
    pub(super) fn count(&mut self, role: Role) -> Option<u32> {
        let count = Some(self.of(role) + 1).filter(|&count| count <= self.max)?;
        self.counts.insert(role, count);
        Some(count)
    }

    /// Whether no process has been restarted.
    pub(super) fn is_empty(&self) -> bool {
        self.counts.is_empty() && !self.has_uncounted
    }

    /// The number of restarts of each worker.
    pub(super) fn of_workers(&self, workers: u32) -> Vec<u32> {
        (0..workers).map(|id| self.of(Role::Worker(WorkerId(id)))).collect()
    }

    /// The number of restarts of each server.
    pub(super) fn of_servers(&self, servers: u32) -> Vec<u32> {
        (0..servers).map(|id| self.of(Role::Server(ServerId(id)))).collect()
    }

    /// The number of restarts of one process.
    pub(super) fn of(&self, role: Role) -> u32 {
        self.counts.get(&role).copied().unwrap_or(0)
    }

    /// Schedules a start after a short delay, unless one is already pending.
    pub(super) fn schedule(&mut self, role: Role, now: Instant) {
        self.pending.entry(role).or_insert(now + DELAY);
    }

    /// When the next pending start is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.pending.values().copied().min()
    }

    /// Removes and returns the starts that are due.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Role> {
        self.pending.extract_if(.., |_, due| *due <= now).map(|(role, _)| role).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_are_limited_per_process_and_delayed() {
        let mut restarts = Restarts::new(2);
        let (server, worker) = (Role::Server(ServerId(1)), Role::Worker(WorkerId(1)));
        assert!(restarts.is_empty());
        assert_eq!(
            [server, server, server, worker].map(|role| restarts.count(role)),
            [Some(1), Some(2), None, Some(1)]
        );
        assert_eq!((restarts.of_servers(2), restarts.of_workers(2)), (vec![0, 2], vec![0, 1]));
        let now = Instant::now();
        assert_eq!(restarts.next_due(), None);
        restarts.schedule(server, now);
        restarts.schedule(server, now + DELAY);
        assert_eq!(restarts.next_due(), Some(now + DELAY));
        assert!(restarts.take_due(now).is_empty());
        assert_eq!(restarts.take_due(now + DELAY), [server]);
        assert_eq!(restarts.next_due(), None);
    }
}
