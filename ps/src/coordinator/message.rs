//! Defines the messages sent to the coordinator thread, and those that it sends to the task that started it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use crossbeam::channel::{Sender, TrySendError};
use tokio::sync::mpsc;
use windlass_common::embedding::Tables;
use windlass_common::ids::{ShardId, Step, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::records::{Milestone, ReleasedSum, StepTimeOverruns};
use windlass_common::wire::{
    Body, Envelope, InitialState, Profile, Replicas, Report, ServerMeter, Stamp, StopReason,
};
use windlass_ps_core::SessionId;
use windlass_ps_core::coordinator::{Aggregated, Event};
use windlass_ps_core::shard::{ExportKind, RoundPart};
use windlass_ps_core::store::SharedSlice;
use windlass_transport::Connection;

use crate::connections::push_payload::Gradient;
use crate::coordinator::gate::HeldInput;
use crate::coordinator::run_counters::RunCounters;
use crate::shard::ShardHandle;
use crate::shard::message::{ReplyNote, ShardMessage, final_report};

/// The capacity of the coordinator thread's input queue. Senders wait while it is full.
pub(crate) const QUEUED_INPUTS_MAX: usize = 4096;
/// The capacity of a control stream's outgoing queue. If it overflows, the peer's connection is closed.
pub(crate) const QUEUED_OUTGOING_MAX: usize = 1024;

/// A message for a control stream with its envelope.
pub(crate) type OutgoingMessage = (Envelope, Body);

/// A message to the coordinator's thread.
pub(crate) enum CoordinatorInput {
    /// Registers a new control stream, whose messages are queued on `outgoing`. If the peer stops reading
    /// them, the connection is closed.
    Attach { session: SessionId, outgoing: mpsc::Sender<OutgoingMessage>, connection: Connection },
    /// Send this message on a control stream.
    Send { session: SessionId, body: Body },
    /// An event for the coordinator core.
    Event(Event),
    /// A worker's request in a simulated run, which waits for its turn.
    Held { worker: WorkerId, stamp: Option<Stamp>, input: HeldInput },
    /// The shard of a simulated run has replied on this stream.
    Replied { session: SessionId, note: ReplyNote },
    /// Subscribes the observer on this control stream to profiles.
    SubscribeProfiles(SessionId),
    /// Timing profiles from a worker or another server.
    Profiles(Vec<Profile>),
    /// The overruns of a worker's emulated step time since its previous heartbeat.
    Overruns(StepTimeOverruns),
    /// A worker's script has reached a milestone.
    Milestone(WorkerId, Milestone),
    /// An observer wants the traffic so far in the event log.
    ReadTraffic,
    /// The counters of the server on this control stream.
    TrafficRead { session: SessionId, meter: ServerMeter },
    /// A shard's final parameters, as slices in order. For a shard on another server they are empty here,
    /// because they have already been passed to the model file.
    FinalParameters { shard: ShardId, report: Report, values: Vec<SharedSlice>, tables: Tables },
    /// A shard's part of a study's export.
    Export { shard: ShardId, what: ExportKind, pieces: Vec<SharedSlice> },
    /// A shard's part of the round that the aggregator is to finish, unless one of its pushes has become void.
    RoundPart { shard: ShardId, part: Option<RoundPart<Gradient>> },
    /// The aggregator asks to log that it reveals a result of this round.
    Release { round: Step, sum: Option<ReleasedSum>, done: Sender<std::io::Result<()>> },
    /// The aggregator's result, and its state after that.
    Aggregated { result: Result<Aggregated, String>, state: Bytes },
    /// Registers a shard that runs in this process.
    LocalShard { shard: ShardId, handle: ShardHandle },
}

impl CoordinatorInput {
    /// Converts a message from a shard of this process.
    pub(crate) fn from_shard(shard: ShardId, message: ShardMessage) -> Self {
        match message {
            ShardMessage::Report(report) => Self::Event(Event::Report { shard, report }),
            ShardMessage::Replied { session, note } => Self::Replied { session, note },
            ShardMessage::Image { .. } => unreachable!("images go directly to the checkpoint writer"),
            ShardMessage::Export { what, pieces } => Self::Export { shard, what, pieces },
            ShardMessage::RoundPart(part) => Self::RoundPart { shard, part },
            ShardMessage::Final { snapshot, tables, partial } => {
                let (report, values) = final_report(&snapshot, partial);
                Self::FinalParameters { shard, report, values, tables }
            }
        }
    }
}

impl From<Event> for CoordinatorInput {
    fn from(event: Event) -> Self {
        Self::Event(event)
    }
}

/// How a lineage of the run ended.
#[derive(Debug)]
pub(crate) enum LineageEnd {
    Stop(StopReason),
    /// The run continues in a new lineage. If counters are given, it fails over to the servers' replicas.
    /// Otherwise it resumes from the last checkpoint.
    RollBack(Option<Box<RunCounters>>),
    /// The run starts again in a new lineage, with this plan.
    Redefine(Box<Plan>),
}

/// The replica placement of a lineage, and the state that its shards begin with.
#[derive(Debug)]
pub(crate) struct PlacedShards {
    /// The primary and standby server of each shard.
    pub(crate) placement: Vec<Replicas>,
    pub(crate) initial_state: InitialState,
    /// The address of each server, indexed by server ID. Empty if the run has no standbys.
    pub(crate) addresses: Vec<String>,
}

/// The replica placement that server reports are validated against. It is set before it is announced to any
/// server.
pub(crate) type SharedPlacement = Arc<OnceLock<Vec<Replicas>>>;

/// Sends a message to the coordinator's thread from an async task, and waits while the channel is full.
pub(crate) async fn send_input(inputs: &Sender<CoordinatorInput>, input: impl Into<CoordinatorInput>) {
    let mut input = input.into();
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
