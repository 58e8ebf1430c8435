//! A simulated network that behaves like QUIC: each stream delivers in order, and packet loss causes delay.
//!
//! When a connection is lost, its in-flight messages are never delivered.

use std::collections::VecDeque;

use windlass_common::ids::{ServerId, ShardId, WorkerId};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::{Body, ShardCommand};
use windlass_ps_core::shard;

use super::config::Config;
use crate::cluster::links::Message;

/// Identifies a simulated server or worker process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProcessId {
    /// A server. Server 0 hosts the coordinator.
    Server(ServerId),
    /// A worker.
    Worker(WorkerId),
}

/// The direction from the process that opened a stream to the server. Also the index of the client's end of a
/// connection.
pub(super) const UP: usize = 0;
/// The direction from the server back to the client. Also the index of the server's end of a connection.
pub(super) const DOWN: usize = 1;

/// The time that a sender needs to detect a loss, in addition to two round trips.
const LOSS_DETECTION_DELAY_US: u64 = 25_000;
/// The maximum number of times in a row that one message is randomly lost.
const CONSECUTIVE_LOSSES_MAX: u32 = 12;

/// A one-way network path between two processes.
#[derive(Clone, Debug)]
pub(super) struct Link {
    /// The one-way latency in microseconds, before jitter.
    pub(super) delay: u64,
    /// The bandwidth limit, or `None` if it is unlimited.
    pub(super) bytes_per_s: Option<u64>,
    /// The time in microseconds at which a bandwidth-limited link finishes sending its backlog.
    free_at: u64,
    /// The time until which a partition blocks this link.
    pub(super) partitioned_until: u64,
}

/// The purpose of a stream, which determines its endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// A worker's control stream to the coordinator.
    WorkerControl(WorkerId),
    /// A server's control stream to the coordinator.
    ServerControl(ServerId),
    /// A worker's request stream to a shard.
    Shard(WorkerId, ShardId),
    /// A primary's replication stream to its standby.
    Replication(ShardId),
    /// A stream between the coordinator and a shard in the same process.
    Local(ShardId),
}

/// A message that has been sent but not yet delivered.
#[derive(Debug)]
pub(super) struct InFlightMessage {
    pub(super) message: Message,
    /// The time of the latest transmission.
    pub(super) sent_at: u64,
    pub(super) arrives_at: u64,
    /// The number of retransmissions because of a partition, which determines the backoff.
    pub(super) retries: u32,
}

/// One direction of a stream.
#[derive(Debug, Default)]
pub(super) struct StreamHalf {
    /// The messages in flight, oldest first.
    pub(super) queue: VecDeque<InFlightMessage>,
    /// Whether a message was permanently lost, in which case later messages are never delivered.
    pub(super) is_broken: bool,
}

/// A bidirectional message stream. Its index is also its session ID.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) kind: StreamKind,
    /// The index of the stream's connection, or `None` for a stream within one process.
    pub(super) connection: Option<usize>,
    /// Whether the server has accepted the stream, which happens when the first message arrives.
    pub(super) is_accepted: bool,
    /// The stream's two directions, indexed by `UP` and `DOWN`.
    pub(super) halves: [StreamHalf; 2],
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionEnd {
    /// The time at which this end closed, or `u64::MAX` while it is open.
    pub(super) closed_at: u64,
    /// The times at which this end stopped receiving packets and will next receive one. The second is
    /// `u64::MAX` while unknown.
    pub(super) silence_span: Option<(u64, u64)>,
}

impl ConnectionEnd {
    pub(super) fn is_open(&self) -> bool {
        self.closed_at == u64::MAX
    }
}

/// A connection from a worker or a server to a server.
#[derive(Debug)]
pub(super) struct Connection {
    /// The worker or server that opened the connection.
    pub(super) client: ProcessId,
    pub(super) server: ServerId,
    /// The client's end, followed by the server's end.
    pub(super) ends: [ConnectionEnd; 2],
    /// The indices of the connection's streams in `SimNetwork::streams`.
    pub(super) streams: Vec<usize>,
}

impl Connection {
    pub(super) fn process_at(&self, end: usize) -> ProcessId {
        if end == UP { self.client } else { ProcessId::Server(self.server) }
    }
}

