//! Defines the entries of the replication log that a shard sends to its standby.

use windlass_common::wire::LogEntry;
use windlass_ps_core::shard::LogPayload;

use crate::connections::push_payload::Gradient;

/// A replication log entry with its sequence number and payload.
pub(crate) struct NumberedEntry {
    pub(crate) number: u64,
    pub(crate) log_entry: LogEntry,
    /// The entry's payload, such as a pushed gradient.
    pub(crate) floats: LogPayload<Gradient>,
}
