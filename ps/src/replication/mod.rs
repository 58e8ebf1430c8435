//! Replicates each shard from its primary to a standby, for failover.
//!
//! `primary` sends the shard's full state, followed by numbered log entries. `standby` applies and confirms
//! them in order. Once a standby is in sync, workers see an update only after the standby has confirmed it.

pub(crate) mod primary;
pub(crate) mod standby;
