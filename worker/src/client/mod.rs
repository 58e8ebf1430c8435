//! The worker's side of the protocol: join, pull, push, push-pull, leave.
//!
//! A [`Client`] knows nothing of models, data or training loops; whatever computes gradients can train with
//! it.

mod blocking;
pub(crate) mod control_stream;
mod destination;
mod encoding;
mod error;
mod exchange;
mod gradient_buffers;
mod group;
mod heartbeat;
mod idle_timeout;
mod io_driver;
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
use windlass_transport::{
    CongestionControl, Connection, ConnectionStats, Endpoint, Identity, IdentityError, Limits, Pool, Role,
};
/// The former name of [`PushResult`].
#[doc(hidden)]
pub use windlass_worker_core::PushResult as Taken;
use windlass_worker_core::{AckPolicy, Encoder, Event, Worker};
pub use windlass_worker_core::{PushResult, Work};

pub use windlass_worker_core::collective::{Compressor, Gathered, InPlace, Piece, Reduce, Tensors};

pub use blocking::{BlockingClient, BlockingGroup, InPlaceReduce};
pub use error::ClientError;
pub use gradient_buffers::Gradient;
pub use group::Group;
pub(crate) use moments::MomentsFn;
pub use overlapped::OverlappedPush;
pub use request::Next;
pub(crate) use request::PushInput;
pub use run_watch::{Departure, RunWatch};
pub use site::report_moments;
pub use timeline::Timeline;
pub use timeouts::{CLOSE_TIMEOUT, IDLE_TIMEOUT, LEAVE_TIMEOUT, STATUS_TIMEOUT, Timeouts};

use crate::client::control_stream::{AssignedClients, ControlStream, join_request};
use crate::client::destination::PullDestination;
use crate::client::gradient_buffers::GradientPool;
use crate::client::group::GroupCalls;
use crate::client::heartbeat::Heartbeat;
use crate::client::push_payload::PushPayload;
use crate::client::request::PipelineState;
use crate::client::route::{CallStream, ShardRouter};
use crate::client::shard_stream::{ShardStream, connect};
use crate::client::streamed_push::{OutgoingPush, StreamedPush};
use crate::client::streaming::{GradientChunk, ParameterSender};
use crate::client::timeouts::REJOINS_MAX;
use crate::client::timing::ClientTiming;

// Earlier names, which released programs may use.
#[doc(hidden)]
pub use self::{
    CLOSE_TIMEOUT as FAREWELL, IDLE_TIMEOUT as SILENCE_MAX, LEAVE_TIMEOUT as LEAVE_WITHIN,
    STATUS_TIMEOUT as STATUS_SILENCE_MAX, Timeouts as Patience,
};

/// Unused buffers for values and gradients in parts, in times of the model's bytes.
pub(crate) const POOLED_MODEL_COPIES: usize = 2;

/// How to reach a run.
#[derive(Clone, Debug)]
pub struct JoinOptions {
    /// The coordinator's address, `host:port`.
    pub coordinator: String,
    /// Who this worker is.
    pub identity: Identity,
    /// How long to try to reach the coordinator and each server.
    pub connect_deadline: Duration,
    /// How long to wait for those who are connected and silent.
    pub patience: Timeouts,
}

