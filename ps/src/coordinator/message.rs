//! Lists the messages to the coordinator's thread, and from it to the task that started it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam::channel::{Sender, TrySendError};
use tokio::sync::mpsc;
use windlass_common::embedding::Tables;
use windlass_common::ids::ShardId;
use windlass_common::plan::Plan;
use windlass_common::records::StepTimeOverruns;
use windlass_common::wire::{Body, Envelope, InitialState, Profile, Replicas, Report, StopReason};
use windlass_ps_core::SessionId;
use windlass_ps_core::coordinator::Event;
use windlass_ps_core::shard::ExportKind;
use windlass_ps_core::store::SharedSlice;
use windlass_transport::Connection;

use crate::coordinator::run_counters::RunCounters;
use crate::shard::ShardHandle;

/// Messages that may wait for the coordinator's thread. Senders wait while there are as many.
pub(crate) const QUEUED_INPUTS_MAX: usize = 4096;
/// Messages that may wait for a control stream. The connection of a peer that takes no more is closed.
pub(crate) const QUEUED_OUTGOING_MAX: usize = 1024;

/// A message for a control stream with its envelope.
pub(crate) type OutgoingMessage = (Envelope, Body);

/// A message to the coordinator's thread.
pub(crate) enum CoordinatorInput {
    /// A control stream was opened, and messages for it go to `outgoing`. If its peer does not take them, the
    /// connection is closed.
    Attach { session: SessionId, outgoing: mpsc::Sender<OutgoingMessage>, connection: Connection },
    /// Send this message on a control stream.
    Send { session: SessionId, body: Body },
    /// Something for the coordinator's core.
    Event(Event),
    /// The observer of this control stream wants profiles.
    SubscribeProfiles(SessionId),
    /// What a worker or another server has measured.
    Profiles(Vec<Profile>),
    /// The emulated steps of a worker since its previous heartbeat.
    Overruns(StepTimeOverruns),
    /// A shard's part of the result, slice by slice in order. That of another server is empty here, since it has gone
    /// to the model file.
    FinalParameters { shard: ShardId, report: Report, values: Vec<SharedSlice>, tables: Tables },
    /// A shard's part of what a study exports.
    Export { shard: ShardId, what: ExportKind, pieces: Vec<SharedSlice> },
    /// A shard of this process.
    LocalShard { shard: ShardId, handle: ShardHandle },
}

/// How a lineage of the run ended.
#[derive(Debug)]
pub(crate) enum LineageEnd {
    Stop(StopReason),
    /// The run goes on in a new lineage: with counts from the copies that servers have, and without them from
    /// its last checkpoint.
    RollBack(Option<Box<RunCounters>>),
    /// The run starts again in a new lineage, with this plan.
    Redefine(Box<Plan>),
}

/// The replica placement of a lineage, and the state that its shards begin with.
#[derive(Debug)]
pub(crate) struct PlacedShards {
    pub(crate) placement: Vec<Replicas>,
    pub(crate) initial_state: InitialState,
    pub(crate) addresses: Vec<String>,
}

/// The replica placement, by which the reports of servers are checked. It is set before any server is told.
pub(crate) type SharedPlacement = Arc<OnceLock<Vec<Replicas>>>;

/// Sends a message to the coordinator's thread from an async task, and waits while the channel is full.
pub(crate) async fn send_input(inputs: &Sender<CoordinatorInput>, mut input: CoordinatorInput) {
    loop {
        match inputs.try_send(input) {
            Ok(()) | Err(TrySendError::Disconnected(_)) => return,
            Err(TrySendError::Full(unsent)) => input = unsent,
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

impl LineageEnd {
    /// The reason for closing all connections.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Stop(_) => "the run has ended",
            Self::RollBack(Some(_)) => "the run is failing over to the remaining replicas",
            Self::RollBack(None) => "the run is rolling back to its last checkpoint",
            Self::Redefine(_) => "the run is starting again with the script's model",
        }
    }
}
