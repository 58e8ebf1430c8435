//! Takes in a gradient while it is being made, and hands each of its slices on to the stream of its shard.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use windlass_common::codec::Codec;
use windlass_common::slice_map::SliceMap;
use windlass_transport::{PooledFloats, bytes_of};
use windlass_worker_core::Encoder;

use super::error::ClientError;
use super::gradient_buffers::{Gradient, GradientPool};
use super::push_payload::{PushPayload, SharedPayload};
use super::streaming::GradientChunk;

/// A gradient of which parts go to the wire while others are still being made: from its end to its front.
#[derive(Debug)]
pub(crate) struct StreamedPush {
    chunks: UnboundedReceiver<GradientChunk>,
    codec: Codec,
    /// From here on it has been made.
    computed_from: usize,
    is_complete: bool,
    full_gradient: Option<Gradient>,
    /// To each shard's stream, which takes the slices from the last to the first.
    queues: Vec<UnboundedSender<Bytes>>,
    /// What has been encoded, in the same order: it is sent again as it is if it has to be.
    encoded: Vec<Vec<Bytes>>,
}

impl StreamedPush {
    /// A gradient of so many values, of which nothing has been made, and for each shard what is made of its
    /// slices.
    pub(crate) fn new(
        chunks: UnboundedReceiver<GradientChunk>,
        codec: Codec,
        parameter_count: usize,
        shards: usize,
    ) -> (Self, Vec<UnboundedReceiver<Bytes>>) {
        let (queues, slices) = (0..shards).map(|_| unbounded_channel()).unzip();
        let encoded = vec![Vec::new(); shards];
        (
            Self {
                chunks,
                codec,
                computed_from: parameter_count,
                is_complete: false,
                full_gradient: None,
                queues,
                encoded,
            },
            slices,
        )
    }

    /// Takes in what is made until it is all. May be dropped at any time and called again.
    ///
    /// # Errors
    /// If whoever made it has given it up.
    pub(crate) async fn complete(
        &mut self,
        encoder: &Mutex<&mut Encoder>,
        slice_map: &SliceMap,
    ) -> Result<(), ClientError> {
        while !self.is_complete {
            match self.chunks.recv().await {
                Some(GradientChunk::Part { from, values }) => {
                    self.encode_and_send(from, values, &mut encoder.lock(), slice_map)
                }
                Some(GradientChunk::Shared { from, bytes }) => self.send_shared(from, &bytes, slice_map),
                Some(GradientChunk::End) => self.is_complete = true,
                Some(GradientChunk::Whole(gradient)) => {
                    (self.is_complete, self.full_gradient) = (true, Some(gradient))
                }
                None => return Err(ClientError::Interrupted),
            }
        }
        Ok(())
    }

    fn encode_and_send(
        &mut self,
        from: usize,
        mut values: PooledFloats,
        encoder: &mut Encoder,
        slice_map: &SliceMap,
    ) {
        if self.codec == Codec::F32 {
            self.send_shared(from, &bytes_of(Arc::new(values)), slice_map);
            // The whole gradient follows, so this copy can return to its pool as soon as it has been sent.
            return self.encoded.iter_mut().for_each(Vec::clear);
        }
        let until = std::mem::replace(&mut self.computed_from, from);
        for (slice, range) in slice_map.overlapping(from..until).rev() {
            let values = &mut values[range.start - from..range.end - from];
            let encoded =
                Bytes::from_owner(SharedPayload(encoder.encode_slice(slice.shard, slice.index, values)));
            self.send(slice.shard, encoded);
        }
    }

    fn send_shared(&mut self, from: usize, bytes: &Bytes, slice_map: &SliceMap) {
        let until = std::mem::replace(&mut self.computed_from, from);
        for (slice, range) in slice_map.overlapping(from..until).rev() {
            self.send(slice.shard, bytes.slice((range.start - from) * 4..(range.end - from) * 4));
        }
    }

    fn send(&mut self, shard: usize, slice: Bytes) {
        self.encoded[shard].push(slice.clone());
        // If the stream has broken, the push is sent again over a new one.
        let _ = self.queues[shard].send(slice);
    }

    /// The gradient as it may have to be sent again.
    ///
    /// # Panics
    /// If it is not complete.
    pub(crate) fn into_payload(self, gradients: &mut GradientPool, slice_map: &SliceMap) -> PushPayload {
        assert_eq!(self.computed_from, 0, "every part of the gradient was told");
        let whole = self.full_gradient.map(|gradient| gradients.lend(gradient));
        if let (Some(gradient), Codec::F32) = (whole, self.codec) {
            return PushPayload::zero_copy(gradient, slice_map);
        }
        let in_order = |mut slices: Vec<Bytes>| {
            slices.reverse();
            slices
        };
        PushPayload::from_slices(self.encoded.into_iter().map(in_order).collect())
    }
}

/// What a request pushes.
#[derive(Debug)]
pub(crate) enum OutgoingPush {
    Nothing,
    /// A gradient that is all there.
    Complete(PushPayload),
    /// One that is being made, and for each shard what is made of its slices.
    Streaming(StreamedPush, Vec<UnboundedReceiver<Bytes>>),
}

impl OutgoingPush {
    /// Waits until a gradient that is being made is all there.
    ///
    /// # Errors
    /// If whoever made it has given it up.
    pub(crate) async fn complete(
        &mut self,
        gradients: &mut GradientPool,
        encoder: &mut Encoder,
        slice_map: &SliceMap,
    ) -> Result<(), ClientError> {
        if let Self::Streaming(streamed, _) = self {
            streamed.complete(&Mutex::new(&mut *encoder), slice_map).await?;
        }
        *self = match std::mem::replace(self, Self::Nothing) {
            Self::Streaming(streamed, _) => Self::Complete(streamed.into_payload(gradients, slice_map)),
            other => other,
        };
        Ok(())
    }
}
