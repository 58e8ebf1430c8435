//! Receives a gradient in chunks while it is being computed, and forwards each slice to its shard's stream.
//!
//! `StreamedPush` expects the chunks in order from the end of the flat buffer to its start. It retains either
//! the encoded slices or the whole gradient, so that the same push can be resent after a connection failure.

use std::sync::Arc;

use bytemuck::cast_slice;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use windlass_common::codec::{Codec, Planes};
use windlass_common::slice_map::SliceMap;
use windlass_transport::{PooledFloats, bytes_of};
use windlass_worker_core::Encoder;
use windlass_worker_core::device::planes_of;

use super::error::ClientError;
use super::gradient_buffers::{Gradient, GradientPool};
use super::push_payload::{PushPayload, SharedPayload};
use super::streaming::GradientChunk;

/// A push whose gradient is sent in parts, from back to front, while the rest is still being computed.
#[derive(Debug)]
pub(crate) struct StreamedPush {
    /// Receives the parts of the gradient from the compute thread, from last to first.
    chunks: UnboundedReceiver<GradientChunk>,
    codec: Codec,
    /// The gradient has been computed from this offset to its end.
    computed_from: usize,
    /// Whether the compute thread has delivered the whole gradient.
    is_complete: bool,
    /// The whole unencoded gradient, if the caller supplied it, from which an `f32` push is resent.
    full_gradient: Option<Gradient>,
    /// A queue to each shard's stream, which carries the slices from last to first.
    queues: Vec<UnboundedSender<Bytes>>,
    /// The encoded slices of each shard, from last to first. They are resent unchanged if the push must be
    /// retried.
    encoded: Vec<Vec<Bytes>>,
}

impl StreamedPush {
    /// Starts a push of a gradient with `parameter_count` elements. Also returns a receiver of encoded slices
    /// for each shard.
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

    /// Receives and forwards chunks until the gradient is complete. This method is cancel safe, and can be
    /// called again to resume.
    ///
    /// # Errors
    /// If the compute thread has abandoned the gradient.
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
                Some(GradientChunk::BesideDevice { from, floats, variables }) => {
                    self.send_beside_device(from, (&floats, &variables), &mut encoder.lock(), slice_map)
                }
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

    fn send_beside_device(
        &mut self,
        from: usize,
        (floats, variables): (&Bytes, &[Option<Planes<Bytes>>]),
        encoder: &mut Encoder,
        slice_map: &SliceMap,
    ) {
        let until = std::mem::replace(&mut self.computed_from, from);
        for (slice, range) in slice_map.overlapping(from..until).rev() {
            let (codec, start) = (slice.part.codec(self.codec), slice.start as usize);
            let raw = floats.slice(4 * range.start..4 * range.end);
            let encoded = match &variables[slice.variable.index()] {
                Some([scales, codes]) => {
                    planes_of([scales, codes], codec, start..start + range.len()).concat().into()
                }
                None if codec == Codec::F32 => raw,
                None => {
                    let mut values = cast_slice::<u8, f32>(&raw).to_vec();
                    Bytes::from_owner(SharedPayload(encoder.encode_slice(
                        slice.shard,
                        slice.index,
                        &mut values,
                    )))
                }
            };
            self.send(slice.shard, encoded);
        }
    }

    fn send(&mut self, shard: usize, slice: Bytes) {
        self.encoded[shard].push(slice.clone());
        // If the stream has broken, the push is sent again over a new one.
        let _ = self.queues[shard].send(slice);
    }

    /// Converts the push into a complete payload, in case it has to be resent.
    ///
    /// # Panics
    /// If the gradient is incomplete.
    pub(crate) fn into_payload(self, gradients: &mut GradientPool, slice_map: &SliceMap) -> PushPayload {
        assert_eq!(self.computed_from, 0, "every part of the gradient must have been received");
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

/// The gradient that a request pushes, if any.
#[derive(Debug)]
pub(crate) enum OutgoingPush {
    Nothing,
    /// A complete gradient, ready to send.
    Complete(PushPayload),
    /// A gradient that is still being computed, with a receiver of encoded slices for each shard.
    Streaming(StreamedPush, Vec<UnboundedReceiver<Bytes>>),
}

impl OutgoingPush {
    /// Waits for the rest of a streaming gradient, and converts it to `Complete`.
    ///
    /// # Errors
    /// If the compute thread has abandoned the gradient.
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
