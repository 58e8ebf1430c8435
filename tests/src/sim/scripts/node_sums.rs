//! Simulates the server tasks that sum the chunks of the workers on their node.

use windlass_common::ids::{GroupId, ServerId, ShardId};
use windlass_ps_core::SessionId;
use windlass_ps_core::node_sums::{Event, NodeSums};
use windlass_ps_core::shard::Reply;

use super::client::Incoming;

/// Identifies a summing task by the server that runs it, the destination shard and the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SumKey {
    pub(super) server: ServerId,
    pub(super) shard: ShardId,
    pub(super) group: GroupId,
}

#[derive(Debug, Default)]
pub(super) struct SumTask {
    pub(super) core: NodeSums,
    /// The task's stream to the shard.
    pub(super) stream: Option<SessionId>,
}

impl SumTask {
    /// Converts a message from the shard into an event for the core. A failure also closes the stream.
    pub(super) fn receive(&mut self, incoming: Incoming) -> Option<Event> {
        match incoming {
            Incoming::Reply(_, Reply::ChunkResult { result, payload }) => {
                Some(Event::Result(result, payload))
            }
            Incoming::Reply(_, Reply::KeepAlive) => None,
            _ => self.stream.take().map(|_| Event::ShardFailed),
        }
    }
}
