//! Tests the client against a scripted server.

#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

mod full_duplex;
mod overlap;
mod patches;
mod rejoining;
mod scripted;
mod silent_peer;
