//! Finds two members that have made different calls, and describes the difference.

use std::collections::BTreeMap;

use windlass_common::ids::WorkerId;
use windlass_common::wire::{Call, Chunk, Operation, Reject};

use super::Contribution;

/// Compares every contribution with that of the lowest rank.
pub(super) fn find(contributions: &BTreeMap<WorkerId, Contribution>) -> Option<Reject> {
    let (&first, Contribution { chunk: expected, .. }) = contributions.first_key_value()?;
    let (&second, other) = contributions.iter().find(|(_, own)| !is_same(&own.chunk, expected))?;
    let (first_call, second_call) =
        (describe(&expected.call, &other.chunk.call), describe(&other.chunk.call, &expected.call));
    Some(Reject::CallMismatch { first, first_call, second, second_call })
}

fn is_same(a: &Chunk, b: &Chunk) -> bool {
    let lengths = |chunk: &Chunk| Vec::from_iter(chunk.segments.iter().map(|segment| segment.elements));
    let reduced =
        |chunk: &Chunk| matches!(chunk.call.operation, Operation::Combine { .. }).then_some(chunk.opaque);
    a.call == b.call && lengths(a) == lengths(b) && reduced(a) == reduced(b)
}

/// The tag of a call, and if `other` has the same tag, what else sets it apart.
fn describe(call: &Call, other: &Call) -> String {
    let tag = &call.tag;
    let ranks = |workers: &[WorkerId]| Vec::from_iter(workers.iter().map(|worker| worker.0));
    match (&call.operation, &other.operation) {
        _ if *tag != other.tag => tag.clone(),
        _ if call.group != other.group => format!("{tag} in the group {:?}", ranks(&call.group.members)),
        (Operation::Mean { elements, tensors: Some(hash) }, Operation::Mean { elements: others, .. })
            if elements == others =>
        {
            format!("{tag} ({elements} elements, in tensors whose lengths have the hash {hash:016x})")
        }
        (Operation::Mean { elements, .. }, _) => format!("{tag} (a mean of {elements} elements)"),
        (Operation::Combine { bytes, .. }, _) => format!("{tag} (a reduction of {bytes} bytes)"),
        (Operation::UpdateRows, _) => format!("{tag} (an update of embedding tables)"),
        (Operation::Copy { bytes, .. }, _) => format!("{tag} (a copy of {bytes} bytes)"),
        (Operation::Gather { receivers: None }, _) => format!("{tag} (a gather to all workers)"),
        (Operation::Gather { receivers: Some(receivers) }, _) => {
            format!("{tag} (a gather to the workers {:?})", ranks(receivers))
        }
    }
}
