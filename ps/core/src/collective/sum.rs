//! Sums f32 contributions in a fixed order, reusing the buffer of the first contribution unless it is lent.
//!
//! If the plan groups the workers by node, each node's contributions are added in rank order, and then the
//! nodes' sums are added in node order. The result does not depend on whether a node's sum was computed by
//! that node's server or by the shard, because the shard also rounds a sum as the wire would have.

use std::collections::BTreeMap;
use std::sync::Arc;

use windlass_common::blob::Blob;
use windlass_common::codec::Codec;
use windlass_common::ids::WorkerId;
use windlass_common::kernels::reduce::{ScaledContribution, accumulate, scaled_mean};
use windlass_common::wire::{Chunk, CollectiveOp, NodeSum, Reject};

use super::{ChunkContribution, LentElements, combine};

/// One term of a weighted sum, with its weight.
type WeightedTerm = (Term, f32);

/// The elements of a term, possibly followed by other data.
#[derive(Debug)]
pub(super) enum Term {
    Owned(Arc<Vec<f32>>),
    Lent(LentElements),
}

impl Term {
    fn elements(&self) -> &[f32] {
        match self {
            Self::Owned(elements) => elements,
            Self::Lent(elements) => elements,
        }
    }
}

/// The sum that a node's server has sent in place of its workers' elements.
#[derive(Clone, Debug)]
pub(crate) struct PartialSum {
    /// The workers whose contributions are in the sum, in rank order.
    pub(super) members: Vec<WorkerId>,
    pub(super) elements: Arc<Vec<f32>>,
}

impl PartialSum {
    /// Decodes a checked sum from a payload of the right length.
    pub(crate) fn decode(sum: &NodeSum, payload: &Blob) -> Result<Self, Reject> {
        let form = NodeForm::of(sum.chunks.iter().map(|(.., chunk)| chunk));
        let elements = form.map(|form| form.decode(payload)).transpose()?.unwrap_or_default();
        Ok(Self { members: sum.chunks.iter().map(|&(worker, ..)| worker).collect(), elements })
    }
}

/// The form in which the sum of a node's chunks is sent. See [`NodeSum`].
pub(super) struct NodeForm<'a> {
    /// One of the chunks that have elements.
    chunk: &'a Chunk,
    /// The total weight of the chunks, if their mean is sent.
    divisor: Option<f32>,
}

impl<'a> NodeForm<'a> {
    /// Returns `None` if no chunk has a weight.
    pub(super) fn of(chunks: impl Iterator<Item = &'a Chunk> + Clone) -> Option<Self> {
        let chunk = chunks.clone().find(|chunk| size_and_weight(chunk).1 > 0.0)?;
        let total = || chunks.map(|chunk| chunk.weight).sum::<f64>() as f32;
        Some(Self { chunk, divisor: (!chunk.is_f32(Codec::Native)).then(total) })
    }

    /// Adds the terms of the chunks, and encodes the result.
    pub(super) fn encode(&self, terms: Vec<WeightedTerm>) -> Option<Blob> {
        let sum = add(terms, size_and_weight(self.chunk).0, self.divisor)?;
        Some(combine::encode(sum, self.chunk, Codec::Native))
    }

    fn decode(&self, payload: &Blob) -> Result<Arc<Vec<f32>>, Reject> {
        combine::decode_elements(self.chunk, payload, Codec::Native)
    }
}

/// The number of elements that a chunk contributes to a sum, and the chunk's weight.
pub(super) fn size_and_weight(chunk: &Chunk) -> (usize, f64) {
    match chunk.call.operation {
        CollectiveOp::Combine { .. } => (chunk.opaque.bytes as usize / 4, 1.0),
        _ => (chunk.elements() as usize, chunk.weight),
    }
}

/// Adds the first `len` elements of the terms in order. Returns `None` if there is no term.
pub(super) fn add(terms: Vec<WeightedTerm>, len: usize, divisor: Option<f32>) -> Option<Vec<f32>> {
    let mut terms = terms.into_iter();
    let (first, factor) = terms.next()?;
    let others = terms.as_slice().iter().map(|(term, factor)| (&term.elements()[..len], *factor));
    Some(match first {
        Term::Owned(first) => {
            let mut sum = Arc::unwrap_or_clone(first);
            sum.truncate(len);
            accumulate(&mut sum, factor, &Vec::from_iter(others), divisor);
            sum
        }
        Term::Lent(first) => {
            let all = std::iter::once((&first[..], factor)).chain(others);
            let (all, mut sum) =
                (all.map(|(values, scale)| ScaledContribution { values, scale }), vec![0.0; len]);
            scaled_mean(all, divisor.unwrap_or(1.0), &mut sum).expect("chunks are checked when they arrive");
            sum
        }
    })
}

/// Takes the elements out of the contributions, and returns those with a positive weight.
pub(super) fn take_terms<'a>(
    contributions: impl Iterator<Item = &'a mut ChunkContribution>,
) -> Vec<WeightedTerm> {
    let term = |own: &mut ChunkContribution| {
        let (_, weight) = size_and_weight(&own.chunk);
        let elements = match (own.lent.take(), &own.chunk.call.operation) {
            (Some(lent), _) => Term::Lent(lent),
            (None, CollectiveOp::Combine { .. }) => {
                Term::Owned(Arc::clone(std::mem::take(&mut own.opaque).words()))
            }
            (None, _) => Term::Owned(std::mem::take(&mut own.elements)),
        };
        (weight > 0.0).then_some((elements, weight as f32))
    };
    contributions.filter_map(term).collect()
}

/// Takes the elements out of the contributions, and returns one sum for each node with a positive weight.
pub(super) fn take_node_terms(
    contributions: &mut BTreeMap<WorkerId, ChunkContribution>,
    nodes: &[u32],
) -> Vec<WeightedTerm> {
    let term = |mut members: Vec<&mut ChunkContribution>| {
        let mut received = Vec::from_iter(members.iter_mut().filter_map(|own| own.partial_sum.take()));
        let terms = take_terms(members.iter_mut().map(|own| &mut **own));
        let form = NodeForm::of(members.iter().map(|own| &own.chunk))?;
        let sum = match received.pop() {
            Some(partial) => partial.elements,
            None => form.decode(&form.encode(terms)?).expect("an encoded sum is valid"),
        };
        Some((Term::Owned(sum), form.divisor.unwrap_or(1.0)))
    };
    by_node(contributions, nodes).filter_map(term).collect()
}

/// The contributions of each node, in rank order.
pub(super) fn by_node<'a>(
    contributions: &'a mut BTreeMap<WorkerId, ChunkContribution>,
    nodes: &[u32],
) -> impl Iterator<Item = Vec<&'a mut ChunkContribution>> {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for (worker, own) in contributions {
        by_node.entry(nodes.get(worker.index())).or_default().push(own);
    }
    by_node.into_values()
}

/// Finds a worker whose partial sum does not cover exactly the contributions of its node. This happens if a
/// member has abandoned the call and finished.
pub(super) fn find_outdated(
    contributions: &BTreeMap<WorkerId, ChunkContribution>,
    nodes: &[u32],
) -> Option<WorkerId> {
    let is_outdated = |(worker, own): &(&WorkerId, &ChunkContribution)| {
        let node = contributions.keys().filter(|other| nodes.get(other.index()) == nodes.get(worker.index()));
        own.partial_sum.as_ref().is_some_and(|partial| node.ne(&partial.members))
    };
    contributions.iter().find(is_outdated).map(|(&worker, _)| worker)
}
