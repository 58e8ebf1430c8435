//! Says where the values of an answer go.

use windlass_common::slice_map::{SliceBuffer, SliceMap, SliceRange};
use windlass_transport::Pool;

use super::streaming::{ParameterChunk, ParameterSender};

/// Where the values of a shard go.
#[derive(Debug)]
pub(crate) enum ShardDestination<'a> {
    /// Straight into their places; there are none where no values are asked for.
    Buffers(Vec<SliceBuffer<'a>>),
    /// To whoever uses each slice as soon as it has come.
    Stream { parts: &'a [SliceRange], pool: &'a Pool, sender: &'a ParameterSender },
}

/// Where the values of a request go.
#[derive(Debug)]
pub(super) enum PullDestination<'a> {
    Discard,
    Buffer(&'a mut [f32]),
    Stream(&'a ParameterSender),
}

impl PullDestination<'_> {
    /// The same for each shard.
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

    /// What has come so far may be of several versions.
    pub(super) fn invalidate(&self) {
        if let Self::Stream(sender) = self {
            let _ = sender.send(ParameterChunk::Invalidated);
        }
    }
}
