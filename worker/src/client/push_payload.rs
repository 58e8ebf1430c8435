//! Holds what of a gradient on its way goes to each shard.

use std::sync::Arc;

use bytes::Bytes;
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::slice_map::{SliceMap, SliceRange};
use windlass_transport::bytes_of;
use windlass_worker_core::Payload;

use super::pieces::PieceMap;

/// A gradient on its way.
#[derive(Debug)]
pub(crate) struct PushPayload {
    payloads: Vec<Vec<Bytes>>,
}

impl PushPayload {
    /// A gradient that goes as it is, and is not copied.
    pub(crate) fn zero_copy(gradient: Arc<AlignedFloats>, slice_map: &SliceMap) -> Self {
        let bytes = bytes_of(gradient);
        let slice = |slice: &SliceRange| bytes.slice(slice.flat.start * 4..slice.flat.end * 4);
        Self {
            payloads: (0..slice_map.shards())
                .map(|shard| slice_map.shard_slices(shard).iter().map(slice).collect())
                .collect(),
        }
    }

    /// The same for the bytes of a gradient that is in pieces.
    pub(crate) fn from_pieces(pieces: &[Bytes], slice_map: &SliceMap) -> Self {
        let map = PieceMap::new(pieces.iter().map(Bytes::len));
        let locate = |slice: &SliceRange| map.locate(slice.flat.start * 4..slice.flat.end * 4);
        let shard_payload = |shard| {
            slice_map
                .shard_slices(shard)
                .iter()
                .flat_map(locate)
                .map(|(piece, range)| pieces[piece].slice(range))
                .collect()
        };
        Self { payloads: (0..slice_map.shards()).map(shard_payload).collect() }
    }

    /// The encoding of a gradient for each shard.
    pub(crate) fn encoded(payloads: Vec<Payload>) -> Self {
        let bytes = |payload| vec![Bytes::from_owner(SharedPayload(payload))];
        Self { payloads: payloads.into_iter().map(bytes).collect() }
    }

    /// A gradient whose slices have been encoded one by one, for each shard in order.
    pub(crate) fn from_slices(payloads: Vec<Vec<Bytes>>) -> Self {
        Self { payloads }
    }

    /// What goes to one shard, in pieces.
    pub(crate) fn payload(&self, shard: usize) -> &[Bytes] {
        &self.payloads[shard]
    }
}

/// An encoding that goes to the wire, and comes back when nobody reads it any more.
pub(crate) struct SharedPayload(pub(crate) Payload);

impl AsRef<[u8]> for SharedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