impl JoinOptions {
    /// Reads the identity from its file; the deadline is 10 s, and the patience the usual one.
    ///
    /// # Errors
    /// If the file is not an identity.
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

/// A worker's place in a run.
///
/// One request is in flight at a time. When a connection breaks, the request is taken up again over a new
/// one, under the same number, so that a push counts once. Each request ends: with its answer, with the end
/// of the run, or with an error when a server says nothing for 30 s ([`Timeouts`]; a shard that makes a
/// worker wait says every other second whom for, and the coordinator that it lives; how long a worker may
/// hold others up is the coordinator's to decide). A request whose future is dropped before its end, or that
/// ended with an error, leaves a client that can only be closed.
#[derive(Debug)]
pub struct Client {
    endpoint: Endpoint,
    options: JoinOptions,
    session: ControlStream,
    watch: Arc<RunWatch>,
    route: Arc<ShardRouter>,
    /// The collective calls of all workers, and their codec state. A call holds the lock while the client rejoins.
    world: GroupCalls,
    compressor: Arc<tokio::sync::Mutex<Compressor>>,
    /// The number of the last upload.
    last_upload_number: u64,
    /// The last stage whose end this worker has reached.
    last_barrier: Option<Stage>,
    /// Whether the start of training still waits for this worker's first request.
    is_loading: bool,
    /// The last validation result, which a restarted coordinator needs again.
    last_validation: Option<ControlRequest>,
    /// Steps that this worker has made by itself between pushes.
    local_steps: Arc<AtomicU64>,
    connections: Vec<Connection>,
    shard_streams: Vec<ShardStream>,
    /// The streams of earlier lookups, by shard.
    lookup_streams: Vec<Option<CallStream>>,
    /// The row gradients of the next push, by shard.
    attached_rows: Arc<[Vec<RowGradients>]>,
    core: Worker,
    /// The learning rate of pushes, if not that of the plan.
    learning_rate: Option<f32>,
    /// What has become of the last push.
    last_push_result: PushResult,
    layout: Layout,
    placement: Placement,
    slice_map: SliceMap,
    gradient_pool: GradientPool,
    /// For values that are handed on slice by slice.
    pool: Pool,
    encoder: Encoder,
    timing: ClientTiming,
    timeline: Arc<Timeline>,
}

impl Client {
    /// Joins a run, and resolves when the coordinator has admitted this worker: at the latest when the plan's
    /// deadline for joining is over, at which the coordinator ends the run.
    ///
    /// # Errors
    /// If the coordinator or a server cannot be reached in time, says nothing, or refuses this worker.
    pub async fn join(options: JoinOptions) -> Result<Self, ClientError> {
        Self::join_inner(options, None, false).await
    }

    /// As [`join`](Self::join), for a worker that loads its data afterward. Training and its clock do not start
    /// before this worker's first pull.
    ///
    /// # Errors
    /// As [`join`](Self::join).
    pub async fn join_before_loading(options: JoinOptions) -> Result<Self, ClientError> {
        Self::join_inner(options, None, true).await
    }

