//! Tests that start the real programs. Some find child processes in /proc, and so need Linux.

#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

mod by_hand;
mod ci;
#[cfg(target_os = "linux")]
mod equal_bits;
mod failure_kind;
#[cfg(target_os = "linux")]
mod killed;
mod launched_twice;
mod ledger;
mod misuse;
mod released;
mod slow;
mod tables;