/// All links, connections and streams.
#[derive(Debug)]
pub(super) struct SimNetwork {
    rng: Rng,
    process_count: usize,
    server_count: usize,
    /// The one-way paths, indexed by server, then by peer process, then by direction.
    links: Vec<Link>,
    /// The maximum random delay that is added to a message's latency.
    jitter_us: u64,
    /// The probability that a transmission is lost, in parts per million.
    loss_ppm: u64,
    /// Every connection opened so far, including closed ones.
    pub(super) connections: Vec<Connection>,
    /// Every stream opened so far, indexed by session ID.
    pub(super) streams: Vec<Stream>,
    /// The connections with at least one open end.
    pub(super) open_connections: Vec<usize>,
    pub(super) retransmissions: u64,
}

impl SimNetwork {
    pub(super) fn new(config: &Config) -> Self {
        let mut rng = Rng::new(config.seed, RngPurpose::Simulation(2));
        let (server_count, process_count) =
            (config.servers as usize, (config.servers + config.workers_max()) as usize);
        let (least, most) = config.network.delay_us;
        let link = |_| Link {
            delay: least + rng.below(most - least + 1),
            bytes_per_s: None,
            free_at: 0,
            partitioned_until: 0,
        };
        let links = (0..server_count * process_count * 2).map(link).collect();
        let mut net = Self {
            rng,
            process_count,
            server_count,
            links,
            jitter_us: config.network.jitter_us,
            loss_ppm: config.network.loss_ppm,
            connections: Vec::new(),
            streams: Vec::new(),
            open_connections: Vec::new(),
            retransmissions: 0,
        };
        for &(slow, rate) in &config.network.bandwidth_limits {
            for server in (0..config.servers).map(|s| ProcessId::Server(ServerId(s))).filter(|&s| s != slow) {
                net.link(slow, server).bytes_per_s = Some(rate);
                net.link(server, slow).bytes_per_s = Some(rate);
            }
            if let ProcessId::Server(_) = slow {
                for worker in (0..config.workers_max()).map(|w| ProcessId::Worker(WorkerId(w))) {
                    net.link(slow, worker).bytes_per_s = Some(rate);
                    net.link(worker, slow).bytes_per_s = Some(rate);
                }
            }
        }
        net
    }

    fn process_index(&self, process_id: ProcessId) -> usize {
        match process_id {
            ProcessId::Server(id) => id.index(),
            ProcessId::Worker(id) => self.server_count + id.index(),
        }
    }

    /// Returns the link from one process to another. At least one of them must be a server.
    pub(super) fn link(&mut self, from: ProcessId, to: ProcessId) -> &mut Link {
        let at = match (from, to) {
            (_, ProcessId::Server(server)) => {
                (server.index() * self.process_count + self.process_index(from)) * 2
            }
            (ProcessId::Server(server), _) => {
                (server.index() * self.process_count + self.process_index(to)) * 2 + 1
            }
            (ProcessId::Worker(_), ProcessId::Worker(_)) => panic!("workers do not talk to each other"),
        };
        &mut self.links[at]
    }

    /// Returns whether the link is free of partitions at time `now`.
    pub(super) fn is_up(&mut self, now: u64, from: ProcessId, to: ProcessId) -> bool {
        self.link(from, to).partitioned_until <= now
    }

    /// Returns the round-trip time between two processes, in microseconds.
    pub(super) fn round_trip(&mut self, a: ProcessId, b: ProcessId) -> u64 {
        self.link(a, b).delay + self.link(b, a).delay
    }

    /// Opens a connection.
    pub(super) fn connect(&mut self, client: ProcessId, server: ServerId) -> usize {
        let end = ConnectionEnd { closed_at: u64::MAX, silence_span: None };
        self.connections.push(Connection { client, server, ends: [end; 2], streams: Vec::new() });
        let number = self.connections.len() - 1;
        self.open_connections.push(number);
        number
    }

    /// Opens a stream on a connection, or within a process.
    pub(super) fn open_stream(&mut self, kind: StreamKind, connection: Option<usize>) -> usize {
        let number = self.streams.len();
        let is_accepted = connection.is_none();
        self.streams.push(Stream { kind, connection, is_accepted, halves: Default::default() });
        if let Some(connection) = connection {
            self.connections[connection].streams.push(number);
        }
        number
    }

