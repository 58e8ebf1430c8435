//! Simulates runs of scripts with the real cores: collectives, publications, barriers and their faults.
//!
//! A worker is an async function that reads like a script, and is polled whenever a message reaches it. It compares
//! what it gets with a single-process oracle. The world delivers messages with random delays, breaks streams,
//! duplicates requests, kills workers and servers, and checks every checkpoint.

mod averaging;
mod client;
mod config;
mod node_sums;
mod oracle;
mod pushing;
mod rows;
mod world;

pub use config::Config;
pub(super) use config::pick;

use super::EventCounts;

/// Plays a run to its end, and returns how often things happened. With `is_logged` it prints every event.
///
/// # Panics
/// If a result differs from the oracle's, a checkpoint is inconsistent, or the run fails or hangs.
pub fn simulate_and_verify(config: &Config, is_logged: bool) -> EventCounts {
    world::World::new(config, is_logged).simulate()
}
