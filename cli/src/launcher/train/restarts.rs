//! Counts the restarts of each process, and says when the next one is due.

use std::time::Duration;

use tokio::time::Instant;
use windlass_transport::Role;

/// Pause before a server is restarted, so that one that ends at once is not restarted in a tight loop.
pub(crate) const PAUSE: Duration = Duration::from_millis(200);

/// The restarts of the processes of a run.
#[derive(Debug)]
pub(crate) struct Restarts {
    pub(crate) max: u32,
    /// Restarts of each worker, by its number.
    pub(super) workers: Vec<u32>,
    /// Restarts of each server, by its number.
    pub(super) servers: Vec<u32>,
    /// The processes to be started, and when.
    due: Vec<(Instant, Role)>,
}

impl Restarts {
    /// No restarts yet, and at most `max` of each process.
    pub(crate) fn new(max: u32, servers: u32, workers: u32) -> Self {
        let zeros = |count: u32| vec![0; count as usize];
        Self { max, workers: zeros(workers), servers: zeros(servers), due: Vec::new() }
    }

    fn times(&mut self, role: Role) -> Option<&mut u32> {
        match role {
            Role::Server(id) => self.servers.get_mut(id.index()),
            Role::Worker(id) => self.workers.get_mut(id.0 as usize),
            Role::Observer => None,
        }
    }

    /// Counts one more restart of a process and returns their number; `None` if they are used up.
    pub(crate) fn count(&mut self, role: Role) -> Option<u32> {
        let max = self.max;
        let times = self.times(role).filter(|times| **times < max)?;
        *times += 1;
        Some(*times)
    }

    /// Whether no process has been restarted.
    pub(super) fn are_none(&self) -> bool {
        self.workers.iter().chain(&self.servers).all(|&times| times == 0)
    }

    /// Plans to start the process after a pause.
    pub(super) fn plan(&mut self, role: Role, now: Instant) {
        // It is planned already if several servers have died.
        if self.due.iter().all(|(_, planned)| *planned != role) {
            self.due.push((now + PAUSE, role));
        }
    }

    /// When the next process is due.
    pub(super) fn next(&self) -> Option<Instant> {
        self.due.iter().map(|(when, _)| *when).min()
    }

    /// Removes the processes that are due from the plan and returns them.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Role> {
        self.due.extract_if(.., |(when, _)| *when <= now).map(|(_, role)| role).collect()
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{ServerId, WorkerId};

    use super::*;

    #[test]
    fn each_process_is_started_so_often_and_servers_after_a_pause() {
        let mut restarts = Restarts::new(2, 2, 2);
        let (server, worker) = (Role::Server(ServerId(1)), Role::Worker(WorkerId(1)));
        assert!(restarts.are_none());
        assert_eq!([server, server, server].map(|role| restarts.count(role)), [Some(1), Some(2), None]);
        assert_eq!(restarts.count(worker), Some(1));
        assert_eq!(restarts.count(Role::Observer), None);
        assert_eq!((&restarts.servers[..], &restarts.workers[..]), (&[0, 2][..], &[0, 1][..]));
        assert!(!restarts.are_none());
        let now = Instant::now();
        assert_eq!(restarts.next(), None);
        restarts.plan(server, now);
        assert_eq!(restarts.next(), Some(now + PAUSE));
        assert!(restarts.take_due(now).is_empty());
        assert_eq!(restarts.take_due(now + PAUSE), [server]);
        assert_eq!(restarts.next(), None);
    }
}
