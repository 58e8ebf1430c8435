//! Counts the traffic of a connection.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The cumulative traffic and path statistics of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionStats {
    /// UDP payload bytes sent, including headers, acknowledgments, retransmissions and the handshake. Bytes
    /// sent through shared memory also count.
    pub wire_sent: u64,
    /// UDP payload bytes received, counted in the same way as `wire_sent`.
    pub wire_received: u64,
    /// The part of `wire_sent` and `wire_received` that went through shared memory.
    pub shared_memory: u64,
    /// The part of them that went over lanes.
    pub lanes: u64,
    /// Frame payload bytes sent, excluding prefixes and headers. The bytes that sparse payloads omit also
    /// count.
    pub payload_sent: u64,
    /// Frame payload bytes read, counted in the same way as `payload_sent`.
    pub payload_received: u64,
    /// Frames that were sent completely.
    pub frames_sent: u64,
    /// Frames whose header was read.
    pub frames_received: u64,
    /// Packets that were sent and declared lost.
    pub packets_lost: u64,
    /// Packets sent.
    pub packets_sent: u64,
    /// The current path MTU, in bytes of UDP payload.
    pub mtu: u16,
    /// The round-trip time as currently estimated.
    pub round_trip: Duration,
    /// The shortest round-trip time so far, which excludes queueing delay.
    pub round_trip_min: Duration,
}

/// The frame and payload counters that all streams of a connection share.
#[derive(Debug, Default)]
pub(crate) struct FrameCounters {
    /// The payload bytes of completely sent frames, including the bytes that sparse payloads omit.
    pub(crate) payload_sent: AtomicU64,
    /// The payload bytes of completed reads, including the bytes that sparse payloads omit.
    pub(crate) payload_received: AtomicU64,
    /// Grows whenever payload arrives, even while a frame is incomplete.
    pub(crate) payload_arrived: AtomicU64,
    pub(crate) frames_sent: AtomicU64,
    pub(crate) frames_received: AtomicU64,
}
