//! Specifies where pulled parameters are delivered.

use windlass_common::slice_map::{SliceBuffer, SliceMap, SliceRange};
use windlass_transport::Pool;

use super::device::{DeviceVariables, SliceDestination};
use super::streaming::{ParameterChunk, ParameterSender};

/// The destination of the parameters pulled from one shard.
#[derive(Debug)]
pub(crate) enum ShardDestination<'a> {
    /// Writes the parameters directly into the caller's buffer. The list is empty if no parameters are
    /// requested. The second list names other places for some slices, unless it is empty.
    Buffers(Vec<SliceBuffer<'a>>, Vec<SliceDestination<'a>>),
    /// Sends each slice to a consumer as soon as it arrives.
    Stream { parts: &'a [SliceRange], pool: &'a Pool, sender: &'a ParameterSender },
}

/// The destination of the parameters of a whole pull.
#[derive(Debug)]
pub(super) enum PullDestination<'a> {
    Discard,
    /// The flat buffer, and the variables that a device decodes instead.
    Buffer(&'a mut [f32], Option<&'a mut DeviceVariables>),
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
            Self::Discard => (0..shards).map(|_| ShardDestination::Buffers(Vec::new(), Vec::new())).collect(),
            Self::Buffer(parameters, device) => {
                let mut others = device.iter_mut().flat_map(|device| device.split());
                let for_shard =
                    |buffers| ShardDestination::Buffers(buffers, others.next().unwrap_or_default());
                slice_map.split(parameters).into_iter().map(for_shard).collect()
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
