//! Says why a frame could not be sent or read.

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

/// Why a frame could not be sent or read. The stream is of no use afterwards.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The peer referred to shared memory that it has not written.
    #[error("the peer announced {bytes} bytes at page {page} of the shared memory, but did not write them")]
    SharedMemory {
        /// The first page.
        page: u32,
        /// The length.
        bytes: usize,
    },
    /// The stream does not carry frames.
    #[error("a frame begins with the bytes {found:02x?} instead of \"WNDL\"")]
    Magic {
        /// What it begins with.
        found: [u8; 4],
    },
    /// The peer uses another version of the framing.
    #[error(
        "the peer sends frames of version {found}, but this process reads version {FRAME_VERSION}; hint: \
         install the same version of Windlass on all nodes"
    )]
    Version {
        /// Its version.
        found: u16,
    },
    /// A reserved field is not 0.
    #[error("a frame's reserved fields are {found:?} instead of 0")]
    Reserved {
        /// The two fields, in order.
        found: (u16, u32),
    },
    /// A sparse payload has no runs, or too many.
    #[error("a sparse payload has {found} runs, expected 1 to {limit}")]
    InvalidRunCount {
        /// How many there are said to be.
        found: u32,
        /// The most that there may be.
        limit: usize,
    },
    /// A payload leaves out what its reader should have, but the reader has nothing.
    #[error("a sparse payload omits bytes that the receiver does not have")]
    MissingBase,
    /// A sparse payload is longer than what was read of it.
    #[error("a payload is longer than its header specifies")]
    PayloadTooLong,
    /// A lost packet is still missing long after those that follow it.
    #[error("more than {limit} bytes have arrived after a lost packet that was never sent again")]
    GapNotFilled {
        /// The most bytes that are kept.
        limit: usize,
    },
    /// The header is larger than allowed.
    #[error("a frame's header has {found} bytes, over the limit of {limit}")]
    HeaderTooLong {
        /// Its length.
        found: usize,
        /// The limit that the reader set.
        limit: usize,
    },
    /// The stream ended inside a frame.
    #[error("the stream ended inside the {part} of a frame, after {found} of {expected} bytes")]
    Truncated {
        /// The part.
        part: FramePart,
        /// Bytes that had come.
        found: usize,
        /// Bytes that it should have.
        expected: usize,
    },
    /// The peer has given the stream up.
    #[error("the peer reset the stream (code {code})")]
    Reset {
        /// The peer's number for the reason.
        code: u64,
    },
    /// The stream was ended on this side.
    #[error("this process has already finished the stream")]
    Finished,
    /// An earlier operation was dropped in the middle of a frame.
    #[error("an earlier frame was abandoned partway, so the stream cannot continue")]
    Interrupted,
    /// The peer took nothing of what was sent to it for too long.
    #[error("the peer has not read any data for {} s", time_limit.as_secs_f64())]
    WriteStalled {
        /// How long nothing moved: the patience of the stream.
        time_limit: Duration,
    },
    /// The peer stopped in the middle of a frame, and nothing more came for too long.
    #[error(
        "the peer stopped inside the {part} of a frame, after {found} of {expected} bytes, and sent nothing more for {} s",
        time_limit.as_secs_f64()
    )]
    ReadStalled {
        /// The part.
        part: FramePart,
        /// Bytes that had come.
        found: usize,
        /// Bytes that it should have.
        expected: usize,
        /// How long nothing came: the patience of the stream.
        time_limit: Duration,
    },
    /// The peer did not confirm in time.
    #[error("the peer did not confirm the end of the stream within {} s", time_limit.as_secs_f64())]
    Unconfirmed {
        /// The deadline that passed.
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
