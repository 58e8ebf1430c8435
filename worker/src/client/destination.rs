//! Specifies where pulled parameters are delivered.

use windlass_common::slice_map::{SliceBuffer, SliceMap, SliceRange};
use windlass_transport::Pool;

use super::streaming::{ParameterChunk, ParameterSender};

/// The destination of the parameters pulled from one shard.
#[derive(Debug)]
pub(crate) enum ShardDestination<'a> {
    /// Writes the parameters directly into the caller's buffer. The list is empty if no parameters are
    /// requested.
    Buffers(Vec<SliceBuffer<'a>>),
    /// Sends each slice to a consumer as soon as it arrives.
    Stream { parts: &'a [SliceRange], pool: &'a Pool, sender: &'a ParameterSender },
}

/// The destination of the parameters of a whole pull.
#[derive(Debug)]
pub(super) enum PullDestination<'a> {
    Discard,
    Buffer(&'a mut [f32]),
    Stream(&'a ParameterSender),
}

impl PullDestination<'_> {
    /// Splits this destination into one destination per shard.
    pub(super) fn split_by_shard<'b>(
        &'b mut self,
        slice_map: &'b SliceMap,
        pool: &'b Pool,
        shards: usize,
    ) -> Vec<ShardDestination<'b>> {
        match self {
            Self::Discard => (0..shards).map(|_| ShardDestination::Buffers(Vec::new())).collect(),
            Self::Buffer(parameters) => {
                slice_map.split(parameters).into_iter().map(ShardDestination::Buffers).collect()
            }
            Self::Stream(sender) => {
                let for_shard =
                    |shard| ShardDestination::Stream { parts: slice_map.shard_slices(shard), pool, sender };
                (0..shards).map(for_shard).collect()
            }
        }
    }

    /// Notifies a streaming consumer that the parameters received so far are invalid, because they may mix
    /// several versions.
    pub(super) fn invalidate(&self) {
        if let Self::Stream(sender) = self {
            let _ = sender.send(ParameterChunk::Invalidated);
        }
    }
}
