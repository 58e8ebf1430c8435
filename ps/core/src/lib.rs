//! The decision logic of the parameter server: when a push is applied, and when a pull may be answered.
//!
//! - [`shard::Shard`] owns one part of the model. It holds the parameters in a `store`, deduplicates pushes
//!   with a `ledger`, and follows the `rules` of the training mode.
//! - [`coordinator::Coordinator`] makes the run-wide decisions about membership, step cohorts, checkpoints
//!   and recovery.
//! - `replica` keeps a shard's standby identical to its primary.
//! - [`simulation::Clock`] decides when the requests of a simulated run reach the other two.
//!
//! Shards and the coordinator are state machines that consume events and produce effects. They perform no
//! I/O, read no clock and start no threads. The surrounding *shell* supplies the time, delivers messages and
//! writes files.
//!
//! A push takes effect at most once on each shard, however often it is retried, and a checkpoint includes the
//! same pushes on every shard.

mod collective;
pub mod coordinator;
#[cfg(test)]
mod fixtures;
pub mod ledger;
pub mod replica;
pub mod residuals;
pub mod rules;
pub mod shard;
// These tests read a thread's CPU time from /proc.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod scaling_tests;
pub mod simulation;
pub mod store;

pub use collective::{LentElements, node_sums};

/// A point in time, in microseconds since the Unix epoch, as supplied by the shell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub u64);

impl Time {
    /// Returns the time that is `seconds` later.
    #[must_use]
    pub fn plus_seconds(self, seconds: u64) -> Self {
        Self(self.0.saturating_add(seconds.saturating_mul(1_000_000)))
    }

    /// Returns the whole seconds elapsed since `earlier`, or 0 if `earlier` is in the future.
    pub fn seconds_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000_000
    }
}

/// Identifies a stream of frames to which replies can be sent. The shell numbers the streams, and never
/// reuses a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// Lists items in a message, as in "shard 0, shard 2".
fn comma_list(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}
