//! Writes and reads the checkpoints of a run.
//!
//! `writer` stores each shard's part on a background thread. The manifest is written last and completes the
//! checkpoint. `reader` finds the latest valid checkpoint and loads it for any number of shards. `initial`
//! creates a checkpoint from given parameters, `location` chooses the run's checkpoint directory, and `relay`
//! serves servers that do not share the storage of server 0.

pub(crate) mod initial;
pub(crate) mod location;
pub(crate) mod reader;
pub(crate) mod relay;
pub(crate) mod writer;
