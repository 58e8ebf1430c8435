//! Defines the messages to a shard, and those from a shard to its sessions and the coordinator.

use std::sync::Arc;

use bytes::Bytes;
use crossbeam::channel::{self, Receiver, Sender};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use windlass_common::embedding::Tables;
use windlass_common::ids::Sequence;
use windlass_common::wire::{PayloadSlice, Report};
use windlass_ps_core::SessionId;
use windlass_ps_core::shard::{Event, ExportKind, Reply, RoundPart, ShardImage};
use windlass_ps_core::store::{SharedSlice, Snapshot};
use windlass_transport::{Connection, bytes_of};

use crate::connections::push_payload::Gradient;
use crate::shard::replica_log::NumberedEntry;

/// A reply that is queued for writing to a session's stream.
#[derive(Debug)]
pub(crate) struct PendingReply {
    pub(crate) reply: Reply,
    /// If set, the end of the frame is withheld until this resolves. If its sender is dropped, the end is
    /// never sent.
    pub(crate) tail_released: Option<oneshot::Receiver<()>>,
    /// In a simulated run, receives the size of the parameters once they are encoded.
    pub(crate) size_sender: Option<Sender<u64>>,
}

impl From<Reply> for PendingReply {
    fn from(reply: Reply) -> Self {
        Self { reply, tail_released: None, size_sender: None }
    }
}

/// What a reply of the shard means for the request that is waiting on its stream.
#[derive(Debug)]
pub(crate) enum ReplyNote {
    /// The worker may go on from this push.
    Acknowledged(Sequence),
    /// The answer to a pull. Its size is known once the stream has encoded it.
    Parameters(Receiver<u64>),
    /// The result of a call's first chunk: the bytes of that chunk's reduction, and those of the members' whole data.
    FirstResult { reduced: u64, opaque: u64 },
    /// Any other reply that ends its request. Fetches count as wire bytes, but not as payload.
    Last { bytes: u64, is_payload: bool },
}

impl ReplyNote {
    /// Describes a reply that is about to be sent. Returns `None` if the worker continues to wait.
    pub(crate) fn of(pending: &mut PendingReply) -> Option<Self> {
        let last = |bytes: usize, is_payload| Self::Last { bytes: bytes as u64, is_payload };
        Some(match &pending.reply {
            Reply::Parameters { .. } => {
                let (sender, size) = channel::bounded(1);
                pending.size_sender = Some(sender);
                Self::Parameters(size)
            }
            Reply::Held { sequence, .. } | Reply::Settled { sequence, .. } => Self::Acknowledged(*sequence),
            Reply::ChunkResult { result, .. } if result.index == 0 => Self::FirstResult {
                reduced: result.mean_bytes.into(),
                opaque: result
                    .opaque
                    .iter()
                    .filter(|(_, size)| size.bytes > 0)
                    .map(|(_, size)| size.total)
                    .sum(),
            },
            Reply::Fetched { slices, state, .. } => {
                last(slices.iter().map(|slice| 4 * slice.len()).sum::<usize>() + state.part.len(), false)
            }
            Reply::Rows(rows) => last(4 * rows.len(), true),
            Reply::Finished { .. }
            | Reply::Rejected { .. }
            | Reply::CallFailed { .. }
            | Reply::Uploaded { .. }
            | Reply::Table(_) => last(0, false),
            _ => return None,
        })
    }
}

/// A message to a shard's executor.
pub(crate) enum ShardInput {
    /// Registers a session, whose replies are queued on `replies`. If that queue overflows, the connection is
    /// closed.
    Attach { session: SessionId, replies: mpsc::Sender<PendingReply>, connection: Connection },
    /// An event for the core. A queued request holds a permit, which bounds the number of queued requests.
    Event(Event<Gradient>, Option<OwnedSemaphorePermit>),
    /// The standby is reachable. Replication log entries are sent to this channel from now on.
    Replicate(mpsc::UnboundedSender<NumberedEntry>),
    /// The standby has applied all entries up to this number.
    Confirmed(u64),
    /// The standby is lost, for this reason.
    StandbyLost(String),
    /// Wakes the shard's thread to send pending messages to the coordinator.
    Wake,
    /// Stops the shard's thread, because the lineage has ended.
    Stop,
}

/// A message from a shard to the coordinator.
#[derive(Debug)]
pub(crate) enum ShardMessage {
    Report(Report),
    /// The shard of a simulated run has replied to a worker.
    Replied {
        session: SessionId,
        note: ReplyNote,
    },
    /// The shard's part of a checkpoint, to be written.
    Image {
        checkpoint: u64,
        image: Box<ShardImage>,
    },
    Export {
        what: ExportKind,
        pieces: Vec<SharedSlice>,
    },
    RoundPart(Option<RoundPart<Gradient>>),
    Final {
        snapshot: Snapshot,
        tables: Tables,
        partial: u64,
    },
}

/// Returns a shard's final report for a coordinator on another server, and its payload.
pub(crate) fn encoded_final_report(snapshot: &Snapshot, partial: u64) -> (Report, Vec<Bytes>) {
    let slices = Vec::from_iter(snapshot.changed_since(None, &[]));
    let pieces = Vec::from_iter(slices.iter().map(|(part, values)| (*part, &values[..])));
    let payload: Vec<Bytes> = match PayloadSlice::encode_exactly(&pieces) {
        Some(narrowed) => vec![narrowed.into()],
        None => slices.into_iter().map(|(_, values)| bytes_of(values)).collect(),
    };
    let payload_bytes = payload.iter().map(|bytes| bytes.len() as u64).sum();
    (
        Report::Final { version: snapshot.version, examples: snapshot.examples, partial, payload_bytes },
        payload,
    )
}

/// Returns a shard's final report, and its final parameters as slices in order.
pub(crate) fn final_report(snapshot: &Snapshot, partial: u64) -> (Report, Vec<Arc<Vec<f32>>>) {
    let values: Vec<_> = snapshot.changed_since(None, &[]).map(|(_, values)| values).collect();
    let payload_bytes = values.iter().map(|v| v.len() as u64 * 4).sum();
    let (version, examples) = (snapshot.version, snapshot.examples);
    (Report::Final { version, examples, partial, payload_bytes }, values)
}
