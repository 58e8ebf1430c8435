//! Divides a stream into frames, each with a prefix, an opaque header, and a payload whose length the header
//! specifies.
//!
//! `FrameSender` writes frames and `FrameReceiver` reads them. All numbers are little-endian.
//!
//! ```text
//! bytes 0..4    magic "WNDL"
//! bytes 4..6    framing version, 2
//! bytes 6..8    what the payload omits: 0 nothing, 1 long runs of zeros, 2 bytes that the receiver has,
//!               3 all, which is in the frame's sources, 4 all, which is in the request's targets
//! bytes 8..12   length of the header in bytes
//! bytes 12..16  number of ranges of shared memory that the frame lends
//! then          the header, then the ranges, then the payload
//! ```
//!
//! QUIC already protects every byte with an authenticated cipher, so frames have no checksum.

mod delay;
mod error;
mod gaps;
mod ordered;
mod prefix;
mod reassembly;
mod receiver;
pub(crate) mod records;
mod sender;
mod stall_timeout;

pub use error::{FrameError, FramePart};
pub use gaps::{GAP_BYTES_MIN, SparsePayload, sparse_wire_bytes};
pub(crate) use ordered::OrderedStream;
pub use prefix::{FRAME_VERSION, PREFIX_BYTES};
pub(crate) use reassembly::QuicChunks;
pub use receiver::FrameReceiver;
pub use sender::FrameSender;
pub(crate) use stall_timeout::write;
