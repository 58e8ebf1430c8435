//! Defines the messages to a shard, and those from a shard to its sessions and the coordinator.

use crossbeam::channel::Sender;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use windlass_common::embedding::Tables;
use windlass_common::wire::Report;
use windlass_ps_core::SessionId;
use windlass_ps_core::shard::{Event, ExportKind, Reply, RoundPart, ShardImage};
use windlass_ps_core::store::{SharedSlice, Snapshot};
use windlass_transport::Connection;

use crate::connections::push_payload::Gradient;
use crate::coordinator::gate::ReplyNote;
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
