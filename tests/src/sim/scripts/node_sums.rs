//! Simulates the server tasks that sum the chunks of the workers on their node.

use windlass_common::ids::{GroupId, ServerId, ShardId};
use windlass_ps_core::SessionId;
use windlass_ps_core::node_sums::{Event, NodeSums};
use windlass_ps_core::shard::Reply;

use super::client::Incoming;

/// Identifies a summing task by the server that runs it, the destination shard and the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SumKey {
    /// The server that computes the sum for its node.
    pub(super) server: ServerId,
    /// The shard that the sum is sent to.
    pub(super) shard: ShardId,
    pub(super) group: GroupId,
}

/// A server task that sums the chunks of its node's workers and forwards them to one shard.
#[derive(Debug, Default)]
pub(super) struct SumTask {
    /// The real summing state machine under test.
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
