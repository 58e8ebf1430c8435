//! Implements the worker's side of the protocol: join, pull, push, push-pull and leave.
//!
//! A [`Client`] is independent of models, data and training loops, so any code that computes gradients can
//! train with it. It performs the I/O for the `Worker` state machine in `windlass_worker_core`, which makes
//! the protocol decisions. `BlockingClient` wraps it for compute threads, `OverlappedPush` sends a gradient
//! during the backward pass, and `Group` runs collective calls.
//!
//! A client has one request in flight at a time. A push keeps its sequence number when it is resent, so that
//! a shard never counts it twice.

mod blocking;
mod constants;
pub(crate) mod control_stream;
mod destination;
mod device;
mod encoding;
mod error;
mod exchange;
mod gradient_buffers;
mod group;
mod heartbeat;
mod idle_timeout;
mod io_driver;
mod masking;
mod moments;
mod overlapped;
mod pieces;
mod pull_encoding;
mod push_order;
mod push_payload;
mod rank;
mod request;
mod route;
mod rows;
mod run_watch;
mod script;
pub(crate) mod shard_replies;
pub(crate) mod shard_stream;
mod site;
mod stamps;
mod streamed_push;
pub(crate) mod streaming;
mod timeline;
mod timeouts;
mod timing;
mod transfer;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::sync::mpsc::UnboundedReceiver;
use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, GroupId, Stage, Step, VariableId, WorkerId};
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::{Mode, Plan};
use windlass_common::slice_map::SliceMap;
use windlass_common::wire::{
    self, Body, ControlRequest, OnFinished, Reject, RowGradients, WorkerReport, check_metrics,
};
pub use windlass_transport::Arena;
use windlass_transport::{
    CongestionControl, Connection, ConnectionStats, Endpoint, Identity, IdentityError, LanePolicy, Limits,
    Pool, Role,
};
pub use windlass_worker_core::device::{CarriedResidual, DeviceFloats, Memory};
use windlass_worker_core::{AckPolicy, DevicePush, Encoder, Event, Worker};
pub use windlass_worker_core::{PushResult, Work};

pub use windlass_worker_core::collective::{Compressor, Gathered, InPlace, Piece, Reduce, Tensors};

pub use blocking::{BlockingClient, BlockingGroup, InPlaceReduce, OverlappedDevicePush};
pub use device::{DeviceVariables, PulledVariable};
pub use error::ClientError;
pub use gradient_buffers::Gradient;
pub use group::Group;
pub use masking::SECURE_AGGREGATION_VARIABLE;
pub(crate) use moments::MomentsFn;
pub use overlapped::OverlappedPush;
pub use request::Next;
pub(crate) use request::PushInput;
pub use run_watch::{Departure, RunWatch};
pub use site::report_moments;
pub use stamps::Stamps;
pub use timeline::Timeline;
pub use timeouts::{CLOSE_TIMEOUT, IDLE_TIMEOUT, LEAVE_TIMEOUT, STATUS_TIMEOUT, Timeouts};

use crate::client::control_stream::{AssignedClients, ControlStream, join_request};
use crate::client::destination::PullDestination;
use crate::client::gradient_buffers::GradientPool;
use crate::client::group::GroupCalls;
use crate::client::heartbeat::Heartbeat;
use crate::client::masking::Masking;
use crate::client::push_payload::PushPayload;
use crate::client::request::PipelineState;
use crate::client::route::{CallStream, ShardRouter};
use crate::client::shard_stream::{ShardStream, connect};
use crate::client::streamed_push::{OutgoingPush, StreamedPush};
use crate::client::streaming::GradientChunk;
use crate::client::timeouts::REJOINS_MAX;
use crate::client::timing::ClientTiming;

/// The capacity of the pool of free buffers for streamed parameters and gradients, as a multiple of the
/// model's size in bytes.
pub(crate) const POOLED_MODEL_COPIES: usize = 2;

/// The address, credentials and timeouts with which a worker joins a run.
#[derive(Clone, Debug)]
pub struct JoinOptions {
    /// The coordinator's address, `host:port`.
    pub coordinator: String,
    /// The identity with which this worker authenticates.
    pub identity: Identity,
    /// How long to try to reach the coordinator and each server.
    pub connect_deadline: Duration,
    /// The timeouts for peers that are connected but unresponsive.
    pub patience: Timeouts,
}

