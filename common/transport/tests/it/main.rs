//! Tests of the transport, on loopback sockets and on an in-memory network.

#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

mod ahead;
#[cfg(target_os = "linux")]
mod arenas;
mod frames;
mod gaps;
mod handshake;
mod identity;
mod lanes;
mod payloads;
mod peer_sockets;
#[cfg(target_os = "linux")]
mod shared_memory;
mod silence;
mod support;
mod virtual_time;
