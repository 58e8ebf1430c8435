//! Simulates studies with the real cores: sites that come and go, faulty updates, restarts of the server, combiners.
//!
//! The world plays the part of the programs around the cores. The oracle recomputes every model from the logged
//! cohorts, and checks each decision of the coordinator against what the sites have really done.

mod config;
mod faults;
mod network;
mod oracle;
mod server;
mod site;
mod update;
mod uplink;
mod world;

pub use config::Config;

use super::EventCounts;

/// Plays a study to its end, and returns how often things happened. With `is_logged` it prints every event.
///
/// # Panics
/// If a model differs from the oracle's, a rule of studies is broken, or the study hangs although it has a quorum.
pub fn simulate_and_verify(config: &Config, is_logged: bool) -> EventCounts {
    world::World::new(config, is_logged).simulate()
}
