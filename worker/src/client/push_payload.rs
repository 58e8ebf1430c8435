//! Holds the payload of a push, split by shard.

use std::sync::Arc;

use bytemuck::cast_slice_mut;
use bytes::Bytes;
use windlass_common::codec::Planes;
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::slice_map::{SliceMap, SliceRange};
use windlass_common::wire::PayloadSlice;
use windlass_transport::bytes_of;
use windlass_worker_core::Payload;

use super::pieces::PieceMap;

/// The bytes that a push sends to each shard.
#[derive(Debug)]
pub(crate) struct PushPayload {
    /// The byte buffers to send, in order, indexed by shard.
    payloads: Vec<Vec<Bytes>>,
    /// Which variables the payloads lack; empty if they have all.
    is_omitted: Vec<bool>,
    /// The slices of each shard's payload, if they are not in the shard's order.
    order: Option<Vec<Vec<PayloadSlice>>>,
    /// Under secure aggregation, the rough norm that is sent instead of any payload.
    pub(super) withheld_norm: Option<f64>,
}

impl PushPayload {
    /// Splits an `f32` gradient by shard, without encoding or copying it.
    pub(crate) fn zero_copy(gradient: Arc<AlignedFloats>, slice_map: &SliceMap) -> Self {
        let bytes = bytes_of(gradient);
        let slice = |slice: &SliceRange| bytes.slice(slice.flat.start * 4..slice.flat.end * 4);
        let shard_payload = |shard| slice_map.shard_slices(shard).iter().map(slice).collect();
        Self::from_slices((0..slice_map.shards()).map(shard_payload).collect())
    }

    /// Like `zero_copy`, but for a gradient that is stored in several byte buffers, without some variables.
    pub(crate) fn from_pieces(pieces: &[Bytes], slice_map: &SliceMap, is_omitted: Vec<bool>) -> Self {
        let map = PieceMap::new(pieces.iter().map(Bytes::len));
        let locate = |slice: &SliceRange| map.locate(slice.flat.start * 4..slice.flat.end * 4);
        let shard_payload = |shard| {
            slice_map
                .shard_slices(shard)
                .iter()
                .filter(|slice| is_sent(&is_omitted, slice))
                .flat_map(locate)
                .map(|(piece, range)| pieces[piece].slice(range))
                .collect()
        };
        Self {
            payloads: (0..slice_map.shards()).map(shard_payload).collect(),
            is_omitted,
            order: None,
            withheld_norm: None,
        }
    }

    /// Wraps one encoded payload per shard.
    pub(crate) fn encoded(payloads: Vec<Payload>) -> Self {
        let bytes = |payload| vec![Bytes::from_owner(SharedPayload(payload))];
        Self::from_slices(payloads.into_iter().map(bytes).collect())
    }

    /// Wraps separately encoded slices, listed in order for each shard.
    pub(crate) fn from_slices(payloads: Vec<Vec<Bytes>>) -> Self {
        Self { payloads, is_omitted: Vec::new(), order: None, withheld_norm: None }
    }

    /// Stands in for an update that secure aggregation will ask for.
    pub(super) fn withheld(norm: f64) -> Self {
        Self { withheld_norm: Some(norm), ..Self::from_slices(Vec::new()) }
    }

    /// Copies an `f32` payload without omissions into a flat buffer.
    pub(super) fn copy_to(&self, flat: &mut [f32], slice_map: &SliceMap) {
        for (shard, pieces) in self.payloads.iter().enumerate() {
            // No piece spans two slices.
            let mut pieces = pieces.iter();
            for slice in slice_map.shard_slices(shard) {
                let mut rest: &mut [u8] = cast_slice_mut(&mut flat[slice.flat.clone()]);
                while !rest.is_empty() {
                    let piece = pieces.next().expect("the payload has every slice");
                    rest[..piece.len()].copy_from_slice(piece);
                    rest = &mut rest[piece.len()..];
                }
            }
        }
    }

    /// Records which variables the payloads lack.
    pub(crate) fn omitting(self, is_omitted: Vec<bool>) -> Self {
        Self { is_omitted, ..self }
    }

    /// Appends to each shard's payload the slices for which there are planes, which it has lacked so far.
    pub(super) fn appending(
        mut self,
        slice_map: &SliceMap,
        planes_of: impl Fn(&SliceRange) -> Option<Planes<Bytes>>,
    ) -> Self {
        let mut order = Vec::new();
        for shard in 0..slice_map.shards() {
            let mut parts = self.parts(shard, slice_map.shard_slices(shard));
            for (slice, planes) in
                slice_map.shard_slices(shard).iter().filter_map(|own| Some((own, planes_of(own)?)))
            {
                parts.push(slice.part);
                self.payloads[shard].extend(planes);
            }
            order.push(parts);
        }
        Self { order: Some(order), ..self }
    }

    /// Lists those of a shard's slices that its payload has.
    pub(crate) fn parts(&self, shard: usize, slices: &[SliceRange]) -> Vec<PayloadSlice> {
        if let Some(order) = &self.order {
            return order[shard].clone();
        }
        let mut parts = Vec::with_capacity(slices.len());
        parts.extend(slices.iter().filter(|slice| is_sent(&self.is_omitted, slice)).map(|slice| slice.part));
        parts
    }

    /// The byte buffers to send to one shard.
    pub(crate) fn payload(&self, shard: usize) -> &[Bytes] {
        &self.payloads[shard]
    }
}

fn is_sent(is_omitted: &[bool], slice: &SliceRange) -> bool {
    is_omitted.get(slice.variable.index()) != Some(&true)
}

/// An encoded payload that is shared with the transport. Its buffer can be reused after the transport has
/// released it.
pub(crate) struct SharedPayload(pub(crate) Payload);

impl AsRef<[u8]> for SharedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
