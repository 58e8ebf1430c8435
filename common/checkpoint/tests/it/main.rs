//! Integration tests for checkpoints and all store implementations.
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
