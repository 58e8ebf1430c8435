//! Stands in for the tasks with which servers add up the chunks of their nodes.

use windlass_common::ids::{GroupId, ServerId, ShardId};
use windlass_ps_core::SessionId;
use windlass_ps_core::node_sums::{Event, NodeSums};
use windlass_ps_core::shard::Reply;

use super::client::Incoming;

/// The server that adds, and the shard and the group that it does so for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SumKey {
    pub(super) server: ServerId,
    pub(super) shard: ShardId,
    pub(super) group: GroupId,
}

#[derive(Debug, Default)]
pub(super) struct SumTask {
    pub(super) core: NodeSums,
    /// Its stream to the shard.
    pub(super) stream: Option<SessionId>,
}

impl SumTask {
    /// The event for what has arrived on its stream. A failure ends that stream.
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
