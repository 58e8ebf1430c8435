//! Says why a stream is served no longer.

use windlass_common::wire::Reject;
use windlass_transport::{ConnectionLost, FrameError};

/// Why a session ended other than by the end of its stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Rejected(Reject),
}

impl SessionError {
    /// Whether it ended because nothing was heard of the peer.
    pub(crate) fn is_idle_timeout(&self) -> bool {
        matches!(self, Self::Frame(FrameError::Lost(ConnectionLost::TimedOut)))
    }

    /// Whether the peer closed the connection because it cannot continue. An orderly close has code 0.
    pub(crate) fn is_withdrawal(&self) -> bool {
        matches!(self, Self::Frame(FrameError::Lost(ConnectionLost::ClosedByPeer { code: 1.., .. })))
    }
}