    /// Behind a pointer, so that it is built once, and not again into each program.
    /// `describe` adds up the features of the worker's data, if the plan is not complete without that.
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
                    Err(ClientError::AskedForData { plan }) => {
                        let waits = (time_limit, timeouts);
                        let moments = moments::compute(&plan, compute_moments.clone()).await?;
                        moments::report(&endpoint, coordinator, moments, waits).await?;
                        continue;
                    }
                    joined => joined?,
                };
                endpoint.set_link_rate(session.plan.heterogeneity.link_rate);
                endpoint.set_link_latency(session.plan.heterogeneity.link_latency);
                let placement = session.plan.placement()?;
                match connect(&endpoint, &session, &placement, time_limit, timeouts.silence).await {
                    // A server was lost meanwhile, and the run goes on in a new lineage.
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
            let timeline = Arc::new(Timeline::new(session.envelope.worker, has_rounds));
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
                connections,
                shard_streams,
                lookup_streams: Vec::new(),
                attached_rows: Arc::default(),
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

    /// The model's variables and where each lies in a flat buffer.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Which worker this is.
    pub fn worker(&self) -> WorkerId {
        self.session.envelope.worker
    }

    /// The step that the values at hand are for; after joining, the step to begin with.
    pub fn step(&self) -> Step {
        self.core.step()
    }

    /// The clients whose data this worker has by the newest dealing; what is pushed from now on is computed
    /// by that. Where workers come and go this may change, and is to be asked after every pull.
    pub fn assigned(&mut self) -> Arc<[ClientId]> {
        let AssignedClients { membership, clients } = self.session.assigned.borrow_and_update().clone();
        self.session.envelope.membership = membership;
        clients
    }

    /// The earlier name of [`assigned`](Self::assigned).
    #[deprecated(note = "renamed to `assigned`")]
    pub fn hosted(&mut self) -> Arc<[ClientId]> {
        self.assigned()
    }

    /// In a federated round, the clients that this worker is to train on the values at hand.
    pub fn clients(&self) -> &[ClientId] {
        self.core.clients()
    }

    /// The work of one batch of this worker's own data.
    pub fn batch(&self, examples: u32, loss: f32) -> Work {
        Work { client: ClientId(self.worker().0), examples, work: examples.into(), loss }
    }

    /// Bytes exchanged with each server.
    pub fn meters(&self) -> Vec<ConnectionStats> {
        self.connections.iter().map(Connection::stats).collect()
    }

    /// The range of a variable's values in the flat buffers.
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

    /// From now on pushes are applied at this learning rate, or again at that of the plan. A step that is made of
    /// several pushes takes that of the first worker.
    pub fn set_rate(&mut self, learning_rate: Option<f32>) {
        self.learning_rate = learning_rate;
    }

    /// A buffer for a gradient of the whole model; what it holds is left from before.
    pub fn gradient(&mut self) -> Gradient {
        self.gradient_pool.take()
    }

    /// A buffer for the values of the whole model.
    pub fn values(&self) -> AlignedFloats {
        AlignedFloats::zeros(self.layout.total() as usize)
    }

    /// Fetches the values for the next step into `values`, which must be the buffer of the last pull as that
    /// left it: what has not changed on the servers since is not sent again.
    ///
    /// # Errors
    /// If the run has ended, a server is gone for good, or the buffer has the wrong length.
    pub async fn pull(&mut self, parameters: &mut [f32]) -> Result<Next, ClientError> {
        self.exchange(Event::Pull, None, Some(parameters)).await
    }

    /// Pushes a gradient and resolves when every shard has acknowledged it, or, where pushes are held until a
    /// round or a buffer is full, when every shard has it. Says what has become of it by then.
    ///
    /// # Errors
    /// As [`pull`](Self::pull).
    pub async fn push(&mut self, gradient: Gradient, work: Work) -> Result<PushResult, ClientError> {
        self.exchange(Event::Push { work, pull: false }, Some(PushInput::Gradient(gradient)), None).await?;
        Ok(self.last_push_result)
    }

    /// Pushes a gradient and fetches the values for the next step, in one round trip, into the buffer of the
    /// last pull as that left it.
    ///
    /// # Errors
    /// As [`pull`](Self::pull).
    pub async fn push_pull(
        &mut self,
        gradient: Gradient,
        work: Work,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.push_pull_input(PushInput::Gradient(gradient), work, parameters).await
    }

    /// Says that this worker has done its part, and fetches the values when all workers have: the result of the
    /// run. Nothing can be pushed after that. Only a worker that was told that the training is over may be
    /// given a step instead: the run has gone back, and needs it again.
    ///
    /// # Errors
    /// As [`pull`](Self::pull).
    pub async fn result(&mut self, parameters: &mut [f32]) -> Result<Next, ClientError> {
        self.result_into(Some(parameters)).await
    }

    /// As [`result`](Self::result), for a worker that is about to leave and does not need the parameters.
    ///
    /// # Errors
    /// As [`pull`](Self::pull).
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
            match self.exchange(Event::PullFinal, None, parameters.as_deref_mut()).await? {
                // After a recovery it has only learned that the training is still over.
                Next::Finished if !self.core.is_done() => {}
                next => return Ok(next),
            }
        }
    }

    /// Says that a client will not push in this round, so that nobody waits for it.
    ///
    /// # Errors
    /// If the coordinator is gone, or takes nothing for too long.
    pub async fn drop_out(&mut self, client: ClientId) -> Result<(), ClientError> {
        let step = self.core.step();
        let sent = self.session.notify(Body::Dropped { client, step }).await;
        self.ignore_if_site_can_rejoin(sent)
    }

    /// As [`drop_out`](Self::drop_out), because the client's update contains NaN or infinity. The run fails if that
    /// costs three consecutive rounds their quorum.
    ///
    /// # Errors
    /// If the run has ended.
    pub async fn drop_non_finite(&mut self, client: ClientId) -> Result<(), ClientError> {
        let step = self.core.step();
        match self.session.notify(Body::NonFinite { client, step }).await {
            // The next pull rejoins, and the round then asks for this client again.
            Err(error) if self.may_rejoin(&error, 0) => Ok(()),
            sent => sent,
        }
    }

    /// Leaves the run. Leaving before [`Next::Finished`] ends it for all where its membership is fixed; where
    /// it is elastic, and in a federation, the others go on, and this worker may join again.
    ///
    /// # Errors
    /// If the coordinator could not be told within [`Timeouts::farewell`].
    pub async fn leave(mut self, report: WorkerReport) -> Result<(), ClientError> {
        self.watch.depart(Departure::Ended);
        let time_limit = self.options.patience.leave;
        // The spans of its last steps stay with the run.
        self.timeline.sample(Instant::now());
        let last = vec![
            self.heartbeat().body(self.core.step().max(self.world.step)),
            Body::Leave(self.timing.add_to_report(report)),
        ];
        let sent = self.session.send_final(last, time_limit).await;
        self.endpoint.shutdown(self.options.patience.farewell).await;
        sent
    }

    /// Counts the steps that this worker makes by itself between pushes. While the count grows, those who wait for
    /// the next push know that it comes.
    pub fn local_steps(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.local_steps)
    }

    /// Tells the coordinator what this worker's script measures: numbers by name. They are in the log of the run,
    /// and those who watch it see them.
    ///
    /// # Errors
    /// If there are too many, a name is too long, or the coordinator is gone.
    pub async fn log(&mut self, metrics: Vec<(String, f64)>) -> Result<(), ClientError> {
        check_metrics(&metrics).map_err(|reason| ClientError::Rejected(Reject::Malformed { reason }))?;
        let sent = self.session.notify(Body::Metrics { metrics }).await;
        self.ignore_if_site_can_rejoin(sent)
    }

    /// Ends the run for all, and says why. In a [federation](Plan::is_federation), only this worker leaves, and
    /// `reason` is not sent, because it may quote private data.
    ///
    /// # Errors
    /// If the coordinator could not be told within [`Timeouts::farewell`].
    pub async fn abort(self, reason: String) -> Result<(), ClientError> {
        self.abort_as(reason, None).await
    }

    /// As [`abort`](Self::abort), with a kind of failure that reaches observers and the summary of the run.
    ///
    /// # Errors
    /// As [`abort`](Self::abort).
    pub async fn abort_as(mut self, reason: String, kind: Option<FailureKind>) -> Result<(), ClientError> {
        self.watch.depart(Departure::Ended);
        let time_limit = self.options.patience.farewell;
        let reason = if self.plan().is_federation() { String::new() } else { reason };
        let sent = self.session.send_final(vec![Body::Abort { reason, kind }], time_limit).await;
        self.endpoint.shutdown(time_limit).await;
        sent
    }

    /// Closes every connection without a word; this worker may join again.
    pub async fn close(self) {
        self.watch.depart(Departure::Ended);
        self.endpoint.shutdown(self.options.patience.farewell).await;
    }

    /// As [`close`](Self::close), but tells the coordinator why.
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
        parameters: Option<&mut [f32]>,
    ) -> Result<Next, ClientError> {
        let (started, encoded) = (Instant::now(), self.timing.encode_time);
        let next = self.exchange_untimed(event, gradient, parameters).await;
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
        parameters: Option<&mut [f32]>,
    ) -> Result<Next, ClientError> {
        let expected = self.layout.total() as usize;
        let gradient_len = |pushed: &PushInput| match pushed {
            PushInput::Gradient(gradient) => Some(gradient.len()),
            PushInput::Shared(pieces) => Some(pieces.iter().map(|piece| piece.len() / 4).sum()),
            PushInput::Encoded => None,
        };
        let lengths = [
            gradient.as_ref().and_then(gradient_len),
            parameters.as_ref().map(|parameters| parameters.len()),
        ];
        if let Some(found) = lengths.into_iter().flatten().find(|&l| l != expected) {
            return Err(ClientError::Length { expected, found });
        }
        let outgoing_push = match (gradient, &event) {
            (Some(PushInput::Gradient(gradient)), Event::Push { work, .. }) => {
                self.encode_gradient(gradient, *work)
            }
            (Some(PushInput::Shared(pieces)), Event::Push { .. }) => {
                OutgoingPush::Complete(PushPayload::from_pieces(&pieces, &self.slice_map))
            }
            (Some(PushInput::Encoded), Event::Push { .. }) => {
                OutgoingPush::Complete(PushPayload::encoded(self.encoder.end_parts()))
            }
            _ => OutgoingPush::Nothing,
        };
        self.exchange_with_retries(
            event,
            outgoing_push,
            parameters.map_or(PullDestination::Discard, PullDestination::Buffer),
        )
        .await
    }

    /// As [`push_pull`](Self::push_pull), of whatever is pushed.
    pub(crate) async fn push_pull_input(
        &mut self,
        pushed: PushInput,
        work: Work,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.exchange(Event::Push { work, pull: true }, Some(pushed), Some(parameters)).await
    }

    /// Pushes a gradient that is still being made, as it is made, and fetches the values for the next step,
    /// which are handed on as they come. Where the codec must know all of the gradient, it is pushed when it
    /// is done.
    ///
    /// # Errors
    /// As [`pull`](Self::pull), and [`ClientError::Interrupted`] if the gradient was given up.
    pub(crate) async fn push_pull_streamed(
        &mut self,
        work: Work,
        mut gradient_chunks: UnboundedReceiver<GradientChunk>,
        parameter_sender: &ParameterSender,
    ) -> Result<Next, ClientError> {
        let codec = self.session.plan.codecs.push;
        let outgoing_push = if codec.is_elementwise() {
            self.encoder.begin_slices(work.client, self.core.step());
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
        self.exchange_with_retries(
            Event::Push { work, pull: true },
            outgoing_push,
            PullDestination::Stream(parameter_sender),
        )
        .await
    }

    /// From now on the next gradient is computed while a push is on its way, if the plan has two in flight:
    /// values then come into the one of two buffers that [`PipelineState`] names.
    pub(crate) fn enable_pipelining(&mut self) {
        let core = std::mem::replace(&mut self.core, Worker::new(0, AckPolicy::Settled));
        self.core = core.with_in_flight(self.session.plan.mode.in_flight());
    }

    /// Of whoever computes ahead: which values are where, and what the gradient that is computed ahead is
    /// good for.
    pub(crate) fn pipeline_state(&self) -> PipelineState {
        let core = &self.core;
        PipelineState {
            latest_buffer: core.latest_buffer(),
            incoming_buffer: core.incoming_buffer(),
            is_gradient_usable: core.has_pipelined_gradient(),
        }
    }

    /// As [`push_pull`](Self::push_pull), for an exchange whose time nobody spends.
    pub(crate) async fn push_pull_in_background(
        &mut self,
        gradient: Gradient,
        work: Work,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        let encoding = self.timing.encode_time;
        let pushed = Some(PushInput::Gradient(gradient));
        let next = self.exchange_untimed(Event::Push { work, pull: true }, pushed, Some(parameters)).await;
        self.timing.encode_time = encoding;
        next
    }
}