    /// Returns the sender and the receiver for one direction of a stream.
    pub(super) fn sender_and_receiver(&self, stream: usize, direction: usize) -> (ProcessId, ProcessId) {
        let coordinator = ProcessId::Server(ServerId(0));
        let Some(connection) = self.streams[stream].connection else { return (coordinator, coordinator) };
        let connection = &self.connections[connection];
        (connection.process_at(direction), connection.process_at(1 - direction))
    }

    /// Queues a message. Returns its arrival time if it is the only message in flight in this direction of
    /// the stream.
    pub(super) fn send(
        &mut self,
        now: u64,
        stream: usize,
        direction: usize,
        message: Message,
    ) -> Option<u64> {
        let (sent_at, arrives_at) = match self.streams[stream].connection {
            None => (now, now + 1 + self.rng.below(50)),
            Some(connection) => {
                if !self.connections[connection].ends[direction].is_open() {
                    return None;
                }
                let (from, to) = self.sender_and_receiver(stream, direction);
                self.transmit(now, from, to, &message)
            }
        };
        let direction = &mut self.streams[stream].halves[direction];
        if direction.is_broken {
            return None;
        }
        direction.queue.push_back(InFlightMessage { message, sent_at, arrives_at, retries: 0 });
        (direction.queue.len() == 1).then_some(arrives_at)
    }

    /// Returns the time at which a message is successfully transmitted, after any losses, and the time at
    /// which it arrives.
    fn transmit(&mut self, now: u64, from: ProcessId, to: ProcessId, message: &Message) -> (u64, u64) {
        let loss_detection_us = 2 * self.round_trip(from, to) + LOSS_DETECTION_DELAY_US;
        let link = self.link(from, to);
        let mut departs = now;
        if let Some(rate) = link.bytes_per_s {
            departs = now.max(link.free_at) + estimated_bytes(message) * 1_000_000 / rate;
            link.free_at = departs;
        }
        let delay = link.delay;
        let mut losses = 0;
        while self.loss_ppm > 0
            && losses < CONSECUTIVE_LOSSES_MAX
            && self.rng.below(1_000_000) < self.loss_ppm
        {
            // The exponential backoff is capped, because an acknowledgment of any other packet on the
            // connection resets it.
            departs += loss_detection_us << losses.min(2);
            losses += 1;
        }
        self.retransmissions += u64::from(losses);
        (departs, departs + delay + self.rng.below(self.jitter_us + 1))
    }

    /// Retransmits the oldest message in one direction of a stream after a partition blocked it. Returns the
    /// new arrival time.
    pub(super) fn retransmit(&mut self, now: u64, stream: usize, direction: usize) -> u64 {
        self.retransmissions += 1;
        let (from, to) = self.sender_and_receiver(stream, direction);
        let (loss_detection_us, delay) =
            (2 * self.round_trip(from, to) + LOSS_DETECTION_DELAY_US, self.link(from, to).delay);
        let Some(first) = self.streams[stream].halves[direction].queue.front_mut() else { return now };
        first.sent_at = now + (loss_detection_us << first.retries.min(CONSECUTIVE_LOSSES_MAX));
        first.retries += 1;
        first.arrives_at = first.sent_at + delay;
        first.arrives_at
    }

    pub(super) fn random_below(&mut self, bound: u64) -> u64 {
        self.rng.below(bound)
    }
}

/// Returns the approximate size of a message in bytes.
fn estimated_bytes(message: &Message) -> u64 {
    match message {
        Message::Shard(shard::Event::Request(request)) => {
            100 + request.push.as_ref().map_or(0, |(push, _)| push.payload_bytes)
        }
        Message::Reply(shard::Reply::Parameters { snapshot, have, slices, .. }) => {
            let changed = snapshot.changed_since(*have, slices);
            100 + changed.map(|(part, _)| part.elements * 4).sum::<u64>()
        }
        Message::Control(Body::Welcome(welcome), ..) => 200 + welcome.plan.len() as u64,
        Message::Control(Body::Command { command: ShardCommand::Membership { members, .. }, .. }, ..) => {
            100 + 8 * members.len() as u64
        }
        Message::Replicate(entry) => 100 + entry.log_entry.payload_bytes(),
        Message::Coordinator(_)
        | Message::Shard(_)
        | Message::Control(..)
        | Message::Reply(_)
        | Message::ReplicationAck(_) => 100,
    }
}
