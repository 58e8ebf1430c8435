//! Simulates the server processes, including the shard threads, the coordinator thread and their messages.

use windlass_common::ids::{Lineage, ServerId, ShardId};
use windlass_common::wire::{Body, Reject, Report, StopReason};
use windlass_ps_core::coordinator::{self, Effect, Event};
use windlass_ps_core::{SessionId, Time};

use super::delivery::CloseKind;
use super::network::{DOWN, ProcessId, StreamKind, UP};
use super::{FIRST_STRAY_SESSION, SimEvent, World};
use crate::cluster::links::Message;

/// The server process that hosts the coordinator.
pub(super) const COORDINATOR_PROCESS: ProcessId = ProcessId::Server(ServerId(0));
/// The time between two ticks of the coordinator.
const TICK_INTERVAL_US: u64 = 200_000;
/// The session of the launcher.
pub(super) const LAUNCHER_SESSION: SessionId = SessionId(FIRST_STRAY_SESSION - 3);
/// How long an exiting server waits for its last messages to be delivered.
pub(super) const DRAIN_TIMEOUT_US: u64 = 3_000_000;
/// How long a process tries to connect to a server.
pub(super) const CONNECT_TIMEOUT_US: u64 = 10_000_000;
/// The longer connect timeout for runs that can recover from the loss of a server.
pub(super) const RECOVERY_CONNECT_TIMEOUT_US: u64 = 40_000_000;
/// The interval between attempts to connect to a server.
const CONNECT_RETRY_INTERVAL_US: u64 = 200_000;

/// The connection and lifecycle state of a server process.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ShardServer {
    /// The control stream to the coordinator. Server 0 has none.
    pub(super) control: Option<usize>,
    /// Whether the coordinator has welcomed the server, which then accepts connections.
    pub(super) is_admitted: bool,
    /// The time at which the server stops trying to connect to the coordinator.
    pub(super) connect_deadline: u64,
    /// The number of times that the server's process has started.
    pub(super) generation: u32,
    /// The number of times that the server has tried to join.
    pub(super) join_attempts: u32,
    /// The lineage of the server's shards.
    pub(super) lineage: Lineage,
    /// Whether the server knows its shards and accepts requests for them.
    pub(super) is_serving: bool,
    /// The lineage that the server was welcomed into. It is set only while the server loads its shards'
    /// initial state.
    pub(super) joining_lineage: Option<Lineage>,
}

impl ShardServer {
    /// Returns whether `connection` carries the server's control stream.
    pub(super) fn is_control_connection(&self, net: &super::network::SimNetwork, connection: usize) -> bool {
        self.control.is_some_and(|stream| net.streams[stream].connection == Some(connection))
    }
}

