//! Defines the errors for sending and receiving frames.

use std::fmt;
use std::time::Duration;

use super::prefix::FRAME_VERSION;
use crate::error::ConnectionLost;

/// A part of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FramePart {
    /// The first 16 bytes.
    Prefix,
    /// The header.
    Header,
    /// The payload.
    Payload,
}

impl fmt::Display for FramePart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Prefix => "prefix",
            Self::Header => "header",
            Self::Payload => "payload",
        })
    }
}

/// An error from sending or receiving a frame. The stream is unusable afterward.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The peer referred to shared memory that it has not written.
    #[error("the peer announced {bytes} bytes at page {page} of the shared memory, but did not write them")]
    SharedMemory {
        /// The first page.
        page: u32,
        /// The announced length in bytes.
        bytes: usize,
    },
    /// The peer named a range that is not within one of its arenas.
    #[error("the peer lent shared memory that this process does not have")]
    UnknownArena,
    /// The peer announced a piece of payload that it has not sent.
    #[error("the peer announced a piece of a payload, but did not send it")]
    MissingPiece,
    /// The frame does not start with the magic bytes.
    #[error("a frame begins with the bytes {found:02x?} instead of \"WNDL\"")]
    Magic {
        /// The first four bytes received.
        found: [u8; 4],
    },
    /// The peer uses another version of the framing.
    #[error(
        "the peer sends frames of version {found}, but this process reads version {FRAME_VERSION}; hint: \
         install the same version of Windlass on all nodes"
    )]
    Version {
        /// The peer's framing version.
        found: u16,
    },
    /// The payload format is unknown, or the frame lends memory although its connection cannot.
    #[error("a frame's reserved fields are {found:?} instead of 0")]
    Reserved {
        /// The payload format and the reserved field.
        found: (u16, u32),
    },
    /// A sparse payload has no runs, or too many.
    #[error("a sparse payload has {found} runs, expected 1 to {limit}")]
    InvalidRunCount {
        /// The declared number of runs.
        found: u32,
        /// The maximum number of runs.
        limit: usize,
    },
    /// The payload omits unchanged bytes, but the receiver has no previous contents to take them from.
    #[error("a sparse payload omits bytes that the receiver does not have")]
    MissingBase,
    /// Part of a sparse payload was still unread when the next header was requested.
    #[error("a payload is longer than its header specifies")]
    PayloadTooLong,
    /// Too much data has arrived after a lost packet that is still missing.
    #[error("more than {limit} bytes have arrived after a lost packet that was never sent again")]
    GapNotFilled {
        /// The maximum number of out-of-order bytes that are buffered.
        limit: usize,
    },
    /// The header is larger than allowed.
    #[error("a frame's header has {found} bytes, over the limit of {limit}")]
    HeaderTooLong {
        /// The length of the header in bytes.
        found: usize,
        /// The limit that the reader set.
        limit: usize,
    },
    /// The stream ended inside a frame.
    #[error("the stream ended inside the {part} of a frame, after {found} of {expected} bytes")]
    Truncated {
        /// The part of the frame that was being read.
        part: FramePart,
        /// The number of bytes received.
        found: usize,
        /// The number of bytes expected.
        expected: usize,
    },
    /// The peer reset or stopped the stream.
    #[error("the peer reset the stream (code {code})")]
    Reset {
        /// The peer's error code.
        code: u64,
    },
    /// This process has already finished the stream.
    #[error("this process has already finished the stream")]
    Finished,
    /// An earlier operation was dropped in the middle of a frame.
    #[error("an earlier frame was abandoned partway, so the stream cannot continue")]
    Interrupted,
    /// The peer accepted no data within the stall timeout.
    #[error("the peer has not read any data for {} s", time_limit.as_secs_f64())]
    WriteStalled {
        /// The stall timeout of the stream.
        time_limit: Duration,
    },
    /// The peer stopped in the middle of a frame, and sent no more data within the stall timeout.
    #[error(
        "the peer stopped inside the {part} of a frame, after {found} of {expected} bytes, and sent nothing more for {} s",
        time_limit.as_secs_f64()
    )]
    ReadStalled {
        /// The part of the frame that was being read.
        part: FramePart,
        /// The number of bytes received.
        found: usize,
        /// The number of bytes expected.
        expected: usize,
        /// The stall timeout of the stream.
        time_limit: Duration,
    },
    /// The peer did not acknowledge the end of the stream in time.
    #[error("the peer did not confirm the end of the stream within {} s", time_limit.as_secs_f64())]
    Unconfirmed {
        /// The timeout that expired.
        time_limit: Duration,
    },
    /// The connection ended.
    #[error(transparent)]
    Lost(#[from] ConnectionLost),
}

impl From<quinn::WriteError> for FrameError {
    fn from(error: quinn::WriteError) -> Self {
        match error {
            quinn::WriteError::Stopped(code) => Self::Reset { code: code.into_inner() },
            quinn::WriteError::ConnectionLost(lost) => Self::Lost(lost.into()),
            quinn::WriteError::ClosedStream | quinn::WriteError::ZeroRttRejected => Self::Finished,
        }
    }
}

impl From<quinn::ReadError> for FrameError {
    fn from(error: quinn::ReadError) -> Self {
        match error {
            quinn::ReadError::Reset(code) => Self::Reset { code: code.into_inner() },
            quinn::ReadError::ConnectionLost(lost) => Self::Lost(lost.into()),
            quinn::ReadError::ClosedStream
            | quinn::ReadError::IllegalOrderedRead
            | quinn::ReadError::ZeroRttRejected => Self::Finished,
        }
    }
}
