//! Detects a stalled run, or a process that fails to exit in time.

use std::fmt::Write as _;

use windlass_ps_core::coordinator::{FINISH_CONFIRMATION_TIMEOUT_S, RESULT_TIMEOUT_S};

use super::World;
use super::server::RECOVERY_CONNECT_TIMEOUT_US;

/// The interval between liveness checks.
pub(super) const CHECK_INTERVAL_US: u64 = 5_000_000;
/// The time within which every process must exit after the run ends or loses its coordinator. For a paused
/// process, it starts when the process resumes.
///
/// It covers one step, an idle timeout, a backoff delay, a connect timeout and clock drift.
const EXIT_TIMEOUT_US: u64 = 60_000_000;
/// How long a run may make no progress beyond its longest timeout.
const STALL_MARGIN_US: u64 = 60_000_000;

impl World<'_> {
    pub(super) fn check_liveness(&mut self) {
        if let Some(ended_at) = self.ended_at {
            for (process_id, process) in &self.processes {
                let since = ended_at.max(process.last_pause.1);
                let connect_timeout_us =
                    if self.config.survives_server_loss() { RECOVERY_CONNECT_TIMEOUT_US } else { 0 };
                let is_late = process.is_running && self.now > since + EXIT_TIMEOUT_US + connect_timeout_us;
                assert!(
                    !is_late,
                    "{process_id} did not exit within 60 s of the end of the run: {}",
                    self.describe_waits()
                );
            }
        } else {
            let deadlines =
                [self.config.join_timeout_s, self.config.rejoin_timeout_s, FINISH_CONFIRMATION_TIMEOUT_S];
            let longest = deadlines.into_iter().max().unwrap_or(0).max(RESULT_TIMEOUT_S);
            let paused = self.processes.values().map(|p| p.last_pause.1).max().unwrap_or(0);
            let since = self.last_progress_at.max(paused.min(self.now));
            let stall_timeout_us = longest * 1_100_000 + STALL_MARGIN_US;
            assert!(
                self.now < since + stall_timeout_us,
                "the run has made no progress since {} s: {}",
                since as f64 / 1e6,
                self.describe_waits()
            );
        }
        self.queue.push(self.now + CHECK_INTERVAL_US, super::SimEvent::Watchdog);
    }

    /// Describes the state of each process and what it is waiting for.
    pub(super) fn describe_waits(&self) -> String {
        let mut text = String::new();
        for (process_id, process) in &self.processes {
            let state = match (process.is_running, process.is_paused(self.now)) {
                (false, _) => "off",
                (true, true) => "stopped",
                (true, false) => "running",
            };
            let _ = write!(text, "{process_id} {state}");
            if let super::ProcessId::Worker(worker) = process_id {
                let _ = write!(text, " ({})", self.worker_slots[worker.index()].describe());
            }
            text.push_str("; ");
        }
        let status = self.coordinator.status();
        let _ = write!(text, "the coordinator is {:?} {}", status.phase, status.waiting);
        let lineage_history = &self.lineages[&self.lineage];
        for shard in &lineage_history.histories {
            let last = shard.entries().iter().rev().find_map(|entry| match entry {
                crate::cluster::HistoryEntry::Handled { at, latest } => Some((at.0, latest.0)),
                _ => None,
            });
            let _ = write!(text, "; a shard's last: {last:?}");
        }
        text
    }
}
