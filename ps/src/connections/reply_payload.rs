//! Encodes a shard's replies as frames.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use windlass_common::codec::Patch;
use windlass_common::ids::ClientId;
use windlass_common::wire::{Body, Codec, PullReply};
use windlass_ps_core::residuals::Residual;
use windlass_ps_core::shard::Reply;
use windlass_ps_core::store::{EncodedBytes, PulledSlice, SliceEncoding, WireSlice};
use windlass_transport::{GAP_BYTES_MIN, SparsePayload, Target, bytes_of};

/// After copying a slice of this size, a stream lets the others of its thread run.
const YIELD_BYTES_MIN: usize = 1 << 20;

/// The payload of a shard's reply.
pub(crate) enum ReplyPayload {
    Whole(Vec<Bytes>),
    /// The parameters, omitting the ranges that the worker already has.
    Changes(SparsePayload),
    /// This many bytes of parameters that have been written to the worker's memory.
    InTargets(usize),
}

impl ReplyPayload {
    pub(crate) fn sent_bytes(&self) -> u64 {
        let chunks = match self {
            Self::Whole(chunks) => chunks,
            Self::Changes(payload) => payload.chunks(),
            Self::InTargets(bytes) => return *bytes as u64,
        };
        chunks.iter().map(|chunk| chunk.len() as u64).sum()
    }

    /// Writes parameters to the worker's memory, if it has lent a target for each of their slices.
    pub(crate) async fn into_targets(self, body: &Body, targets: &BTreeMap<u32, Target>) -> Self {
        let (Body::Parameters(reply), Self::Whole(slices)) = (body, &self) else { return self };
        let fitting = reply.parts.iter().zip(slices).map(|(part, bytes)| {
            targets.get(&part.slice).filter(|target| target.fits(bytes)).zip(Some(bytes))
        });
        let writes = fitting.collect::<Option<Vec<_>>>();
        let Some(writes) = writes.filter(|writes| !writes.is_empty() && writes.len() == slices.len()) else {
            return self;
        };
        for (target, bytes) in writes {
            target.write(bytes);
            if bytes.len() >= YIELD_BYTES_MIN {
                tokio::task::yield_now().await;
            }
        }
        Self::InTargets(self.sent_bytes() as usize)
    }
}

/// Encodes a client's residual for a worker, without copying its elements.
pub(crate) fn encode_residual((client, residual): (ClientId, Residual)) -> (Body, ReplyPayload) {
    let payload_bytes = 4 * residual.len() as u64;
    (Body::RestoreResidual { client, payload_bytes }, ReplyPayload::Whole(vec![bytes_of(residual)]))
}

/// Encodes the reply to an embedding lookup.
pub(crate) fn encode_rows(rows: Vec<f32>) -> (Body, Vec<Bytes>) {
    (Body::Rows { payload_bytes: 4 * rows.len() as u64 }, vec![bytes_of(Arc::new(rows))])
}

/// Encodes any reply other than a residual.
///
/// Parameters are not copied: the payload refers to the shard's own buffers, or to bytes that were encoded
/// during the update or for the first pull. If `may_have_gaps` is set, ranges that the worker already has may
/// be omitted. `held` is how long the request has waited on this server.
pub(crate) fn encode(
    reply: Reply,
    codec: Codec,
    may_have_gaps: bool,
    held: Duration,
) -> (Body, ReplyPayload) {
    let held_us = u64::try_from(held.as_micros()).unwrap_or(u64::MAX);
    let body = match reply {
        Reply::Held { sequence, step, has_new_clients } => Body::Held { sequence, step, has_new_clients },
        Reply::Settled { sequence, outcome } => Body::Settled { sequence, outcome },
        Reply::CollectResiduals { checkpoint, next, all } => Body::CollectResiduals { checkpoint, next, all },
        Reply::RestoreResidual { .. } => {
            unreachable!("residuals are encoded separately, one frame per client")
        }
        Reply::ChunkResult { .. }
        | Reply::CallFailed { .. }
        | Reply::Table(_)
        | Reply::Uploaded { .. }
        | Reply::Fetched { .. } => {
            unreachable!("only a stream of calls gets this reply")
        }
        Reply::Rows(rows) => {
            let (body, payload) = encode_rows(rows);
            return (body, ReplyPayload::Whole(payload));
        }
        Reply::Finished { examples } => Body::Finished { examples, held_us },
        Reply::KeepAlive => Body::Alive,
        Reply::Waiting { step, wait } => Body::Waiting { step, wait },
        Reply::Rejected { sequence, reason } => Body::Rejected { sequence, reason },
        Reply::SnapshotPending { point, position } => Body::NotReached { point, position },
        Reply::NoSnapshot { next } => Body::NoSnapshot { next },
        Reply::Parameters { step, snapshot, have, slices, clients, in_place } => {
            let (mut parts, mut payload) = (Vec::new(), Vec::new());
            let mut unchanged: Vec<Vec<_>> = Vec::new();
            if Patch::for_codec(codec).is_some() {
                let mut shared: Vec<Bytes> = Vec::new();
                for (part, sent) in snapshot.pulled_slices_since(have, &slices) {
                    parts.push(part);
                    match sent {
                        PulledSlice::Whole(values) => payload.push(bytes_of(values)),
                        PulledSlice::Patches(patches, range) => {
                            if shared.is_empty() {
                                let bytes =
                                    |patch: &EncodedBytes| Bytes::from_owner(PatchOwner(Arc::clone(patch)));
                                shared.extend(patches.iter().map(bytes));
                            }
                            payload.extend(shared.iter().map(|patch| patch.slice(range.clone())));
                        }
                    }
                }
            } else {
                let cached_base = snapshot.known_version(have).filter(|_| in_place && may_have_gaps);
                for (part, values) in snapshot.encoded_since(have, &slices, codec) {
                    parts.push(part);
                    unchanged.push(
                        cached_base
                            .into_iter()
                            .flat_map(|cached_base| {
                                values.unchanged_ranges(cached_base, part.codec(codec), GAP_BYTES_MIN)
                            })
                            .collect(),
                    );
                    payload.push(match values {
                        WireSlice::Raw(values, _) => bytes_of(values),
                        WireSlice::Encoded(encoding) => Bytes::from_owner(EncodingOwner(encoding)),
                    });
                }
            }
            let payload_bytes = payload.iter().map(|b: &Bytes| b.len() as u64).sum();
            let values = PullReply {
                step,
                version: snapshot.version,
                examples: snapshot.examples,
                pushes: snapshot.pushes,
                updated_at_us: snapshot.updated_at.0,
                held_us,
                clients,
                codec,
                parts,
                payload_bytes,
            };
            if unchanged.iter().all(Vec::is_empty) {
                return (Body::Parameters(values), ReplyPayload::Whole(payload));
            }
            let mut changes = SparsePayload::default();
            payload.iter().zip(unchanged).for_each(|(bytes, unchanged)| changes.push(bytes, unchanged));
            return (Body::Parameters(values), ReplyPayload::Changes(changes));
        }
    };
    (body, ReplyPayload::Whole(Vec::new()))
}

/// Owns encoded parameters while they are being sent. They may outlive their version.
struct EncodingOwner(Arc<SliceEncoding>);

impl AsRef<[u8]> for EncodingOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

/// Owns a patch while it is sent. It may outlive its version.
struct PatchOwner(EncodedBytes);

impl AsRef<[u8]> for PatchOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
