//! Finds two members that have made different calls, and describes the difference.

use std::collections::BTreeMap;

use windlass_common::ids::WorkerId;
use windlass_common::wire::{Call, Chunk, CollectiveOp, Reject};

use super::ChunkContribution;

/// Compares every contribution with that of the lowest rank.
pub(super) fn find(contributions: &BTreeMap<WorkerId, ChunkContribution>) -> Option<Reject> {
    let (&first, ChunkContribution { chunk: expected, .. }) = contributions.first_key_value()?;
    let (&second, other) = contributions.iter().find(|(_, own)| !chunks_match(&own.chunk, expected))?;
    let described = |own: &Chunk, other: &Chunk| {
        let precisions =
            |chunk: &Chunk| Vec::from_iter(chunk.segments.iter().map(|segment| segment.precision));
        match own.call == other.call && precisions(own) != precisions(other) {
            true => format!("{} (with tensors of the types {:?})", own.call.tag, precisions(own)),
            false => describe(&own.call, &other.call),
        }
    };
    let (first_call, second_call) = (described(expected, &other.chunk), described(&other.chunk, expected));
    Some(Reject::CallMismatch { first, first_call, second, second_call })
}

fn chunks_match(a: &Chunk, b: &Chunk) -> bool {
    let reduced =
        |chunk: &Chunk| matches!(chunk.call.operation, CollectiveOp::Combine { .. }).then_some(chunk.opaque);
    a.call == b.call && a.has_segments_of(b) && reduced(a) == reduced(b)
}

/// Describes a call by its tag. If `other` has the same tag, adds the details that distinguish the two calls.
fn describe(call: &Call, other: &Call) -> String {
    let tag = &call.tag;
    let ranks = |workers: &[WorkerId]| Vec::from_iter(workers.iter().map(|worker| worker.0));
    match (&call.operation, &other.operation) {
        _ if *tag != other.tag => tag.clone(),
        _ if call.group != other.group => format!("{tag} in the group {:?}", ranks(&call.group.members)),
        (
            CollectiveOp::Mean { elements, tensors: Some(hash) },
            CollectiveOp::Mean { elements: others, .. },
        ) if elements == others => {
            format!("{tag} ({elements} elements, in tensors whose lengths have the hash {hash:016x})")
        }
        (CollectiveOp::Mean { elements, .. }, _) => format!("{tag} (a mean of {elements} elements)"),
        (CollectiveOp::Combine { bytes, .. }, _) => format!("{tag} (a reduction of {bytes} bytes)"),
        (CollectiveOp::UpdateRows, _) => format!("{tag} (an update of embedding tables)"),
        (CollectiveOp::Copy { bytes, .. }, _) => format!("{tag} (a copy of {bytes} bytes)"),
        (CollectiveOp::Gather { receivers: None }, _) => format!("{tag} (a gather to all workers)"),
        (CollectiveOp::Gather { receivers: Some(receivers) }, _) => {
            format!("{tag} (a gather to the workers {:?})", ranks(receivers))
        }
    }
}
