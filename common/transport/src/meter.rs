//! Counts what a connection has carried.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// What a connection has carried so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionStats {
    /// Bytes of UDP payload sent: everything, with headers, acknowledgements, retransmissions and the
    /// handshake. What goes through shared memory instead counts too.
    pub wire_sent: u64,
    /// The same for what was received.
    pub wire_received: u64,
    /// The part of both that went through shared memory.
    pub shared_memory: u64,
    /// Bytes of frame payload sent, without prefixes and headers. Bytes that were left out count, too.
    pub payload_sent: u64,
    /// The same for what was read.
    pub payload_received: u64,
    /// Frames that were sent completely.
    pub frames_sent: u64,
    /// Frames whose header was read.
    pub frames_received: u64,
    /// Packets that were sent and declared lost.
    pub packets_lost: u64,
    /// Packets sent.
    pub packets_sent: u64,
    /// Bytes of UDP payload that a packet may have at present.
    pub mtu: u16,
    /// The round-trip time as currently estimated.
    pub round_trip: Duration,
    /// The shortest round-trip time so far, which excludes queues.
    pub round_trip_min: Duration,
}

/// What the streams of a connection count.
#[derive(Debug, Default)]
pub(crate) struct FrameCounters {
    pub(crate) payload_sent: AtomicU64,
    pub(crate) payload_received: AtomicU64,
    /// Bytes of payload that have arrived, counted while a frame is still being read.
    pub(crate) payload_arrived: AtomicU64,
    pub(crate) frames_sent: AtomicU64,
    pub(crate) frames_received: AtomicU64,
}
