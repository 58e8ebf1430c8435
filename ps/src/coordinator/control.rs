//! Serves the control stream of one worker, server or observer.

use std::sync::Arc;

use crossbeam::channel::Sender;
use parking_lot::Mutex;
use rkyv::util::AlignedVec;
use tokio::sync::mpsc;
use windlass_common::embedding::Tables;
use windlass_common::ids::ServerId;
use windlass_common::ids::ShardId;
use windlass_common::plan::Plan;
use windlass_common::recorder::spans_max;
use windlass_common::wire::{
    Body, ControlRequest, HEADER_BYTES_MAX, Header, PayloadSlice, Profile, ProfileSource, Reject, Report,
    check_metrics,
};
use windlass_ps_core::SessionId;
use windlass_ps_core::coordinator::{Event, ReplicaInfo};
use windlass_transport::{Connection, FrameReceiver, FrameSender, Priority, Role};

use crate::connections::error::SessionError;
use crate::connections::permissions::{check_site, forbidden};
use crate::connections::push_payload::read_elements;
use crate::connections::secure_stream::Lobby;
use crate::coordinator::final_model::{FinalModel, ModelPiece};
use crate::coordinator::gate::HeldInput;
use crate::coordinator::message::{
    CoordinatorInput, OutgoingMessage, QUEUED_OUTGOING_MAX, SharedPlacement, send_input,
};
use crate::runtime::run_blocking;

/// The maximum size of a message to the coordinator. It does not apply to servers, which also send embedding
/// table blocks.
const CONTROL_BYTES_MAX: usize = 1 << 20;

/// The number of final parameters read at a time. After each piece, the coordinator is notified that the
/// transfer is still in progress.
const RESULT_PIECE_FLOATS: u64 = 1 << 18;

/// The state that all control sessions share.
pub(crate) struct ControlContext {
    pub(crate) plan: Plan,
    /// The input queue of the coordinator thread.
    pub(crate) inputs: Sender<CoordinatorInput>,
    /// A guard that each control stream holds a clone of until it has finished writing. It is taken when the
    /// run ends.
    pub(crate) flush_guard: Mutex<Option<mpsc::Sender<()>>>,
    /// The primary and standby server of each shard, once they have been saved.
    pub(crate) placement: SharedPlacement,
    pub(crate) final_model: Arc<FinalModel>,
    /// The checkpoints, which other servers may read and write through this one.
    pub(crate) store: Arc<dyn windlass_checkpoint::Store>,
    /// Where the sites wait for secure aggregation, if the run uses it.
    pub(crate) lobby: Option<Arc<Lobby>>,
}

/// Serves a control stream until it ends. `first` is its first frame, which has been read.
pub(crate) async fn serve(
    session: SessionId,
    control: Arc<ControlContext>,
    connection: Connection,
    (sender, receiver): (FrameSender, FrameReceiver),
    first: Header,
) -> Result<(), SessionError> {
    let (outgoing, queue) = mpsc::channel(QUEUED_OUTGOING_MAX);
    sender.set_priority(Priority::High);
    tokio::spawn(write_messages(sender, queue, control.flush_guard.lock().clone()));
    let peer = connection.peer();
    let attach = CoordinatorInput::Attach { session, outgoing, connection: connection.clone() };
    send_input(&control.inputs, attach).await;
    let mut reader =
        ControlReader { control: &control, session, peer, connection, receiver, header: AlignedVec::new() };
    let result = reader.run(first).await;
    let why = match &result {
        Ok(()) => "it closed its control stream".to_owned(),
        Err(error) => error.to_string(),
    };
    if let Err(SessionError::Rejected(reason)) = &result {
        let body = Body::ControlRejected(reason.clone());
        send_input(&control.inputs, CoordinatorInput::Send { session, body }).await;
    }
    if result.as_ref().is_err_and(SessionError::is_withdrawal) {
        send_input(&control.inputs, Event::WorkerWithdrew { session, reason: why.clone() }).await;
    }
    let is_timeout = result.as_ref().is_err_and(SessionError::is_idle_timeout);
    send_input(&control.inputs, Event::SessionLost { session, reason: why, is_timeout }).await;
    result
}

/// Reads and validates the messages on a control stream, and forwards them to the coordinator.
struct ControlReader<'a> {
    /// The state that all control sessions share.
    control: &'a ControlContext,
    session: SessionId,
    /// The role in the peer's certificate.
    peer: Role,
    connection: Connection,
    receiver: FrameReceiver,
    /// A reusable buffer for frame headers.
    header: AlignedVec<16>,
}

