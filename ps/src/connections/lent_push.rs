//! Lets a shard apply a push from its worker's own memory.
//!
//! The worker checks that a push is finite, but it can write to that memory at any time. Each block is therefore read
//! only once, and is checked after it has been read.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use windlass_common::wire::{Codec, Push};
use windlass_ps_core::store::{GradientSource, ShardShape};
use windlass_transport::{FrameError, FrameReceiver};

/// The slices of a push that have not been copied.
#[derive(Debug)]
pub(crate) struct LentPush {
    /// The range of each slice in the shard, in ascending order. A slice that the worker has omitted has no bytes.
    slices: Vec<(Range<usize>, Codec, Option<Bytes>)>,
    has_warned: AtomicBool,
}

impl LentPush {
    /// Whether each slice of a push is in one of the worker's buffers, and can be decoded block by block.
    pub(super) fn suits(push: &Push) -> bool {
        push.parts.iter().all(|part| matches!(part.codec(push.codec), Codec::F32 | Codec::Bf16 | Codec::F16))
    }

    /// Borrows the first `sent` slices of a valid push from a [lent](FrameReceiver::is_lent) frame.
    pub(super) async fn borrow(
        receiver: &mut FrameReceiver,
        shape: &ShardShape,
        push: &Push,
        sent: usize,
    ) -> Result<Self, FrameError> {
        let ranges = shape.ranges_of(&push.parts).expect("the push has been checked");
        let mut slices = Vec::with_capacity(ranges.len());
        for (index, (part, range)) in push.parts.iter().zip(ranges).enumerate() {
            let (codec, mut bytes) = (part.codec(push.codec), None);
            if index < sent && !range.is_empty() {
                let lent = receiver.lend_payload(codec.bytes_max(part.elements) as usize, 1).await?;
                bytes = Some(lent.ok_or(FrameError::MissingPiece)?);
            }
            slices.push((range, codec, bytes));
        }
        slices.sort_unstable_by_key(|(range, ..)| (range.start, range.end));
        Ok(Self { slices, has_warned: AtomicBool::new(false) })
    }

    pub(super) fn element_count(&self) -> usize {
        self.slices.last().map_or(0, |(range, ..)| range.end)
    }

    /// Decodes the whole push.
    pub(super) fn decode(&self, floats: &mut [f32]) {
        self.slices.iter().for_each(|(range, ..)| self.write(range.clone(), &mut floats[range.clone()]));
    }
}

impl GradientSource for LentPush {
    fn write(&self, of_shard: Range<usize>, block: &mut [f32]) {
        let after = self.slices.partition_point(|(range, ..)| range.start <= of_shard.start);
        let (range, codec, Some(bytes)) = &self.slices[after - 1] else { return block.fill(0.0) };
        codec.decode_part(bytes, range.len(), of_shard.start - range.start, block);
        if !Codec::F32.are_finite([&[], bytemuck::cast_slice(block)]) {
            block.fill(0.0);
            if !self.has_warned.swap(true, Ordering::Relaxed) {
                tracing::warn!("a worker's push is not finite in its shared memory, so that part is ignored");
            }
        }
    }
}