impl World<'_> {
    pub(super) fn start_process(&mut self, process_id: ProcessId) {
        match process_id {
            ProcessId::Worker(worker) => self.start_worker(worker),
            ProcessId::Server(server) => {
                if self.ended_at.is_some() && self.shard_servers[server.index()].generation > 0 {
                    return;
                }
                let process = self.process_mut(process_id);
                (process.is_running, process.last_pause) = (true, (0, 0));
                self.last_progress_at = self.now;
                let shard_server = &mut self.shard_servers[server.index()];
                shard_server.generation += 1;
                let generation = shard_server.generation;
                self.log.note(self.now, || format!("{process_id} starts"));
                let is_here =
                    |id: &ShardId| self.has_replicas() || self.plan.cluster.server_of(*id) == server;
                let shards: Vec<ShardId> = (0..self.config.shards()).map(ShardId).filter(is_here).collect();
                for shard in shards {
                    let at = self.time_after(
                        process_id,
                        1 + self.config.shard_tick_interval_us * u64::from(shard.0 % 7) / 7,
                    );
                    self.queue.push(at, SimEvent::ShardTick(server, shard, generation));
                }
                if generation > 1 {
                    self.counts.add("servers started again", 1);
                    self.forget_connections(server);
                }
                if process_id == COORDINATOR_PROCESS {
                    // No peer is waiting for a newly started process, so it reports a write error immediately
                    // and is restarted instead of retrying.
                    self.lineage_write_deadline = 0;
                    let at = self.time_after(COORDINATOR_PROCESS, TICK_INTERVAL_US);
                    self.queue.push(at, SimEvent::CoordinatorTick(generation));
                    if generation == 1 && self.resumed_history.is_none() {
                        self.start_coordinator();
                    } else {
                        let at = self.now + self.disk.sample_latency();
                        self.queue.push(at, SimEvent::Restore { generation });
                    }
                } else {
                    self.connect_to_coordinator(server);
                }
            }
        }
    }

    /// Starts a server's attempt to connect to the coordinator and join the run.
    pub(super) fn connect_to_coordinator(&mut self, server: ServerId) {
        let process_id = ProcessId::Server(server);
        let timeout_us =
            if self.config.survives_server_loss() { RECOVERY_CONNECT_TIMEOUT_US } else { CONNECT_TIMEOUT_US };
        let deadline = self.time_after(process_id, timeout_us);
        self.pending_commands[server.index()].clear();
        let shard_server = &mut self.shard_servers[server.index()];
        shard_server.join_attempts += 1;
        (shard_server.control, shard_server.joining_lineage, shard_server.is_admitted) = (None, None, false);
        shard_server.connect_deadline = deadline;
        let tries = shard_server.join_attempts;
        self.try_connect(process_id, tries, ServerId(0), false);
    }

    /// Returns whether a server is accepting connections and is reachable from a process in both directions.
    pub(super) fn is_reachable(&mut self, from: ProcessId, to: ServerId) -> bool {
        let process_id = ProcessId::Server(to);
        let process = self.process(process_id);
        process.is_running
            && !process.is_paused(self.now)
            && self.shard_servers[to.index()].is_admitted
            && self.net.is_up(self.now, from, process_id)
            && self.net.is_up(self.now, process_id, from)
    }

    /// Makes one attempt to connect a process to a server. The connection opens once `is_handshake_done` is
    /// true.
    pub(super) fn try_connect(
        &mut self,
        from: ProcessId,
        generation: u32,
        to: ServerId,
        is_handshake_done: bool,
    ) {
        if !self.is_running(from) || !self.is_still_connecting(from, generation, to) {
            return;
        }
        if self.is_reachable(from, to) {
            if is_handshake_done {
                let connection = self.net.connect(from, to);
                self.handle_connected(from, connection);
            } else {
                let at = self.now + self.net.round_trip(from, ProcessId::Server(to)) * 3 / 2;
                self.queue.push(at, SimEvent::Connect { from, generation, to, is_handshake_done: true });
            }
            return;
        }
        if self.now >= self.connect_deadline_of(from) {
            let reason = format!("{} cannot be reached in time", ProcessId::Server(to));
            self.exit_process(from, reason, false);
            return;
        }
        let at = self.now + CONNECT_RETRY_INTERVAL_US / 2 + self.rng.below(CONNECT_RETRY_INTERVAL_US);
        self.queue.push(at, SimEvent::Connect { from, generation, to, is_handshake_done: false });
    }

    fn is_still_connecting(&self, from: ProcessId, generation: u32, to: ServerId) -> bool {
        match from {
            ProcessId::Worker(worker) => self.worker_slots[worker.index()].is_connecting_to(generation, to),
            ProcessId::Server(server) => {
                let shard_server = self.shard_servers[server.index()];
                shard_server.join_attempts == generation && shard_server.control.is_none()
            }
        }
    }

    fn connect_deadline_of(&self, from: ProcessId) -> u64 {
        match from {
            ProcessId::Worker(worker) => self.worker_slots[worker.index()].connect_deadline,
            ProcessId::Server(server) => self.shard_servers[server.index()].connect_deadline,
        }
    }

    fn handle_connected(&mut self, from: ProcessId, connection: usize) {
        match from {
            ProcessId::Worker(worker) => self.handle_worker_connected(worker, connection),
            ProcessId::Server(server) => {
                let control = self.net.open_stream(StreamKind::ServerControl(server), Some(connection));
                self.shard_servers[server.index()].control = Some(control);
                let (session, address) = (SessionId(control as u64), from.to_string());
                let copies = self.replicas_of(server);
                let joined = Event::ServerJoined { session, server, address, copies };
                self.send(control, UP, Message::Coordinator(joined));
            }
        }
    }

    /// Handles a control message from the coordinator to a server.
    pub(super) fn handle_server_control(
        &mut self,
        server: ServerId,
        stream: usize,
        body: Body,
        lineage: Lineage,
    ) {
        let process_id = ProcessId::Server(server);
        if self.shard_servers[server.index()].control != Some(stream) {
            return;
        }
        match body {
            Body::Welcome(_) if !self.config.survives_server_loss() => {
                self.shard_servers[server.index()].is_admitted = true;
            }
            Body::Welcome(welcome) => {
                self.welcomes[server.index()] = (welcome.placement, welcome.initial_state);
                let shard_server = &mut self.shard_servers[server.index()];
                shard_server.joining_lineage = Some(lineage);
                let generation = shard_server.generation;
                let at = self.now + self.disk.sample_latency();
                self.queue.push(at, SimEvent::ShardStateLoaded { server, generation, lineage });
            }
            Body::NotReady { .. } | Body::Alive => {}
            // The coordinator has yet to notice that the server's previous connection is gone.
            Body::ControlRejected(Reject::DuplicateServer { .. }) => {
                self.counts.add("duplicate servers", 1);
                let connection = self.net.streams[stream].connection.expect("the server is remote");
                self.close_connection(connection, UP, CloseKind::Graceful);
                // The coordinator's message on the previous connection makes this server reset it.
                for connection in self.net.open_connections.clone() {
                    let earlier = &self.net.connections[connection];
                    if earlier.client == process_id && earlier.server == ServerId(0) {
                        let reset = SimEvent::PeerClosed { connection, end: DOWN, is_graceful: false };
                        self.queue.push(self.now + 1, reset);
                    }
                }
                let shard_server = &mut self.shard_servers[server.index()];
                shard_server.control = None;
                let (from, generation) = (process_id, shard_server.join_attempts);
                let connect =
                    SimEvent::Connect { from, generation, to: ServerId(0), is_handshake_done: false };
                self.queue.push(self.now + CONNECT_RETRY_INTERVAL_US, connect);
            }
            Body::Command { shard, command } => self.handle_remote_command(server, shard, command),
            Body::Stop(stop) => self.exit_process(process_id, format!("the run has ended: {stop:?}"), true),
            Body::ControlRejected(reason) => self.exit_process(process_id, reason.to_string(), false),
            other => panic!("{process_id} received an unexpected control message: {other:?}"),
        }
    }

    pub(super) fn handle_coordinator_tick(&mut self, generation: u32) {
        if self.is_running(COORDINATOR_PROCESS) && self.shard_servers[0].generation == generation {
            self.handle_coordinator_event(Event::Tick);
            if self.has_replicas() && !self.is_restoring {
                self.sync_log_if_due();
            }
            let at = self.time_after(COORDINATOR_PROCESS, TICK_INTERVAL_US);
            self.queue.push(at, SimEvent::CoordinatorTick(generation));
        }
    }

    pub(super) fn handle_deadline(&mut self, at: Time) {
        let is_there = self.is_running(COORDINATOR_PROCESS) && !self.is_restoring;
        if is_there && self.stop.is_none() && self.coordinator.deadline() == Some(at) {
            self.handle_coordinator_event(Event::Tick);
            let is_still_open = self.stop.is_none() && self.coordinator.deadline() == Some(at);
            assert!(!is_still_open, "a round is still open after its deadline");
        }
    }

    pub(super) fn handle_coordinator_event(&mut self, event: Event) {
        if !self.is_running(COORDINATOR_PROCESS) || self.is_restoring {
            return;
        }
        let event = match event {
            Event::Report { shard, report: Report::Records(records) } if self.has_replicas() => {
                let report = Report::Records(self.coordinator_log.append_new(shard, records));
                Event::Report { shard, report }
            }
            event => event,
        };
        let mut effects = Vec::new();
        let now = self.local_time(COORDINATOR_PROCESS);
        self.coordinator.handle(now, event, &mut effects);
        for effect in effects {
            if let Effect::RollBack { reason, is_failover } = effect {
                self.roll_back(&reason, is_failover);
                return;
            }
            self.perform_coordinator_effect(effect);
            if !self.is_running(COORDINATOR_PROCESS) || self.is_restoring {
                return;
            }
        }
        let deadline = self.coordinator.deadline();
        if deadline != self.deadline {
            self.deadline = deadline;
            if let Some(deadline) = deadline {
                let at = self.time_after(COORDINATOR_PROCESS, deadline.0.saturating_sub(now.0) + 1);
                self.queue.push(at, SimEvent::Deadline(deadline));
            }
        }
    }

    /// Returns the history of the current lineage.
    pub(super) fn current_history(&mut self) -> &mut super::restore::LineageHistory {
        self.lineages.get_mut(&self.lineage).expect("every lineage has a history")
    }

    pub(super) fn handle_result_stored(&mut self, lineage: Lineage) {
        if lineage != self.lineage {
            return;
        }
        // The fault applies only once, as if disk space were freed before the next attempt.
        let result =
            if std::mem::take(&mut self.is_disk_full) { Err("the disk is full".into()) } else { Ok(()) };
        self.handle_coordinator_event(coordinator::Event::ResultSaved(result));
    }

    /// Exits the coordinator's process once its last control messages are delivered, or at `until` at the
    /// latest.
    pub(super) fn drain_and_exit(&mut self, server: ServerId, until: u64) {
        let process_id = ProcessId::Server(server);
        if !self.is_running(process_id) {
            return;
        }
        let is_written = |stream: &super::network::Stream| {
            stream.halves[DOWN].queue.is_empty()
                || !matches!(stream.kind, StreamKind::WorkerControl(_) | StreamKind::ServerControl(_))
        };
        let open = self.net.open_connections.iter().flat_map(|&c| &self.net.connections[c].streams);
        if self.now >= until || open.into_iter().all(|&s| is_written(&self.net.streams[s])) {
            let is_success = self.stop == Some(StopReason::Completed);
            self.exit_process(process_id, format!("the run has ended: {:?}", self.stop), is_success);
        } else {
            self.queue.push(self.now + 20_000, SimEvent::DrainAndExit { server, until });
        }
    }
}
