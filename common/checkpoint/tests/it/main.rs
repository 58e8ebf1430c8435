//! Tests of checkpoints on every store that there is.
#![cfg(test)]

mod conformance;
mod damage;
mod export;
mod faults;
mod history;
mod recut;
mod streaming;
mod support;
mod tables;
mod torn;
