//! Carries opaque frames between mutually authenticated processes over QUIC.
//!
//! An `Endpoint` uses an `Identity` to open and accept each `Connection`, whose streams consist of a
//! `FrameSender` and a `FrameReceiver`. This is the only crate that uses quinn or rustls directly. It also
//! handles socket buffers, the MTU, congestion control, stream priorities and traffic counters.
//!
//! # Timeouts
//!
//! No operation waits forever for a dead peer. Connecting, resolving, finishing a handshake and shutting down
//! all have timeouts. Waiting on or for a stream ends when the connection closes, which happens after
//! [`Limits::idle_timeout`] if the peer has vanished.
//!
//! A live but unresponsive peer keeps its connection open with keep-alives. A stream's stall timeout
//! ([`FrameSender::set_stall_timeout`], [`FrameReceiver::set_stall_timeout`]) then bounds how long a frame
//! may make no progress. A caller that waits for a *reply* or a new stream must apply its own timeout. Each
//! method documents whether it is cancel safe, meaning that its future may be dropped and the call repeated.
//!
//! # Slow links
//!
//! [`Endpoint::set_link_rate`] emulates a link of limited bandwidth between this process and all others.
//! Timeouts must then allow for the transfer time.

#[cfg(target_endian = "big")]
compile_error!(
    "Windlass requires a little-endian target, because it sends floats in their in-memory representation"
);

mod address;
mod aegis;
mod authority;
mod ciphers;
mod congestion;
mod connection;
mod endpoint;
mod error;
mod frame;
mod happy_eyeballs;
mod identity;
mod incoming;
mod key;
mod lanes;
mod limits;
mod local;
mod meter;
pub mod notices;
mod pacing;
mod pool;
mod priority;
pub mod quic_config;
mod resets;
mod role;
mod shared_memory;
mod tls;
pub mod tunnel;
mod write_queue;

pub use address::{is_local, resolve, resolve_all};
pub use authority::RunAuthority;
pub use congestion::{CONGESTION_CONTROL_VARIABLE, CongestionControl, UnknownCongestionControl};
pub use connection::Connection;
pub use endpoint::Endpoint;
pub use error::{ConnectionLost, TransportError};
pub use frame::{
    FRAME_VERSION, FrameError, FramePart, FrameReceiver, FrameSender, GAP_BYTES_MIN, PREFIX_BYTES,
    SparsePayload, sparse_wire_bytes,
};
pub use identity::{IDENTITY_VARIABLE, Identity, IdentityError};
pub use incoming::Incoming;
pub use key::{PrivateKey, PublicKey};
pub use lanes::{LanePolicy, network_threads_from_environment};
pub use limits::{Limits, LimitsError};
pub use local::runtime_thread::RuntimeThread;
pub use meter::ConnectionStats;
pub use pool::{Pool, PooledFloats, bytes_of};
pub use priority::Priority;
pub use role::{Role, RoleError};
pub use shared_memory::{Arena, ArenaRange, Loan, Target};
