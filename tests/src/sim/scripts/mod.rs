//! Simulates training scripts against the real cores, including collectives, publications, barriers and
//! faults.
//!
//! Each worker is an async function that reads like a training script and is polled whenever a message
//! reaches it. In an averaging run, the workers average gradients with collective calls and compare each
//! result with a single-process oracle. In a pushing run, they push gradients to the shards.
//!
//! `World` delivers messages with random delays, breaks streams, duplicates requests, kills workers and
//! servers, and checks every checkpoint.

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

/// Simulates a run to its end and returns its event counts. If `is_logged` is true, prints every event.
///
/// # Panics
/// Panics if a result differs from the oracle's, a checkpoint is inconsistent, or the run fails or hangs.
pub fn simulate_and_verify(config: &Config, is_logged: bool) -> EventCounts {
    world::World::new(config, is_logged).simulate()
}
