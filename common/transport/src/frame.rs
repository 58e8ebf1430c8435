//! Cuts a stream into frames: a prefix, an opaque header, and a payload as long as the header says.
//!
//! ```text
//! bytes 0..4    magic "WNDL"
//! bytes 4..6    version of this framing, 2, little-endian as all numbers
//! bytes 6..8    what is left out of the payload: 0 nothing, 1 long runs of zeros, 2 what the reader has
//! bytes 8..12   length of the header in bytes
//! bytes 12..16  reserved, 0
//! then          the header, then the payload
//! ```
//!
//! QUIC already protects every byte by an authenticated cipher, so a frame has no checksum of its own.

mod delay;
mod error;
mod gaps;
mod prefix;
mod reassembly;
mod receiver;
mod sender;
mod stall_timeout;

pub use error::{FrameError, FramePart};
pub use gaps::{GAP_BYTES_MIN, SparsePayload, sparse_wire_bytes};
pub use prefix::{FRAME_VERSION, PREFIX_BYTES};
pub(crate) use reassembly::OrderedStream;
pub use receiver::FrameReceiver;
pub use sender::FrameSender;
