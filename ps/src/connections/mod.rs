//! Serves the connections of workers, observers and other servers.

pub(crate) mod accept;
pub(crate) mod call_stream;
pub(crate) mod error;
pub(crate) mod flow_control;
pub(crate) mod meter;
pub(crate) mod permissions;
pub(crate) mod push_payload;
pub(crate) mod reply_payload;
pub(crate) mod shard_stream;
pub(crate) mod table_blocks;
