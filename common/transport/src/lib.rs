//! Carries frames between authenticated processes over QUIC, without knowing what they mean.
//!
//! This is the only crate that names quinn or rustls. It owns endpoints, TLS identities, socket buffers, MTU,
//! congestion control, stream priorities, byte meters and the framing of streams.
//!
//! # Waiting
//!
//! Nothing here waits for ever. Connecting, resolving, finishing a handshake and shutting down take a
//! deadline or a limit. Waiting on a stream, or for one, ends with the connection, and a connection whose
//! peer has vanished ends after [`Limits::idle_timeout`].
//!
//! A peer that is alive but silent keeps its connection open by keep-alives. The patience of a stream
//! ([`FrameSender::set_stall_timeout`], [`FrameReceiver::set_stall_timeout`]) bounds how long a frame may make no
//! progress then. A caller that awaits an *answer*, or a stream, must put its own deadline around the wait.
//! Each method says whether its future may be dropped.
//!
//! # Slow links
//!
//! [`Endpoint::set_link_rate`] emulates a link of a given rate between this process and all others. Deadlines
//! must then allow for the time that the bytes take.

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
mod identity;
mod incoming;
mod key;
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

pub use address::{is_local, resolve};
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
pub use limits::{Limits, LimitsError};
pub use local::runtime_thread::RuntimeThread;
pub use meter::ConnectionStats;
pub use pool::{Pool, PooledFloats, bytes_of};
pub use priority::Priority;
pub use role::{Role, RoleError};
