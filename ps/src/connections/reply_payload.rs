//! Encodes the answers of a shard as frames.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use windlass_common::codec::Patch;
use windlass_common::ids::ClientId;
use windlass_common::wire::{Body, Codec, Values};
use windlass_ps_core::residuals::Residual;
use windlass_ps_core::shard::Reply;
use windlass_ps_core::store::{Encoded, Encoding, SentSlice, WireValues};
use windlass_transport::{GAP_MIN, SparsePayload, bytes_of};

/// The payload of an answer.
pub(crate) enum Payload {
    Whole(Vec<Bytes>),
    /// Values without those that the worker has already.
    Changes(SparsePayload),
}

/// Encodes the residual of a client for a worker. Its values are not copied.
pub(crate) fn recall((client, residual): (ClientId, Residual)) -> (Body, Payload) {
    let payload_bytes = 4 * residual.len() as u64;
    (Body::RestoreResidual { client, payload_bytes }, Payload::Whole(vec![bytes_of(residual)]))
}

/// Encodes the answer to a lookup.
pub(crate) fn encode_rows(rows: Vec<f32>) -> (Body, Vec<Bytes>) {
    (Body::Rows { payload_bytes: 4 * rows.len() as u64 }, vec![bytes_of(Arc::new(rows))])
}

/// Encodes an answer other than a residual. Values are not copied: the payload refers to the shard's own
/// buffers, or to bytes that were encoded with the update or for the first worker that asked. If
/// `may_have_gaps` is set, values that the worker has already may be left out. `held` is how long the request
/// has waited at this server.
pub(crate) fn encode(reply: Reply, codec: Codec, may_have_gaps: bool, held: Duration) -> (Body, Payload) {
    let held_us = u64::try_from(held.as_micros()).unwrap_or(u64::MAX);
    let body = match reply {
        Reply::Held { sequence, step } => Body::Held { sequence, step },
        Reply::Settled { sequence, outcome } => Body::Settled { sequence, outcome },
        Reply::CollectResiduals { checkpoint, next, all } => Body::CollectResiduals { checkpoint, next, all },
        Reply::RestoreResidual { .. } => unreachable!("it is as many frames as there are clients"),
        Reply::ChunkResult { .. }
        | Reply::CallFailed { .. }
        | Reply::Table(_)
        | Reply::Uploaded { .. }
        | Reply::Fetched { .. } => {
            unreachable!("only a stream of calls gets this reply")
        }
        Reply::Rows(rows) => {
            let (body, payload) = encode_rows(rows);
            return (body, Payload::Whole(payload));
        }
        Reply::Finished { examples } => Body::Finished { examples, held_us },
        Reply::Alive => Body::Alive,
        Reply::Waiting { step, wait } => Body::Waiting { step, wait },
        Reply::Rejected { sequence, reason } => Body::Rejected { sequence, reason },
        Reply::NotReached { point, position } => Body::NotReached { point, position },
        Reply::NoSnapshot { next } => Body::NoSnapshot { next },
        Reply::Values { step, snapshot, have, slices, clients, in_place } => {
            let (mut parts, mut payload) = (Vec::new(), Vec::new());
            let mut same: Vec<Vec<_>> = Vec::new();
            if Patch::of(codec).is_some() {
                let mut shared: Vec<Bytes> = Vec::new();
                for (part, sent) in snapshot.sent_since(have, &slices) {
                    parts.push(part);
                    match sent {
                        SentSlice::Whole(values) => payload.push(bytes_of(values)),
                        SentSlice::Patches(patches, place) => {
                            if shared.is_empty() {
                                let bytes = |patch: &Encoded| Bytes::from_owner(Shared(Arc::clone(patch)));
                                shared.extend(patches.iter().map(bytes));
                            }
                            payload.extend(shared.iter().map(|patch| patch.slice(place.clone())));
                        }
                    }
                }
            } else {
                let has = snapshot.known(have).filter(|_| in_place && may_have_gaps);
                for (part, values) in snapshot.on_wire_since(have, &slices, codec) {
                    parts.push(part);
                    same.push(
                        has.into_iter().flat_map(|has| values.same_since(has, codec, GAP_MIN)).collect(),
                    );
                    payload.push(match values {
                        WireValues::Values(values, _) => bytes_of(values),
                        WireValues::Bytes(encoding) => Bytes::from_owner(Written(encoding)),
                    });
                }
            }
            let payload_bytes = payload.iter().map(|b: &Bytes| b.len() as u64).sum();
            let values = Values {
                step,
                version: snapshot.version,
                examples: snapshot.examples,
                pushes: snapshot.pushes,
                at_us: snapshot.made.0,
                held_us,
                clients,
                codec,
                parts,
                payload_bytes,
            };
            if same.iter().all(Vec::is_empty) {
                return (Body::Values(values), Payload::Whole(payload));
            }
            let mut changes = SparsePayload::default();
            payload.iter().zip(same).for_each(|(bytes, same)| changes.push(bytes, same));
            return (Body::Values(values), Payload::Changes(changes));
        }
    };
    (body, Payload::Whole(Vec::new()))
}

/// Owns encoded values while they are sent. They may outlive their version.
struct Written(Arc<Encoding>);

impl AsRef<[u8]> for Written {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

/// Owns a patch while it is sent. It may outlive its version.
struct Shared(Encoded);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
