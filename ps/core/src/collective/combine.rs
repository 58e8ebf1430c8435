//! Decodes the contributions to a chunk, and reduces them.

use std::collections::BTreeMap;
use std::sync::Arc;

use windlass_common::blob::{Blob, bytes_of_floats};
use windlass_common::codec::Codec;
use windlass_common::ids::WorkerId;
use windlass_common::kernels::elementwise::{self, ElementType, Reduction};
use windlass_common::plan::Codecs;
use windlass_common::wire::{Chunk, CollectiveOp, Reject, Segment};

use super::{ChunkContribution, sum};

/// Splits the payload of a validated chunk into its decoded elements and its opaque bytes. Elements in f32
/// are not copied.
///
/// # Errors
/// If the payload's length differs from the length that the chunk declares, or the payload is not a valid
/// encoding.
pub(crate) fn decode(chunk: &Chunk, payload: Blob, codec: Codec) -> Result<(Arc<Vec<f32>>, Blob), Reject> {
    let (expected, found) = (chunk.payload_bytes(), payload.len() as u64);
    if expected != found {
        return Err(Reject::WrongPayload { expected, found });
    }
    let (encoded, opaque) = payload.split_at(payload.len() - chunk.opaque.bytes as usize);
    if encoded.is_empty() && (!chunk.has_elements() || chunk.segments.is_empty()) {
        return Ok((Arc::default(), payload));
    }
    Ok((decode_elements(chunk, &payload, codec)?, opaque.into()))
}

/// Decodes the elements at the start of a payload that is long enough for the chunk's segments.
pub(super) fn decode_elements(chunk: &Chunk, payload: &Blob, codec: Codec) -> Result<Arc<Vec<f32>>, Reject> {
    if chunk.is_f32(codec) {
        return Ok(Arc::clone(payload.words()));
    }
    let (mut elements, mut start, mut encoded) = (vec![0.0; chunk.elements() as usize], 0, &payload[..]);
    for segment in &chunk.segments {
        let (bytes, end) = (&encoded[..segment.bytes as usize], start + segment.elements as usize);
        let decoded = codec.for_precision(segment.precision).decode(bytes, &mut elements[start..end]);
        decoded.map_err(|error| Reject::Undecodable { reason: error.to_string() })?;
        (encoded, start) = (&encoded[bytes.len()..], end);
    }
    Ok(Arc::new(elements))
}

/// Computes the result of a complete chunk, consuming the elements of its contributions. Returns `None` if a
/// contribution is flagged as not finite.
///
/// `nodes` holds the node of each worker, or is empty if the contributions are summed in rank order.
pub(super) fn reduce(
    contributions: &mut BTreeMap<WorkerId, ChunkContribution>,
    nodes: &[u32],
    codecs: Codecs,
) -> Option<Blob> {
    let first = &contributions.values().next()?.chunk;
    let (operation, (len, _)) = (&first.call.operation, sum::size_and_weight(first));
    let (codec, is_summable) = (operation.codecs(codecs).pull, operation.summable_elements().is_some());
    let total: f64 = contributions.values().map(|own| sum::size_and_weight(&own.chunk).1).sum();
    let divisor = match *operation {
        CollectiveOp::Combine { element: ElementType::F32, reduction: Reduction::Sum, .. } => None,
        CollectiveOp::Combine { element: ElementType::F32, reduction: Reduction::Mean, .. } => {
            Some(total as f32)
        }
        CollectiveOp::Combine { element, .. } if is_summable && !nodes.is_empty() => {
            return Some(sum_halves_by_node(contributions, nodes, element));
        }
        CollectiveOp::Combine { element, reduction, .. } => {
            return Some(reduce_tensors(contributions.values().map(|own| &own.opaque), element, reduction));
        }
        _ => Some(total as f32),
    };
    if contributions.values().any(|own| own.chunk.weight > 0.0 && !own.chunk.is_finite) {
        return None;
    }
    let result = if is_summable && !nodes.is_empty() {
        sum::add(sum::take_node_terms(contributions, nodes), len, divisor)
    } else {
        match <[_; 1]>::try_from(sum::take_terms(contributions.values_mut())) {
            // Multiplying by the weight and dividing by it would round twice.
            Ok([(only, _)]) => sum::add(vec![(only, 1.0)], len, None),
            Err(terms) => sum::add(terms, len, divisor),
        }
    };
    Some(encode(result.unwrap_or_else(|| vec![0.0; len]), &contributions.values().next()?.chunk, codec))
}

/// Adds half-precision tensors in the order of [`sum`], and rounds the sum of each node to their type.
fn sum_halves_by_node(
    contributions: &mut BTreeMap<WorkerId, ChunkContribution>,
    nodes: &[u32],
    element: ElementType,
) -> Blob {
    let sum_of_node = |members: Vec<&mut ChunkContribution>| match members
        .iter()
        .find_map(|own| own.partial_sum.as_ref())
    {
        Some(sum) => bytes_of_floats(&sum.elements)[..members[0].chunk.opaque.bytes as usize].into(),
        None => reduce_tensors(members.iter().map(|own| &own.opaque), element, Reduction::Sum),
    };
    let sums = Vec::from_iter(sum::by_node(contributions, nodes).map(sum_of_node));
    reduce_tensors(sums.iter(), element, Reduction::Sum)
}

/// Reduces tensors of the same length elementwise, in their order.
pub(super) fn reduce_tensors<'a>(
    tensors: impl Iterator<Item = &'a Blob>,
    element: ElementType,
    reduction: Reduction,
) -> Blob {
    let tensors = Vec::from_iter(tensors.map(|tensor| &tensor[..]));
    let len = tensors.first().map_or(0, |first| first.len());
    Blob::filled(len, |out| elementwise::reduce(element, reduction, &tensors, out))
}

/// Encodes the mean of a chunk, in the chunk's segments.
pub(super) fn encode(mean: Vec<f32>, chunk: &Chunk, codec: Codec) -> Blob {
    if chunk.is_f32(codec) {
        let bytes = 4 * mean.len();
        return Blob::from_words(mean, bytes);
    }
    let bytes = |segment: &Segment| {
        codec.for_precision(segment.precision).bytes_max(segment.elements.into()) as usize
    };
    Blob::filled(chunk.segments.iter().map(bytes).sum(), |mut out| {
        let mut rest = &mean[..];
        for segment in &chunk.segments {
            let elements = rest.split_off(..segment.elements as usize).expect("the mean has every segment");
            let encoded =
                out.split_off_mut(..bytes(segment)).expect("the payload has room for every segment");
            codec.for_precision(segment.precision).encode_piece(elements, 0, elements.len(), encoded);
        }
    })
}
