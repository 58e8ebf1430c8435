//! Defines how long a client or an observer waits for a peer that is connected but unresponsive.

use std::time::Duration;

/// How long a coordinator or shard may stay silent before it is considered unresponsive. A peer that needs
/// the client to wait longer sends a message every two seconds.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The shard of a simulated run does not see a request before its turn. The coordinator in the same process still has the
/// usual timeout.
pub(super) const SIMULATED_SHARD_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// How long an observer waits for a status update before it considers the coordinator unresponsive. The
/// coordinator normally sends five updates per second.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for each phase of closing: writing the last message, waiting for its delivery, and closing the
/// connections.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for delivering a worker's leave message. The run waits for this message, so the timeout is
/// longer than the idle timeout of a connection.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long to wait for the coordinator to report why the shards have stopped serving this worker.
pub(super) const DISCONNECT_REASON_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of times that one request is retried over new connections.
pub(super) const REJOINS_MAX: u32 = 5;

/// The timeouts of a client or an observer for a peer that is connected but unresponsive.
///
/// The connection itself detects a peer that has died. A slow peer does not time out, because the timeout
/// restarts whenever the peer makes progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// The timeout for the next message from a coordinator or shard, and for progress in sending or receiving
    /// a frame. Defaults to [`IDLE_TIMEOUT`].
    pub silence: Duration,
    /// An observer's timeout for the next message from the coordinator. Defaults to [`STATUS_TIMEOUT`].
    pub status: Duration,
    /// The timeout for delivering the last message and for closing connections. Defaults to
    /// [`CLOSE_TIMEOUT`].
    pub farewell: Duration,
    /// The timeout for delivering a worker's leave message. Defaults to [`LEAVE_TIMEOUT`].
    pub leave: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { silence: IDLE_TIMEOUT, status: STATUS_TIMEOUT, farewell: CLOSE_TIMEOUT, leave: LEAVE_TIMEOUT }
    }
}
