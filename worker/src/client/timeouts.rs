//! Says how long a client or an observer waits for a peer that is connected and silent.

use std::time::Duration;

/// A coordinator or shard that says nothing for so long is given up. Whoever makes us wait longer says so
/// every other second.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A coordinator that does not tell an observer for so long how the run stands is given up. It does so five
/// times a second.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last message may take to be taken, and again to arrive, and again the connections to end.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the word that a worker leaves may take to arrive: the run waits for it. Longer than a silent
/// connection lasts.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long the coordinator has to say why shards do not hear this worker any more.
pub(super) const DISCONNECT_REASON_TIMEOUT: Duration = Duration::from_secs(2);
/// How often one request is taken up again over new connections.
pub(super) const REJOINS_MAX: u32 = 5;

/// How long a client or an observer waits for a peer that is connected and silent. One that is gone is
/// noticed by its connection. A peer that is slow is waited for, as long as it goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// For the next word of a coordinator or shard, and for the next bytes of a frame to come or to be taken:
    /// [`IDLE_TIMEOUT`].
    pub silence: Duration,
    /// For the next word of the coordinator to an observer: [`STATUS_TIMEOUT`].
    pub status: Duration,
    /// For the last message: [`CLOSE_TIMEOUT`].
    pub farewell: Duration,
    /// For the word that a worker leaves: [`LEAVE_TIMEOUT`].
    pub leave: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { silence: IDLE_TIMEOUT, status: STATUS_TIMEOUT, farewell: CLOSE_TIMEOUT, leave: LEAVE_TIMEOUT }
    }
}
