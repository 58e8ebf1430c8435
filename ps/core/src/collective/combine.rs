//! Decodes the contributions to a chunk, and reduces them.

use std::collections::BTreeMap;
use std::sync::Arc;

use windlass_common::blob::Blob;
use windlass_common::codec::Codec;
use windlass_common::ids::WorkerId;
use windlass_common::kernels::elementwise::{self, Element, Reduction};
use windlass_common::kernels::reduce::mean_by_weight;
use windlass_common::wire::{Chunk, Reject};

use super::Contribution;

/// Splits the payload of a checked chunk into its decoded elements and its opaque bytes. Elements in f32 are not
/// copied.
///
/// # Errors
/// If the payload has another length than the chunk announces, or no encoder produces it.
pub(crate) fn decode(chunk: &Chunk, payload: Blob, codec: Codec) -> Result<(Arc<Vec<f32>>, Blob), Reject> {
    let (expected, found) = (chunk.payload_bytes(), payload.len() as u64);
    if expected != found {
        return Err(Reject::WrongPayload { expected, found });
    }
    let (mut encoded, opaque) = payload.split_at(payload.len() - chunk.opaque.bytes as usize);
    if encoded.is_empty() && (!chunk.has_elements() || chunk.segments.is_empty()) {
        return Ok((Arc::default(), payload));
    }
    if codec == Codec::F32 {
        return Ok((Arc::clone(payload.words()), opaque.into()));
    }
    let (mut elements, mut start) = (vec![0.0; chunk.elements() as usize], 0);
    for segment in &chunk.segments {
        let (bytes, end) = (&encoded[..segment.bytes as usize], start + segment.elements as usize);
        let decoded = codec.decode(bytes, &mut elements[start..end]);
        decoded.map_err(|error| Reject::Undecodable { reason: error.to_string() })?;
        (encoded, start) = (&encoded[bytes.len()..], end);
    }
    Ok((Arc::new(elements), opaque.into()))
}

/// The reduction of the members' opaque bytes, which have equal lengths, in order of rank.
pub(super) fn tensors(
    contributions: &BTreeMap<WorkerId, Contribution>,
    element: Element,
    reduction: Reduction,
) -> Blob {
    let tensors = Vec::from_iter(contributions.values().map(|own| &*own.opaque));
    let len = tensors.first().map_or(0, |first| first.len());
    Blob::filled(len, |out| elementwise::reduce(element, reduction, &tensors, out))
}

/// The weighted mean in order of rank, encoded segment by segment; `None` if a contribution is flagged as not finite.
pub(super) fn mean(contributions: &BTreeMap<WorkerId, Contribution>, codec: Codec) -> Option<Blob> {
    let first = &contributions.values().next()?.chunk;
    let len = first.elements() as usize;
    let counted = || contributions.values().filter(|own| own.chunk.weight > 0.0);
    if counted().any(|own| !own.chunk.is_finite) {
        return None;
    }
    let terms: Vec<(&[f32], f64)> = counted().map(|own| (&own.elements[..len], own.chunk.weight)).collect();
    let mut mean = vec![0.0; len];
    mean_by_weight(&terms, &mut mean);
    if codec == Codec::F32 {
        return Some(Blob::from_words(mean, 4 * len));
    }
    let (mut encoded, mut segment_bytes, mut rest) = (Vec::new(), Vec::new(), &mean[..]);
    for segment in &first.segments {
        let (elements, later) = rest.split_at(segment.elements as usize);
        codec.encode_alone(elements, &mut segment_bytes);
        encoded.extend_from_slice(&segment_bytes);
        rest = later;
    }
    Some(encoded[..].into())
}
