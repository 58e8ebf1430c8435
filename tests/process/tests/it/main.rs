//! Tests that start the real programs.

#![allow(clippy::unwrap_used, reason = "what fails in a helper fails the test")]

mod by_hand;
mod ci;
mod equal_bits;
mod failure_kind;
mod killed;
mod ledger;
mod misuse;
mod released;
mod slow;
mod tables;