impl ControlReader<'_> {
    async fn run(&mut self, first: Header) -> Result<(), SessionError> {
        self.handle_message(first).await?;
        let limit =
            if let Role::Server(_) = self.connection.peer() { HEADER_BYTES_MAX } else { CONTROL_BYTES_MAX };
        while let Some(bytes) = self.receiver.header(limit, &mut self.header).await? {
            let header = Header::decode(bytes).map_err(SessionError::malformed)?;
            self.handle_message(header).await?;
        }
        Ok(())
    }

    /// Handles a message, if the peer's certificate allows it.
    async fn handle_message(&mut self, Header { body, stamp, .. }: Header) -> Result<(), SessionError> {
        let (session, inputs) = (self.session, &self.control.inputs);
        let stamp = stamp.filter(|_| self.control.plan.is_simulated());
        if self.control.plan.study.is_some() {
            check_site(self.peer, &body)?;
        }
        if let Body::Metrics { metrics, .. }
        | Body::Ask { question: ControlRequest::Validated { metrics, .. }, .. } = &body
        {
            check_metrics(metrics).map_err(SessionError::malformed)?;
        }
        let event = match (body, self.peer) {
            (Body::JoinWorker { process, is_loading }, Role::Worker(worker)) => {
                Event::WorkerJoined { session, worker, process, is_loading }
            }
            (Body::Starting, Role::Worker(worker)) => Event::WorkerStarting { session, worker },
            (Body::Starting, Role::Server(_)) => Event::ServerLoading,
            (Body::Loaded, Role::Worker(_)) => Event::WorkerLoaded { session },
            (Body::Heartbeat { step, local_steps, traffic, profile, overruns }, Role::Worker(_)) => {
                self.forward_profiles(vec![*profile]).await?;
                if !overruns.is_empty() {
                    send_input(inputs, CoordinatorInput::Overruns(overruns)).await;
                }
                Event::Heartbeat { session, step, local_steps, traffic }
            }
            (Body::Metrics { step, local_examples, metrics }, Role::Worker(_)) => {
                Event::Metrics { session, step, local_examples, metrics }
            }
            (Body::ReadTraffic, Role::Observer) => {
                send_input(inputs, CoordinatorInput::ReadTraffic).await;
                return Ok(());
            }
            (Body::TrafficRead(meter), Role::Server(_)) => {
                send_input(inputs, CoordinatorInput::TrafficRead { session, meter }).await;
                return Ok(());
            }
            (Body::Exited { worker, process, exit_status: exit_reason }, Role::Observer) => {
                Event::WorkerExited { session, worker, process, exit_reason }
            }
            (Body::Ask { number, question }, Role::Worker(worker)) => {
                if let (ControlRequest::Reached(milestone), None) = (&question, stamp) {
                    send_input(inputs, CoordinatorInput::Milestone(worker, milestone.clone())).await;
                }
                Event::WorkerRequest { session, number, question }
            }
            (Body::Rank(notice), Role::Worker(_)) => Event::RankNotice { session, notice },
            (Body::Done, Role::Worker(_)) => Event::WorkerDone { session },
            (Body::Leave(report), Role::Worker(_)) => Event::WorkerLeft { session, report },
            (Body::Dropped { client, step }, Role::Worker(_)) => {
                Event::ClientDropped { session, client, step }
            }
            (Body::NonFinite { client, step }, Role::Worker(_)) => {
                Event::NonFiniteUpdate { session, client, step }
            }
            (Body::Checkpoint, Role::Observer) => Event::CheckpointRequested { session },
            (Body::Drain { server }, Role::Observer) => Event::Drain { session, server },
            (Body::Conclude, Role::Observer) => Event::EarlyStopRequested { session },
            (Body::Observe, Role::Observer) => Event::ObserverJoined { session },
            (Body::Watch, Role::Observer | Role::Viewer(_)) => Event::WatcherJoined { session },
            (Body::WatchProfiles, Role::Observer | Role::Viewer(_)) => {
                send_input(inputs, CoordinatorInput::SubscribeProfiles(session)).await;
                Event::WatcherJoined { session }
            }
            (Body::Profiles(profiles), Role::Server(_)) => return self.forward_profiles(profiles).await,
            (Body::JoinServer { address, port, copies }, Role::Server(server)) => {
                let copies: Result<Vec<ReplicaInfo>, _> =
                    copies.iter().map(|copy| serde_json::from_str(copy)).collect();
                let copies = copies.map_err(|error| {
                    SessionError::malformed(format!("invalid description of a shard copy: {error}"))
                })?;
                let observed_address = std::net::SocketAddr::new(self.connection.remote_address().ip(), port);
                let address = address.unwrap_or_else(|| observed_address.to_string());
                Event::ServerJoined { session, server, address, copies }
            }
            (Body::Report { shard, report }, Role::Server(server)) => {
                self.check_primary(server, shard)?;
                if let Report::Final { payload_bytes, .. } = report {
                    self.receive_result(shard, payload_bytes).await?;
                    let (values, tables) = (Vec::new(), Tables::default());
                    send_input(inputs, CoordinatorInput::FinalParameters { shard, report, values, tables })
                        .await;
                    return Ok(());
                }
                Event::Report { shard, report }
            }
            (Body::TableBlock { shard, table, block }, Role::Server(server)) => {
                self.check_primary(server, shard)?;
                let added = run_blocking(|| self.control.final_model.tables.lock().add(shard, table, block));
                added.map_err(|reason| Reject::InvalidRows { reason })?;
                Event::ResultArriving
            }
            (Body::ServerReport(meter), Role::Server(server)) => Event::ServerMetrics { server, meter },
            (Body::Abort { reason, kind }, Role::Worker(worker)) => {
                Event::Abort { session: Some(session), reason: format!("{worker}: {reason}"), kind }
            }
            (Body::Abort { reason, kind }, Role::Server(_)) => {
                Event::Abort { session: Some(session), reason, kind }
            }
            (Body::ShutDown, Role::Server(server)) => Event::ServerShutDown { session, server },
            (body, peer) => return Err(SessionError::Rejected(forbidden(peer, &body))),
        };
        let input = match (stamp, self.peer) {
            (Some(_), Role::Worker(worker)) => {
                CoordinatorInput::Held { worker, stamp, input: HeldInput::Control(event) }
            }
            _ => event.into(),
        };
        send_input(inputs, input).await;
        Ok(())
    }

    /// Forwards profiles to the coordinator, after checking that the peer may report them and that they are
    /// within the span limit.
    async fn forward_profiles(&self, profiles: Vec<Profile>) -> Result<(), SessionError> {
        let is_own = |source| match (source, self.peer) {
            (ProfileSource::Worker(worker), Role::Worker(peer)) => worker == peer,
            (ProfileSource::Shard(shard) | ProfileSource::Standby(shard), Role::Server(_)) => {
                shard.0 < self.control.plan.cluster.shards()
            }
            _ => false,
        };
        if !profiles.iter().all(|p| is_own(p.source) && p.spans.len() <= spans_max(p.source)) {
            return Err(SessionError::Rejected(Reject::NotAllowed { role: self.peer.to_string() }));
        }
        send_input(&self.control.inputs, CoordinatorInput::Profiles(profiles)).await;
        Ok(())
    }

    fn check_primary(&self, server: ServerId, shard: ShardId) -> Result<(), SessionError> {
        let plan = &self.control.plan;
        let primary = match self.control.placement.get() {
            Some(placement) => placement.get(shard.index()).map(|replicas| replicas.primary),
            None => Some(plan.cluster.server_of(shard)),
        };
        if shard.0 >= plan.cluster.shards() || primary != Some(server) {
            return Err(SessionError::Rejected(Reject::UnknownShard { shard }));
        }
        Ok(())
    }

    async fn receive_result(&mut self, shard: ShardId, payload_bytes: u64) -> Result<(), SessionError> {
        let ControlContext { final_model, inputs, .. } = self.control;
        let parts = final_model.parts_of(shard);
        let codec = PayloadSlice::exact_codec(&parts, 0, payload_bytes).map_err(SessionError::Rejected)?;
        for (slice, part) in final_model.slices_of(shard).iter().zip(parts) {
            for done in (0..slice.len).step_by(RESULT_PIECE_FLOATS as usize) {
                let count = RESULT_PIECE_FLOATS.min(slice.len - done);
                let values = read_elements(&mut self.receiver, part.codec(codec), count).await?;
                final_model
                    .add(ModelPiece { variable: slice.variable, start: slice.start + done, values })
                    .await;
                send_input(inputs, Event::ResultArriving).await;
            }
        }
        Ok(())
    }
}

async fn write_messages(
    mut sender: FrameSender,
    mut queue: mpsc::Receiver<OutgoingMessage>,
    _flush_guard: Option<mpsc::Sender<()>>,
) {
    let mut header = AlignedVec::new();
    while let Some((envelope, body)) = queue.recv().await {
        if let Err(error) = envelope.header(body).encode(&mut header) {
            tracing::error!(%error, "could not encode a message");
            return;
        }
        if let Err(error) = sender.send(&header, []).await {
            tracing::debug!(%error, "a control stream has ended");
            return;
        }
    }
    // The last message often explains why the run ended, so wait until the peer has received it.
    if sender.finish().is_ok() {
        let _ = sender.received(std::time::Duration::from_secs(2)).await;
    }
}