impl JoinOptions {
    /// Loads the identity from a file, and uses a connection timeout of 10 s and the default `Timeouts`.
    ///
    /// # Errors
    /// If the file does not contain a valid identity.
    pub fn new(coordinator: impl Into<String>, identity: &Path) -> Result<Self, IdentityError> {
        let identity = Identity::load(identity)?;
        Ok(Self {
            coordinator: coordinator.into(),
            identity,
            connect_deadline: Duration::from_secs(10),
            patience: Timeouts::default(),
        })
    }
}

/// A worker's asynchronous connection to a run.
///
/// One request is in flight at a time. If a connection fails, the request is retried over a new connection
/// with the same sequence number, so that a push counts only once.
///
/// Every request terminates: with its reply, with the end of the run, or with an error after a server has
/// been silent for 30 s ([`Timeouts`]). Waiting for other workers does not cause a timeout, because every two
/// seconds the shard reports what it is waiting for and the coordinator sends a keep-alive. The coordinator
/// decides how long one worker may delay the others.
///
/// If a request fails, or its future is dropped before it completes, the client can only be closed.
#[derive(Debug)]
pub struct Client {
    /// The local QUIC endpoint from which all server connections are made.
    endpoint: Endpoint,
    options: JoinOptions,
    /// The control stream to the coordinator, which is replaced on each rejoin.
    session: ControlStream,
    /// The run state that other threads can read, such as whether the run is ending.
    watch: Arc<RunWatch>,
    /// Opens streams to the shards for calls other than pushes and pulls.
    route: Arc<ShardRouter>,
    /// The collective calls of the world group, which contains all workers. `compressor` holds their codec
    /// state, and a call keeps it locked while the client rejoins.
    world: GroupCalls,
    /// The codec state, including the residual, for gradient reduces across all workers.
    compressor: Arc<tokio::sync::Mutex<Compressor>>,
    /// The sequence number of the last parameter upload.
    last_upload_number: u64,
    /// The last stage whose end this worker has reached.
    last_barrier: Option<Stage>,
    /// Whether the start of training still waits for this worker's first request.
    is_loading: bool,
    /// The last validation result, which a restarted coordinator needs again.
    last_validation: Option<ControlRequest>,
    /// The number of local steps that this worker has taken, which heartbeats report as progress.
    local_steps: Arc<AtomicU64>,
    local_examples: Arc<AtomicU64>,
    /// One connection per server in use, including the coordinator.
    connections: Vec<Connection>,
    /// The streams for pushes and pulls, indexed by shard.
    shard_streams: Vec<ShardStream>,
    /// The `DeviceVariables` to whose planes the latest pull has written, if any.
    pulled_planes: Option<u64>,
    /// Whether the next pull has to be complete, because the previous one has gone elsewhere.
    has_destination_moved: bool,
    /// The streams of earlier lookups, by shard.
    lookup_streams: Vec<Option<CallStream>>,
    /// The row gradients of the next push, by shard.
    attached_rows: Arc<[Vec<RowGradients>]>,
    /// The metrics of the next push.
    attached_metrics: Vec<(String, f64)>,
    /// The protocol state machine, which decides what to send and what to repeat after a reconnect.
    core: Worker,
    /// The learning rate for pushes, if it overrides the plan's.
    learning_rate: Option<f32>,
    /// The outcome of the last push.
    last_push_result: PushResult,
    /// The model's variables and their positions in a flat buffer.
    layout: Layout,
    /// The assignment of the model's slices to shards.
    placement: Placement,
    /// Where each shard's slices lie in the flat parameter and gradient buffers.
    slice_map: SliceMap,
    gradient_pool: GradientPool,
    /// The buffer pool for parameters and gradients that are streamed slice by slice.
    pool: Pool,
    /// Compresses pushed gradients and retains their error-feedback residuals.
    encoder: Encoder,
    /// Under secure aggregation, takes every update before it could be sent. No later plan removes it.
    masking: Option<Masking>,
    /// The time spent on encoding and exchanges, for the worker's report.
    timing: ClientTiming,
    /// Records how this worker spends its time, for profiling.
    timeline: Arc<Timeline>,
}

impl Client {
    /// Joins a run, and resolves when the coordinator has admitted this worker. The wait is limited by the
    /// plan's join timeout, after which the coordinator ends the run.
    ///
    /// # Errors
    /// If the coordinator or a server cannot be reached in time, stops responding, or rejects this worker.
    pub async fn join(options: JoinOptions) -> Result<Self, ClientError> {
        Self::join_inner(options, None, false).await
    }

