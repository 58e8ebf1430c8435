//! Defines the errors that end a session.

use windlass_common::wire::Reject;
use windlass_transport::{ConnectionLost, FrameError};

/// An error that ended a session before its stream finished normally.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Rejected(#[from] Reject),
}

impl SessionError {
    /// Rejects a message that cannot be decoded, or whose contents are invalid.
    pub(crate) fn malformed(reason: impl ToString) -> Self {
        Self::Rejected(Reject::Malformed { reason: reason.to_string() })
    }

    /// Returns whether the connection timed out because the peer was silent.
    pub(crate) fn is_idle_timeout(&self) -> bool {
        matches!(self, Self::Frame(FrameError::Lost(ConnectionLost::TimedOut)))
    }

    /// Whether the peer closed the connection because it cannot continue. An orderly close has code 0.
    pub(crate) fn is_withdrawal(&self) -> bool {
        matches!(self, Self::Frame(FrameError::Lost(ConnectionLost::ClosedByPeer { code: 1.., .. })))
    }
}
