//! Defines the messages to a shard, and those from a shard to its sessions and the coordinator.

use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use windlass_common::embedding::Tables;
use windlass_common::wire::Report;
use windlass_ps_core::SessionId;
use windlass_ps_core::shard::{Event, ExportKind, Reply, ShardImage};
use windlass_ps_core::store::{SharedSlice, Snapshot};
use windlass_transport::Connection;

use crate::connections::push_payload::Gradient;
use crate::shard::replica_log::NumberedEntry;

/// An answer that a session is to write.
#[derive(Debug)]
pub(crate) struct PendingReply {
    pub(crate) reply: Reply,
    /// If there is a receiver, the end of the frame waits for it. If its sender is dropped, the end is never
    /// sent.
    pub(crate) tail_released: Option<oneshot::Receiver<()>>,
}

impl From<Reply> for PendingReply {
    fn from(reply: Reply) -> Self {
        Self { reply, tail_released: None }
    }
}

/// An input for a shard.
pub(crate) enum ShardInput {
    /// Answers for this session go to `replies`. When that is full, the connection is closed.
    Attach { session: SessionId, replies: mpsc::Sender<PendingReply>, connection: Connection },
    /// An event for the core. A request in the queue comes with its permit.
    Event(Event<Gradient>, Option<OwnedSemaphorePermit>),
    /// The standby can be reached: entries of the replication log go there from now on.
    Replicate(mpsc::UnboundedSender<NumberedEntry>),
    /// The standby has applied all entries up to this number.
    Confirmed(u64),
    /// The standby is lost, for this reason.
    StandbyLost(String),
    /// Messages for the coordinator wait, and the shard's thread is to send them.
    Wake,
    /// The run is over.
    Stop,
}

/// A message from a shard to the coordinator.
#[derive(Debug)]
pub(crate) enum ShardMessage {
    Report(Report),
    /// The shard's part of a checkpoint, to be written.
    Image {
        checkpoint: u64,
        image: Box<ShardImage>,
    },
    Export {
        what: ExportKind,
        pieces: Vec<SharedSlice>,
    },
    Final {
        snapshot: Snapshot,
        tables: Tables,
        partial: u64,
    },
}
