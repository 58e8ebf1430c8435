//! Runs a server through all lineages of a run.
//!
//! `coordinator_server` is the main loop of server 0, and `shard_server` is that of every other server. Each
//! recovery starts a new lineage with new connections and shard threads. `ProcessState` and `LocalShards`
//! outlive a lineage, so that a failover can resume from the replicas in memory.

pub(crate) mod coordinator_server;
pub(crate) mod directory;
pub(crate) mod feature_statistics;
mod loading;
pub(crate) mod local_shards;
pub(crate) mod process;
pub(crate) mod shard_server;
