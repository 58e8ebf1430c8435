//! Writes the result of a chunk straight to the worker's memory, if the worker has lent that.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use windlass_common::plan::Codecs;
use windlass_common::wire::{CallId, Chunk, ChunkResult, Codec, WINDOW_MAX};
use windlass_transport::{FrameReceiver, Target};

/// The targets of one stream's unanswered chunks, which its reader and its writer share.
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkTargets(Arc<Mutex<BTreeMap<(CallId, u32), ChunkTarget>>>);

#[derive(Debug)]
struct ChunkTarget {
    memory: Target,
    /// The codec and the length of each segment of a mean.
    segments: Vec<(Codec, usize)>,
}

impl ChunkTargets {
    /// Records the target that the frame of a valid chunk has lent, if any.
    pub(super) fn add(&self, chunk: &Chunk, codecs: Codecs, receiver: &mut FrameReceiver) {
        let Some(memory) = receiver.take_targets().pop().flatten() else { return };
        let codec = chunk.call.operation.codecs(codecs).pull;
        let segments =
            chunk.segments.iter().map(|own| (codec.for_precision(own.precision), own.elements as usize));
        let mut targets = self.0.lock();
        if targets.len() >= WINDOW_MAX as usize {
            targets.pop_first();
        }
        targets.insert((chunk.call.id, chunk.index), ChunkTarget { memory, segments: segments.collect() });
    }

    /// Writes a result's payload to its target. Returns false if it has to be sent instead.
    ///
    /// The worker does not read what arrives this way, so it has to be sent a mean that is not finite.
    pub(super) fn write(&self, result: &ChunkResult, payload: &[u8]) -> bool {
        let Some(ChunkTarget { memory, segments }) = self.0.lock().remove(&(result.call, result.index))
        else {
            return false;
        };
        let mut rest = payload;
        let mut is_finite = |&(codec, elements): &(Codec, usize)| {
            let encoded = rest.split_off(..codec.bytes_max(elements as u64) as usize);
            encoded.is_some_and(|bytes| {
                codec.has_planes() && codec.are_finite(codec.split_planes(bytes, elements))
            })
        };
        let is_whole = result.payload_bytes() == u64::from(result.mean_bytes)
            && result.payload_bytes() == payload.len() as u64;
        let is_written = is_whole && memory.fits(payload) && segments.iter().all(&mut is_finite);
        if is_written {
            memory.write(payload);
        }
        is_written
    }
}
