//! Injects the configured faults when they are due.

use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::wire::Phase;
use windlass_ps_core::SessionId;
use windlass_ps_core::coordinator::Event;

use super::config::FaultKind;
use super::delivery::CloseKind;
use super::network::{ProcessId, UP};
use super::server::COORDINATOR_PROCESS;
use super::{FIRST_STRAY_SESSION, SimEvent, World};

impl World<'_> {
    pub(super) fn inject_due_faults(&mut self) {
        while let Some(&fault) = self.config.faults.get(self.next_fault)
            && fault.after_messages <= self.delivered_messages
        {
            self.next_fault += 1;
            let is_crash = matches!(
                fault.kind,
                FaultKind::CrashWorker(_) | FaultKind::CrashServer(_) | FaultKind::CrashNode(_)
            );
            if self.ended_at.is_none() || !is_crash {
                self.log.note(self.now, || format!("fault: {fault}"));
                self.last_progress_at = self.now;
                self.inject_fault(fault.kind);
            }
        }
    }

    fn inject_fault(&mut self, kind: FaultKind) {
        match kind {
            FaultKind::Pause(process_id, duration_us) => self.pause(process_id, duration_us),
            FaultKind::CrashWorker(worker) => self.crash_worker(worker),
            FaultKind::Join(worker) => {
                if !self.is_running(ProcessId::Worker(worker))
                    && !self.worker_slot(worker).is_restart_scheduled
                {
                    self.counts.add("joins", 1);
                    self.start_worker(worker);
                }
            }
            // If a worker left before all workers had joined, the run would wait for a replacement that never
            // comes.
            FaultKind::Leave(_) if self.coordinator.status().phase != Phase::Training => {}
            FaultKind::Leave(worker) => self.leave_early(worker),
            FaultKind::Disconnect(worker, server) => self.disconnect_worker(worker, server),
            FaultKind::Partition { from, to, is_bidirectional, duration_us } => {
                self.counts.add("partitions", 1);
                self.partition_link(from, to, duration_us);
                if is_bidirectional {
                    self.partition_link(to, from, duration_us);
                }
            }
            FaultKind::CrashServer(server) => self.crash_server(server),
            FaultKind::CrashNode(server) => {
                self.counts.add("machine crashes", 1);
                self.disk.handle_crash(self.now, server, true);
                if server == ServerId(0) {
                    self.coordinator_log.drop_unsynced();
                }
                self.crash_server(server);
            }
            FaultKind::UnwritableDisk(duration_us) => {
                self.counts.add("stuck disks", 1);
                self.disk.fail_writes_until(self.now + duration_us);
            }
            FaultKind::DiskFull => self.is_disk_full = true,
            FaultKind::Abort(worker) => self.abort(worker),
            FaultKind::Conclude => {
                // The observer uses a dedicated session whose replies are discarded.
                let session = SessionId(FIRST_STRAY_SESSION - 2);
                self.counts.add("concluded", 1);
                self.handle_coordinator_event(Event::ObserverJoined { session });
                self.handle_coordinator_event(Event::EarlyStopRequested { session });
            }
        }
    }

    fn crash_server(&mut self, server: ServerId) {
        let process_id = ProcessId::Server(server);
        if self.is_running(process_id) {
            self.counts.add("server crashes", 1);
            self.terminate_process(process_id, "it was killed".into(), CloseKind::Crash);
            self.handle_server_failure(server);
            if process_id == COORDINATOR_PROCESS && !self.config.survives_server_loss() {
                self.ended_at = Some(self.now);
            }
        }
    }

    fn pause(&mut self, process_id: ProcessId, duration_us: u64) {
        let now = self.now;
        let process = self.process_mut(process_id);
        if process.is_running && !process.is_paused(now) {
            process.last_pause = (now, now + duration_us);
            self.total_downtime_us += duration_us;
            self.counts.add("pauses", 1);
            self.queue.push(now + duration_us, SimEvent::Resumed(process_id));
            self.refresh_idle_timers_of(process_id);
        }
    }

    pub(super) fn handle_resumed(&mut self, process_id: ProcessId) {
        if self.is_running(process_id) {
            self.log.note(self.now, || format!("{process_id} goes on"));
            self.last_progress_at = self.now;
            self.handle_worker_resumed(process_id);
            self.refresh_idle_timers_of(process_id);
        }
    }

    fn crash_worker(&mut self, worker: WorkerId) {
        let process_id = ProcessId::Worker(worker);
        if self.is_running(process_id) {
            self.counts.add("crashes", 1);
            self.terminate_process(process_id, "it was killed".into(), CloseKind::Crash);
            self.handle_worker_exit(worker, false);
        }
    }

    fn disconnect_worker(&mut self, worker: WorkerId, server: ServerId) {
        let process_id = ProcessId::Worker(worker);
        for connection in self.connections_of(process_id) {
            if self.net.connections[connection].server == server {
                self.counts.add("cuts", 1);
                self.lose_connection(connection, UP);
            }
        }
    }

    fn partition_link(&mut self, from: ProcessId, to: ProcessId, duration_us: u64) {
        let until = self.now + duration_us;
        self.total_downtime_us += duration_us;
        let link = self.net.link(from, to);
        link.partitioned_until = link.partitioned_until.max(until);
        self.queue.push(until, SimEvent::PartitionHealed { from, to });
        self.refresh_idle_timers_between(from, to);
    }

    pub(super) fn handle_partition_healed(&mut self, from: ProcessId, to: ProcessId) {
        self.refresh_idle_timers_between(from, to);
    }

    fn refresh_idle_timers_between(&mut self, from: ProcessId, to: ProcessId) {
        for connection in self.connections_of(from) {
            let this = &self.net.connections[connection];
            if this.client == to || ProcessId::Server(this.server) == to {
                self.refresh_idle_timers(connection);
            }
        }
    }
}