    /// Like [`join`](Self::join), but for a worker that loads its data after joining. Training and its timer
    /// do not start before this worker's first pull.
    ///
    /// # Errors
    /// See [`join`](Self::join).
    pub async fn join_before_loading(options: JoinOptions) -> Result<Self, ClientError> {
        Self::join_inner(options, None, true).await
    }

    /// Joins a run. `compute_moments` computes the feature statistics of the worker's data, if the
    /// coordinator needs them to complete the plan.
    ///
    /// The future is boxed so that it is compiled once instead of once per calling program.
    pub(crate) fn join_inner(
        options: JoinOptions,
        compute_moments: Option<MomentsFn>,
        is_loading: bool,
    ) -> BoxFuture<'static, Result<Self, ClientError>> {
        Box::pin(async move {
            let Role::Worker(_) = options.identity.role() else {
                return Err(ClientError::WrongRole { expected: "a worker", found: options.identity.role() });
            };
            let limits =
                Limits { congestion_control: CongestionControl::from_environment()?, ..Limits::default() };
            let endpoint = Endpoint::client(&options.identity, &limits)?;
            let (time_limit, timeouts) = (options.connect_deadline, options.patience);
            let (coordinator, watch) = (&options.coordinator, Arc::<RunWatch>::default());
            let mut retries = 0;
            let (mut session, placement, (connections, shard_streams)) = loop {
                let joined = ControlStream::join(
                    &endpoint,
                    coordinator,
                    join_request(is_loading),
                    time_limit,
                    timeouts,
                    &watch,
                )
                .await;
                let session = match joined {
                    Err(ClientError::AskedForData { .. }) if masking::is_required() => {
                        return Err(ClientError::Unmasked);
                    }
                    Ok(session) if masking::is_required() && !session.plan.aggregator.secure => {
                        session.withdraw(masking::REFUSAL);
                        endpoint.shutdown(timeouts.farewell).await;
                        return Err(ClientError::Unmasked);
                    }
                    Err(ClientError::AskedForData { plan }) => {
                        let waits = (time_limit, timeouts);
                        let moments = moments::compute(&plan, compute_moments.clone()).await?;
                        moments::report(&endpoint, coordinator, moments, waits).await?;
                        continue;
                    }
                    joined => joined?,
                };
                endpoint.set_link_rate(session.plan.emulated_links().link_rate);
                endpoint.set_link_latency(session.plan.emulated_links().link_latency);
                LanePolicy::for_plan(&session.plan)?
                    .into_iter()
                    .for_each(|policy| endpoint.enable_lanes(policy));
                let placement = session.plan.placement()?;
                match connect(&endpoint, &session, &placement, time_limit).await {
                    // A server failed while this worker was connecting, and the run continues in a new
                    // lineage.
                    Err(error) if error.is_transient() && retries < REJOINS_MAX => retries += 1,
                    Err(error) => {
                        session.withdraw(&error.to_string());
                        endpoint.shutdown(timeouts.farewell).await;
                        return Err(error);
                    }
                    Ok(connected) => break (session, placement, connected),
                }
            };
            let layout = session.plan.layout().map_err(windlass_common::plan::PlanError::from)?;
            let local_steps = Arc::default();
            let has_rounds = matches!(session.plan.mode, Mode::Fedavg(_));
            let timeline =
                Arc::new(Timeline::new(session.envelope.worker, has_rounds, Arc::clone(&session.stamps)));
            session.start_heartbeats(Heartbeat::new(&session.plan, &connections, &local_steps, &timeline));
            let mut core = Worker::new(shard_streams.len(), AckPolicy::from_plan(&session.plan));
            core.handle(session.admitted_event(), &mut Vec::new());
            let gradient_pool = GradientPool::new(layout.total() as usize);
            let pool = Pool::new(POOLED_MODEL_COPIES * 4 * layout.total() as usize);
            let slice_map = SliceMap::new(&layout, &placement);
            let encoder = Encoder::from_plan(&session.plan, &layout, &placement);
            let last_push_result = PushResult::Unused;
            watch.restarts_together.store(session.plan.restarts_together(), Ordering::Relaxed);
            watch.set_stage(session.welcome.stage.stage);
            let route = ShardRouter::new(&endpoint, &session, &connections, time_limit, &local_steps);
            let members = session.welcome.stage.world.clone();
            let world = wire::Group { id: GroupId::WORLD, members, on_finished: OnFinished::Skip };
            let mut world = Group::new(world, &session.plan, Arc::clone(&route), Arc::clone(&watch)).calls;
            let compressor =
                Compressor::new(session.plan.codecs.push, session.plan.seed, route.envelope.worker);
            if session.plan.is_averaging() {
                world.step = session.welcome.next.step;
            }
            Ok(Self {
                endpoint,
                options,
                masking: session.plan.aggregator.secure.then(Masking::default),
                session,
                watch,
                route,
                world,
                compressor: Arc::new(compressor.into()),
                last_upload_number: 0,
                last_barrier: None,
                is_loading,
                last_validation: None,
                local_steps,
                local_examples: Arc::default(),
                connections,
                shard_streams,
                pulled_planes: None,
                has_destination_moved: false,
                lookup_streams: Vec::new(),
                attached_rows: Arc::default(),
                attached_metrics: Vec::new(),
                core,
                learning_rate: None,
                last_push_result,
                layout,
                placement,
                slice_map,
                gradient_pool,
                pool,
                encoder,
                timing: ClientTiming::default(),
                timeline,
            })
        })
    }

    /// The run's configuration.
    pub fn plan(&self) -> &Plan {
        &self.session.plan
    }

    /// The model's variables and their positions in a flat buffer.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// This worker's ID.
    pub fn worker(&self) -> WorkerId {
        self.session.envelope.worker
    }

    /// The step that the last pulled parameters are for. Right after joining, this is the step to start from.
    pub fn step(&self) -> Step {
        self.core.step()
    }

    /// Returns the clients whose data this worker trains on under the latest assignment. Later pushes must be
    /// computed with this assignment. It can change when workers join or leave, so in such runs call this
    /// after every pull.
    pub fn assigned(&mut self) -> Arc<[ClientId]> {
        let AssignedClients { membership, clients } = self.session.assigned.borrow_and_update().clone();
        self.session.envelope.membership = membership;
        clients
    }

    /// The clients that this worker should train in the current federated round, starting from the last
    /// pulled parameters.
    pub fn clients(&self) -> &[ClientId] {
        self.core.clients()
    }

    /// Whether this worker has taken over clients of the current round since its last pull. Pull again before
    /// you train the next client, or the servers have to hold all later updates until the round ends.
    pub fn has_new_clients(&self) -> bool {
        self.core.has_new_clients()
    }

    /// Builds the `Work` for a push that covers one batch of this worker's own data.
    pub fn batch(&self, examples: u32, loss: f32) -> Work {
        Work { client: ClientId(self.worker().0), examples, work: examples.into(), loss }
    }

    /// The traffic statistics of the connection to each server.
    pub fn meters(&self) -> Vec<ConnectionStats> {
        self.connections.iter().map(Connection::stats).collect()
    }

    /// The range of the named variable in the flat parameter and gradient buffers.
    ///
    /// # Errors
    /// If the model has no such variable.
    pub fn variable(&self, name: &str) -> Result<std::ops::Range<usize>, ClientError> {
        let found = self.layout.find(name).ok_or_else(|| {
            let names: Vec<&str> = self.layout.variables().iter().map(|v| v.name.as_str()).collect();
            ClientError::UnknownVariable { name: name.into(), known: names.join(", ") }
        })?;
        Ok(self.layout.range(VariableId(found.0)))
    }

    /// Sets the learning rate for later pushes. `None` restores the plan's learning rate. A step that
    /// combines several pushes uses the learning rate of the first worker.
    pub fn set_rate(&mut self, learning_rate: Option<f32>) {
        self.learning_rate = learning_rate;
    }

    /// Returns a buffer for a gradient of the whole model. It may contain data from an earlier gradient.
    pub fn gradient(&mut self) -> Gradient {
        self.gradient_pool.take()
    }

    /// Allocates a zeroed buffer for all of the model's parameters.
    pub fn values(&self) -> AlignedFloats {
        AlignedFloats::zeros(self.layout.total() as usize)
    }

    /// Pulls the parameters for the next step into `parameters`. The buffer must still hold the unmodified
    /// result of the last pull, because the servers do not resend parameters that have not changed.
    ///
    /// # Errors
    /// If the run has ended, a server is permanently lost, or the buffer has the wrong length.
    pub async fn pull(&mut self, parameters: &mut [f32]) -> Result<Next, ClientError> {
        self.exchange(Event::Pull, None, PullDestination::Buffer(parameters, None)).await
    }

    /// Pushes a gradient, and resolves when every shard has acknowledged it. In modes that hold pushes until
    /// a round or a buffer is full, it resolves when every shard has received the push. Returns the status of
    /// the push at that point.
    ///
    /// # Errors
    /// See [`pull`](Self::pull).
    pub async fn push(&mut self, gradient: Gradient, work: Work) -> Result<PushResult, ClientError> {
        self.exchange(
            Event::Push { work, pull: false },
            Some(PushInput::Gradient(gradient)),
            PullDestination::Discard,
        )
        .await?;
        Ok(self.last_push_result)
    }

    /// Pushes a gradient and pulls the parameters for the next step in one round trip. `parameters` must
    /// still hold the unmodified result of the last pull.
    ///
    /// # Errors
    /// See [`pull`](Self::pull).
    pub async fn push_pull(
        &mut self,
        gradient: Gradient,
        work: Work,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.push_pull_input(PushInput::Gradient(gradient), work, (parameters, None)).await
    }

    /// Reports that this worker has finished training, and pulls the final parameters once all workers have
    /// finished. The worker cannot push afterward.
    ///
    /// There is one exception: a worker that the servers had notified of the end of training may receive a
    /// step instead, if the run has rolled back and needs the worker again.
    ///
    /// # Errors
    /// See [`pull`](Self::pull).
    pub async fn result(&mut self, parameters: &mut [f32]) -> Result<Next, ClientError> {
        self.result_into(Some(parameters)).await
    }

    /// Waits until all workers have finished, like [`result`](Self::result), but for a worker that is about
    /// to leave and does not need the parameters.
    ///
    /// # Errors
    /// See [`pull`](Self::pull).
    pub async fn wait_for_all(&mut self) -> Result<(), ClientError> {
        self.result_into(None).await.map(drop)
    }

    async fn result_into(&mut self, mut parameters: Option<&mut [f32]>) -> Result<Next, ClientError> {
        loop {
            if let Err(error) = self.session.notify(Body::Done).await
                && !self.may_rejoin(&error, 0)
            {
                return Err(error);
            }
            let into = parameters
                .as_deref_mut()
                .map_or(PullDestination::Discard, |own| PullDestination::Buffer(own, None));
            match self.exchange(Event::PullFinal, None, into).await? {
                // After a recovery, this reply only confirms that training is still over, so request the
                // final parameters again.
                Next::Finished if !self.core.is_done() => {}
                next => return Ok(next),
            }
        }
    }

    /// Reports that a client will not push in this round, so that the round does not wait for it.
    ///
    /// # Errors
    /// If the coordinator has disconnected, or stops reading for too long.
    pub async fn drop_out(&mut self, client: ClientId) -> Result<(), ClientError> {
        self.attached_metrics.clear();
        let step = self.core.step();
        let sent = self.session.notify(Body::Dropped { client, step }).await;
        self.ignore_if_site_can_rejoin(sent)
    }

    /// Like [`drop_out`](Self::drop_out), but for a client whose update contains NaN or infinity. The run
    /// fails if this makes three consecutive rounds miss their quorum, or without rounds, if it keeps happening
    /// to every worker.
    ///
    /// # Errors
    /// If the run has ended.
    pub async fn drop_non_finite(&mut self, client: ClientId) -> Result<(), ClientError> {
        self.attached_metrics.clear();
        let step = self.core.step();
        match self.session.notify(Body::NonFinite { client, step }).await {
            // The next pull rejoins, and the round then asks for this client again.
            Err(error) if self.may_rejoin(&error, 0) => Ok(()),
            sent => sent,
        }
    }

    /// Leaves the run. With fixed membership, leaving before [`Next::Finished`] ends the run for all workers.
    /// With elastic membership or in a federation, the other workers continue, and this worker may join
    /// again.
    ///
    /// # Errors
    /// If the coordinator could not be notified within [`Timeouts::leave`].
    pub async fn leave(mut self, report: WorkerReport) -> Result<(), ClientError> {
        self.watch.depart(Departure::Ended);
        let time_limit = self.options.patience.leave;
        // Take a final sample, so that the run retains the spans of this worker's last steps.
        self.timeline.sample(Instant::now());
        let last = vec![
            self.heartbeat().body(self.core.step().max(self.world.step)),
            Body::Leave(self.timing.add_to_report(report)),
        ];
        let sent = self.session.send_final(last, time_limit).await;
        self.endpoint.shutdown(self.options.patience.farewell).await;
        sent
    }

    /// Returns a counter that the caller increments for each local step between pushes. While the counter
    /// grows, the servers know that the worker is making progress toward its next push.
    pub fn local_steps(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.local_steps)
    }

    /// Returns a number that the caller sets to the examples of its local steps since the last push. Metrics carry it.
    pub fn local_examples(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.local_examples)
    }

    /// Reports named metrics from this worker's script to the coordinator. They are written to the run's log
    /// and shown to observers. A custom aggregation rule gets them with the next push.
    ///
    /// # Errors
    /// If there are too many metrics, a name is too long, or the coordinator has disconnected.
    pub async fn log(&mut self, metrics: Vec<(String, f64)>) -> Result<(), ClientError> {
        check_metrics(&metrics).map_err(|reason| ClientError::Rejected(Reject::Malformed { reason }))?;
        if self.session.plan.aggregator.rule.is_some() {
            self.attached_metrics.retain(|(earlier, _)| metrics.iter().all(|(name, _)| name != earlier));
            self.attached_metrics.splice(..0, metrics.iter().cloned());
            self.attached_metrics.truncate(wire::METRICS_MAX);
        }
        let (step, local_examples) = (self.completed_steps(), self.local_examples.load(Ordering::Relaxed));
        let sent = self.session.notify(Body::Metrics { step, local_examples, metrics }).await;
        self.ignore_if_site_can_rejoin(sent)
    }

    /// The run's steps or rounds that this worker knows to be complete, whether it pushes or averages.
    fn completed_steps(&self) -> Step {
        self.core.step().max(self.world.step)
    }

    /// Ends the run for all workers, with a reason. In a [federation](Plan::is_federation), only this worker
    /// leaves, and `reason` is not sent, because it may quote private data.
    ///
    /// # Errors
    /// If the coordinator could not be notified within [`Timeouts::farewell`].
    pub async fn abort(self, reason: String) -> Result<(), ClientError> {
        self.abort_as(reason, None).await
    }

    /// Like [`abort`](Self::abort), but with a failure kind, which is reported to observers and in the run's
    /// summary.
    ///
    /// # Errors
    /// See [`abort`](Self::abort).
    pub async fn abort_as(mut self, reason: String, kind: Option<FailureKind>) -> Result<(), ClientError> {
        self.watch.depart(Departure::Ended);
        let time_limit = self.options.patience.farewell;
        let reason = if self.plan().is_federation() { String::new() } else { reason };
        let sent = self.session.send_final(vec![Body::Abort { reason, kind }], time_limit).await;
        self.endpoint.shutdown(time_limit).await;
        sent
    }

    /// Closes every connection without sending a leave message. This worker may join again.
    pub async fn close(self) {
        self.watch.depart(Departure::Ended);
        self.endpoint.shutdown(self.options.patience.farewell).await;
    }

    /// Like [`close`](Self::close), but reports the reason to the coordinator.
    pub(crate) async fn withdraw(self, reason: String) {
        self.session.withdraw(&reason);
        self.close().await;
    }

    fn heartbeat(&self) -> Heartbeat {
        Heartbeat::new(&self.session.plan, &self.connections, &self.local_steps, &self.timeline)
    }

    async fn exchange(
        &mut self,
        event: Event,
        gradient: Option<PushInput>,
        destination: PullDestination<'_>,
    ) -> Result<Next, ClientError> {
        let (started, encoded) = (Instant::now(), self.timing.encode_time);
        let next = self.exchange_untimed(event, gradient, destination).await;
        // The wait for the final result is not part of the worker's training time.
        if !self.core.is_done() {
            self.timing.record_exchange(started, encoded);
        }
        next
    }

    async fn exchange_untimed(
        &mut self,
        event: Event,
        gradient: Option<PushInput>,
        destination: PullDestination<'_>,
    ) -> Result<Next, ClientError> {
        match &gradient {
            Some(PushInput::Gradient(gradient)) => self.check_length(gradient.len())?,
            Some(PushInput::Shared(pieces)) => {
                self.check_length(pieces.iter().map(|piece| piece.len() / 4).sum())?
            }
            Some(PushInput::Encoded | PushInput::Device(..)) | None => {}
        }
        if let PullDestination::Buffer(parameters, _) = &destination {
            self.check_length(parameters.len())?;
        }
        let outgoing_push = match (gradient, &event) {
            (Some(PushInput::Gradient(gradient)), Event::Push { work, .. }) => {
                self.encode_gradient(gradient, *work)
            }
            (Some(PushInput::Shared(pieces)), Event::Push { .. }) => self.share_gradient(&pieces),
            (Some(PushInput::Device(floats, push)), Event::Push { work, .. }) => {
                self.encode_beside_device(&floats, push, *work)
            }
            (Some(PushInput::Encoded), Event::Push { .. }) => {
                OutgoingPush::Complete(PushPayload::encoded(self.encoder.end_parts()))
            }
            _ => OutgoingPush::Nothing,
        };
        self.exchange_with_retries(event, outgoing_push, destination).await
    }

    /// Like [`push_pull`](Self::push_pull), but accepts any kind of `PushInput`.
    pub(crate) async fn push_pull_input(
        &mut self,
        pushed: PushInput,
        work: Work,
        (parameters, device): (&mut [f32], Option<&mut DeviceVariables>),
    ) -> Result<Next, ClientError> {
        self.exchange(
            Event::Push { work, pull: true },
            Some(pushed),
            PullDestination::Buffer(parameters, device),
        )
        .await
    }

    /// Pushes a gradient in chunks as it is computed, of which a device may encode a part, and pulls the next
    /// step's parameters. If the codec needs the whole gradient, the push starts only when that is complete.
    ///
    /// # Errors
    /// The errors of [`pull`](Self::pull), or [`ClientError::Interrupted`] if the caller abandoned the
    /// gradient.
    async fn push_pull_streamed(
        &mut self,
        work: Work,
        (mut gradient_chunks, on_device): (UnboundedReceiver<GradientChunk>, Option<DevicePush>),
        destination: PullDestination<'_>,
    ) -> Result<Next, ClientError> {
        let codec = self.session.plan.codecs.push;
        let outgoing_push = if codec.is_elementwise() {
            match on_device {
                Some(push) => self.encoder.begin_slices_beside_device(push, work.client, self.core.step()),
                None => self.encoder.begin_slices(work.client, self.core.step()),
            }
            let (streamed, slices) = StreamedPush::new(
                gradient_chunks,
                codec,
                self.layout.total() as usize,
                self.shard_streams.len(),
            );
            OutgoingPush::Streaming(streamed, slices)
        } else {
            let Some(GradientChunk::Whole(gradient)) = gradient_chunks.recv().await else {
                return Err(ClientError::Interrupted);
            };
            self.encode_gradient(gradient, work)
        };
        self.exchange_with_retries(Event::Push { work, pull: true }, outgoing_push, destination).await
    }

    /// Lets the worker compute the next gradient while a push is in flight, if the plan allows two gradients
    /// in flight. Pulls then alternate between two parameter buffers, as indicated by [`PipelineState`].
    pub(crate) fn enable_pipelining(&mut self) {
        let core = std::mem::replace(&mut self.core, Worker::new(0, AckPolicy::Settled));
        self.core = core.with_in_flight(self.session.plan.mode.in_flight());
    }

    /// Returns the current roles of the two parameter buffers, and whether the pipelined gradient can still
    /// be pushed.
    pub(crate) fn pipeline_state(&self) -> PipelineState {
        let core = &self.core;
        PipelineState {
            latest_buffer: core.latest_buffer(),
            incoming_buffer: core.incoming_buffer(),
            is_gradient_usable: core.has_pipelined_gradient(),
        }
    }

    /// Like [`push_pull`](Self::push_pull), but does not record the exchange or encoding time, because the
    /// worker computes in the meantime.
    pub(crate) async fn push_pull_in_background(
        &mut self,
        gradient: Gradient,
        work: Work,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        let encoding = self.timing.encode_time;
        let pushed = Some(PushInput::Gradient(gradient));
        let next = self
            .exchange_untimed(
                Event::Push { work, pull: true },
                pushed,
                PullDestination::Buffer(parameters, None),
            )
            .await;
        self.timing.encode_time = encoding;
        next
    }
}
