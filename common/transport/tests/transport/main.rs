//! Tests the transport as its users meet it: real sockets on loopback, every wait bounded.
#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

mod ahead;
mod frames;
mod gaps;
mod handshake;
mod identity;
mod peer_sockets;
mod silence;
mod support;
