//! Delivers messages, and closes connections when they time out or their process exits.

use windlass_common::ids::ServerId;
use windlass_ps_core::{SessionId, coordinator, shard};

use super::network::{ConnectionEnd, DOWN, ProcessId, StreamKind, UP};
use super::{IDLE_TIMEOUT_US, SimEvent, World};
use crate::cluster::links::Message;

/// The maximum interval between keep-alive packets from a peer.
const KEEP_ALIVE_INTERVAL_US: u64 = IDLE_TIMEOUT_US / 3;

/// How an end of a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseKind {
    /// The peer is notified.
    Graceful,
    /// The peer is not notified. It learns that the connection is closed the next time that it sends a
    /// packet.
    Silent,
    /// The process has died, so the peer notices only through its idle timeout.
    Crash,
}

impl World<'_> {
    /// Delivers the oldest message in one direction of a stream, unless a closed connection, a paused sender
    /// or a partition prevents it.
    pub(super) fn handle_arrival(&mut self, stream: usize, direction: usize) {
        let (from, to) = self.net.sender_and_receiver(stream, direction);
        let connection = self.net.streams[stream].connection;
        let this = &mut self.net.streams[stream].halves[direction];
        let Some(first) = this.queue.front_mut() else { return };
        let mut is_gone = this.is_broken;
        if let Some(connection) = connection {
            let ends = &self.net.connections[connection].ends;
            is_gone |= ends[direction].closed_at < first.sent_at || !ends[1 - direction].is_open();
            let (stopped, resumed) = self.processes[&from].last_pause;
            if !is_gone && (stopped..resumed).contains(&first.sent_at) {
                let delay = first.arrives_at - first.sent_at;
                (first.sent_at, first.arrives_at) = (resumed, resumed + delay);
                let at = first.arrives_at.max(self.now);
                self.queue.push(at, SimEvent::Arrival { stream, direction });
                return;
            }
        } else {
            is_gone |= !self.processes[&to].is_running;
        }
        if is_gone {
            this.is_broken = true;
            this.queue.clear();
            return;
        }
        if connection.is_some() && !self.net.is_up(self.now, from, to) {
            let at = self.net.retransmit(self.now, stream, direction);
            self.queue.push(at, SimEvent::Arrival { stream, direction });
            return;
        }
        let this = &mut self.net.streams[stream].halves[direction];
        let Some(first) = this.queue.pop_front() else { return };
        if let Some(next) = this.queue.front() {
            let at = next.arrives_at.max(self.now);
            self.queue.push(at, SimEvent::Arrival { stream, direction });
        }
        if connection.is_some() {
            self.delivered_messages += 1;
        }
        self.log.message(self.now, (from, to), &first.message);
        self.deliver(stream, direction, first.message);
        self.inject_due_faults();
    }

    fn deliver(&mut self, stream: usize, direction: usize, message: Message) {
        if direction == UP {
            self.net.streams[stream].is_accepted = true;
        }
        let kind = self.net.streams[stream].kind;
        match (kind, message) {
            (StreamKind::WorkerControl(worker), Message::Coordinator(event)) => {
                let is_last = match event {
                    coordinator::Event::WorkerLeft { .. } => true,
                    coordinator::Event::Abort { .. } => self.worker_slots[worker.index()].has_diverged(),
                    _ => false,
                };
                self.handle_coordinator_event(event);
                if is_last {
                    // The worker closed the stream after this message, and now receives an acknowledgment
                    // that all its data arrived.
                    self.queue.push(self.now + 1, SimEvent::StreamEnded { stream });
                    let generation = self.worker_slots[worker.index()].generation;
                    if self.net.is_up(self.now, super::server::COORDINATOR_PROCESS, ProcessId::Worker(worker))
                    {
                        let at = self.now
                            + self
                                .net
                                .link(super::server::COORDINATOR_PROCESS, ProcessId::Worker(worker))
                                .delay;
                        self.queue.push(at, SimEvent::LeaveAcknowledged { worker, generation });
                    }
                }
            }
            // Drop messages on the local streams of a coordinator that no longer exists.
            (StreamKind::Local(_), _) if !self.local_streams.contains(&stream) => {}
            (StreamKind::ServerControl(server), Message::Coordinator(event)) => {
                if let (coordinator::Event::ServerJoined { .. }, None) =
                    (&event, self.coordinator.session_of(server))
                {
                    self.command_streams[server.index()] = Some(stream);
                }
                self.handle_coordinator_event(event);
            }
            (StreamKind::Local(_), Message::Coordinator(event)) => self.handle_coordinator_event(event),
            (StreamKind::Local(shard), Message::Shard(event)) => {
                self.handle_shard_event(ServerId(0), shard, event)
            }
            (StreamKind::Shard(_, shard), Message::Shard(shard::Event::Request(request))) => {
                if let ProcessId::Server(server) = self.net.sender_and_receiver(stream, direction).1 {
                    self.handle_worker_request(server, shard, request);
                }
            }
            (StreamKind::Shard(_, shard), Message::Shard(event @ shard::Event::Residuals(_))) => {
                if let ProcessId::Server(server) = self.net.sender_and_receiver(stream, direction).1 {
                    self.handle_shard_event(server, shard, event);
                }
            }
            (StreamKind::Shard(_, shard), Message::Shard(shard::Event::Script(lookup))) => {
                if let ProcessId::Server(server) = self.net.sender_and_receiver(stream, direction).1 {
                    self.handle_lookup(server, shard, lookup);
                }
            }
            (StreamKind::Replication(shard), message) => {
                match (self.net.sender_and_receiver(stream, direction).1, message) {
                    (ProcessId::Server(server), Message::Replicate(told)) => {
                        self.handle_log_entry(server, shard, stream, *told)
                    }
                    (ProcessId::Server(server), Message::ReplicationAck(number)) => {
                        self.handle_standby_confirmation(server, shard, stream, number);
                    }
                    (process_id, message) => panic!("{process_id} received an unexpected {message:?}"),
                }
            }
            (StreamKind::WorkerControl(worker), Message::Control(body, incarnation, lineage)) => {
                self.handle_worker_control(worker, stream, body, (incarnation, lineage));
            }
            (StreamKind::ServerControl(server), Message::Control(body, _, lineage)) => {
                self.handle_server_control(server, stream, body, lineage);
            }
            (StreamKind::Shard(worker, shard), Message::Reply(reply)) => {
                self.handle_shard_reply(worker, shard, stream, reply);
            }
            (kind, message) => panic!("unexpected message on stream {kind:?}: {message:?}"),
        }
    }

    /// Notifies the shard or the coordinator that a stream has ended on the server side.
    pub(super) fn handle_stream_ended(&mut self, stream: usize) {
        let session = SessionId(stream as u64);
        match self.net.streams[stream].kind {
            StreamKind::Shard(_, shard) => {
                if let ProcessId::Server(server) = self.net.sender_and_receiver(stream, UP).1 {
                    self.handle_shard_event(server, shard, shard::Event::SessionClosed { session });
                }
            }
            StreamKind::WorkerControl(_) | StreamKind::ServerControl(_) => {
                let reason = "its connection is gone".into();
                self.handle_coordinator_event(coordinator::Event::SessionLost {
                    session,
                    reason,
                    is_timeout: false,
                });
            }
            StreamKind::Local(_) | StreamKind::Replication(_) => {}
        }
    }

    /// Closes one end of a connection. Messages in flight to that end are lost.
    pub(super) fn close_connection(&mut self, connection: usize, end: usize, close_kind: CloseKind) {
        let this = &mut self.net.connections[connection];
        if !this.ends[end].is_open() {
            return;
        }
        this.ends[end] = ConnectionEnd { closed_at: self.now, silence_span: None };
        let (process_id, other) = (this.process_at(end), this.process_at(1 - end));
        if this.ends.iter().all(|e| !e.is_open()) {
            self.net.open_connections.retain(|&c| c != connection);
        }
        if end == DOWN && close_kind != CloseKind::Crash {
            for stream in self.net.connections[connection].streams.clone() {
                if self.net.streams[stream].is_accepted {
                    let at = self.now + self.rng.below(1000);
                    self.queue.push(at, SimEvent::StreamEnded { stream });
                }
            }
        }
        let delay = self.net.link(process_id, other).delay;
        let (end, at) = match close_kind {
            CloseKind::Crash => {
                self.refresh_idle_timers(connection);
                return;
            }
            CloseKind::Graceful => (1 - end, self.now + delay),
            CloseKind::Silent => (1 - end, self.now + 2 * delay + self.rng.below(KEEP_ALIVE_INTERVAL_US)),
        };
        self.queue.push(
            at,
            SimEvent::PeerClosed { connection, end, is_graceful: close_kind == CloseKind::Graceful },
        );
        self.refresh_idle_timers(connection);
    }

    /// Notifies one end of a connection that the other end has closed, if the notification can reach it.
    pub(super) fn handle_peer_closed(&mut self, connection: usize, end: usize, is_graceful: bool) {
        let (process_id, other) = (
            self.net.connections[connection].process_at(end),
            self.net.connections[connection].process_at(1 - end),
        );
        let is_inbound_up = self.net.is_up(self.now, other, process_id);
        let is_outbound_up = self.net.is_up(self.now, process_id, other);
        let process = self.processes[&other];
        let is_notified =
            is_graceful || (is_outbound_up && process.is_running && !process.is_paused(self.now));
        if is_inbound_up && is_notified {
            self.lose_connection(connection, end);
        }
    }

    /// Handles the idle timeout at an end of a connection.
    pub(super) fn handle_idle_timeout(&mut self, connection: usize, end: usize, since: u64) {
        let quiet = self.net.connections[connection].ends[end].silence_span;
        if quiet.is_some_and(|(began, silence_ends_at)| began == since && silence_ends_at > self.now) {
            self.counts.add("idle", 1);
            self.lose_connection(connection, end);
        }
    }

    /// Closes one end of a lost connection and lets its process react to the loss.
    pub(super) fn lose_connection(&mut self, connection: usize, end: usize) {
        if !self.net.connections[connection].ends[end].is_open() {
            return;
        }
        let process_id = self.net.connections[connection].process_at(end);
        self.log.note(self.now, || {
            let other = self.net.connections[connection].process_at(1 - end);
            format!("{process_id} loses its connection to {other}")
        });
        self.close_connection(connection, end, CloseKind::Silent);
        if end == UP {
            match process_id {
                ProcessId::Worker(worker) => self.handle_worker_connection_lost(worker, connection),
                ProcessId::Server(server) => {
                    if self.shard_servers[server.index()].is_control_connection(&self.net, connection) {
                        self.handle_coordinator_lost(server);
                    } else {
                        self.handle_standby_connection_lost(server, connection);
                    }
                }
            }
        }
    }

    /// Starts or stops the idle timer at each end of a connection, depending on whether the peer's packets
    /// can reach that end.
    pub(super) fn refresh_idle_timers(&mut self, connection: usize) {
        for end in [UP, DOWN] {
            let this = &self.net.connections[connection];
            let (here, there) = (this.ends[end], this.ends[1 - end]);
            let (process_id, other) = (this.process_at(end), this.process_at(1 - end));
            if !here.is_open() {
                continue;
            }
            let process = self.processes[&other];
            let is_peer_sending = there.is_open() && process.is_running && !process.is_paused(self.now);
            let is_receiving = is_peer_sending && self.net.is_up(self.now, other, process_id);
            // A period of silence is over once a packet has arrived again.
            let quiet = here.silence_span.filter(|&(_, silence_ends_at)| silence_ends_at > self.now);
            let quiet = match (is_receiving, quiet) {
                (false, None) => {
                    let since = self.now.saturating_sub(self.rng.below(KEEP_ALIVE_INTERVAL_US));
                    let at = (since + self.processes[&process_id].global_duration(IDLE_TIMEOUT_US))
                        .max(self.now + 1);
                    self.queue.push(at, SimEvent::IdleTimeout { connection, end, since });
                    Some((since, u64::MAX))
                }
                (false, Some((since, _))) => Some((since, u64::MAX)),
                (true, Some((since, u64::MAX))) => {
                    // A resumed process sends its backlog immediately. After a partition, lost packets arrive
                    // only when their retransmission is due.
                    let is_resumed = process.last_pause.1 == self.now;
                    let delay_max_us =
                        if is_resumed { 100_000 } else { KEEP_ALIVE_INTERVAL_US.min(self.now - since + 1) };
                    Some((since, self.now + self.rng.below(delay_max_us)))
                }
                (true, quiet) => quiet,
            };
            self.net.connections[connection].ends[end].silence_span = quiet;
        }
    }

    /// Calls [`refresh_idle_timers`](Self::refresh_idle_timers) for every connection of a process.
    pub(super) fn refresh_idle_timers_of(&mut self, process_id: ProcessId) {
        for connection in self.connections_of(process_id) {
            self.refresh_idle_timers(connection);
        }
    }

    pub(super) fn connections_of(&self, process_id: ProcessId) -> Vec<usize> {
        let has = |c: &usize| {
            let connection = &self.net.connections[*c];
            connection.client == process_id || ProcessId::Server(connection.server) == process_id
        };
        self.net.open_connections.iter().copied().filter(has).collect()
    }

    /// Ends a process, and closes its connections.
    pub(super) fn terminate_process(&mut self, process_id: ProcessId, reason: String, close_kind: CloseKind) {
        self.log.note(self.now, || format!("{process_id} ends: {reason}"));
        if let ProcessId::Server(_) = process_id {
            self.record_server_exit();
        }
        self.process_mut(process_id).is_running = false;
        self.last_progress_at = self.now;
        self.exits.insert(process_id, (self.now, reason));
        if let ProcessId::Server(server) = process_id {
            self.disk.handle_crash(self.now, server, false);
        }
        for connection in self.connections_of(process_id) {
            let end = if self.net.connections[connection].client == process_id { UP } else { DOWN };
            self.close_connection(connection, end, close_kind);
        }
    }

    /// Handles a process that exits without being killed, and closes its connections gracefully.
    pub(super) fn exit_process(&mut self, process_id: ProcessId, reason: String, is_success: bool) {
        if !self.is_running(process_id) {
            return;
        }
        self.terminate_process(process_id, reason, CloseKind::Graceful);
        match process_id {
            ProcessId::Worker(worker) => self.handle_worker_exit(worker, is_success),
            ProcessId::Server(server) if !is_success => self.handle_server_failure(server),
            ProcessId::Server(_) => {}
        }
    }
}
