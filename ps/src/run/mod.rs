//! Runs a server through all lineages of a run: server 0 with the coordinator, others with shards alone.

pub(crate) mod coordinator_server;
pub(crate) mod directory;
pub(crate) mod feature_statistics;
mod loading;
pub(crate) mod local_shards;
pub(crate) mod process;
pub(crate) mod shard_server;
