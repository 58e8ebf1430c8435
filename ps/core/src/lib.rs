//! Decides when a push counts and when a pull may be answered.
//!
//! [`shard::Shard`] and [`coordinator::Coordinator`] take events and give effects: no IO, no clock, no
//! threads. The shell around them brings the time, carries messages and writes files.

mod collective;
pub mod coordinator;
#[cfg(test)]
mod fixtures;
pub mod ledger;
pub mod replica;
pub mod residuals;
pub mod rules;
pub mod shard;
// It reads the CPU time of a thread from /proc.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod scaling_tests;
pub mod store;

pub use collective::node_sums;

/// A point in time: microseconds since 1970, as the shell tells it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub u64);

impl Time {
    /// This many seconds later.
    #[must_use]
    pub fn plus_seconds(self, seconds: u64) -> Self {
        Self(self.0.saturating_add(seconds.saturating_mul(1_000_000)))
    }

    /// Whole seconds since an earlier point; 0 if it is not earlier.
    pub fn seconds_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000_000
    }
}

/// The destination of an answer: a stream of frames. The shell numbers the streams and never uses a number
/// again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);
