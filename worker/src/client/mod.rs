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
mod io_driver;
mod moments;
mod overlapped;
mod pieces;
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
mod silence;
mod site;
mod streamed_push;
pub(crate) mod streaming;
mod timeline;
mod timeouts;
mod timing;
mod transfer;
mod values_encoding;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::sync::mpsc::UnboundedReceiver;
use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, GroupId, Stage, Step, VariableId, WorkerId};
use windlass_common::kernels::floats::Floats;
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::{Mode, Plan};
use windlass_common::slice_map::SliceMap;
use windlass_common::wire::{
    self, Body, OnFinished, Question, Reject, RowGradients, WorkerReport, check_metrics,
};
use windlass_transport::{
    CongestionControl, Connection, Endpoint, Identity, IdentityError, Limits, Meter, Pool, Role,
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
pub(crate) use moments::Describe;
pub use overlapped::OverlappedPush;
pub use request::Next;
pub(crate) use request::Pushed;
pub use run_watch::{Departure, RunWatch};
pub use site::report_moments;
pub use timeline::Timeline;
pub use timeouts::{FAREWELL, LEAVE_WITHIN, Patience, SILENCE_MAX, STATUS_SILENCE_MAX};

use crate::client::control_stream::{AssignedClients, ControlStream, joining};
use crate::client::destination::Destination;
use crate::client::gradient_buffers::Gradients;
use crate::client::group::Calls;
use crate::client::heartbeat::Heartbeat;
use crate::client::push_payload::PushPayload;
use crate::client::request::Ahead;
use crate::client::route::{CallStream, Route};
use crate::client::shard_stream::{ShardStream, connect};
use crate::client::streamed_push::{OutgoingPush, StreamedPush};
use crate::client::streaming::{Arrivals, GradientChunk};
use crate::client::timeouts::REJOINS_MAX;
use crate::client::timing::ClientTiming;

/// Unused buffers for values and gradients in parts, in times of the model's bytes.
pub(crate) const POOLED_MODELS: usize = 2;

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
    pub patience: Patience,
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
            patience: Patience::default(),
        })
    }
}

/// A worker's place in a run.
///
/// One request is in flight at a time. When a connection breaks, the request is taken up again over a new
/// one, under the same number, so that a push counts once. Each request ends: with its answer, with the end
/// of the run, or with an error when a server says nothing for 30 s ([`Patience`]; a shard that makes a
/// worker wait says every other second whom for, and the coordinator that it lives; how long a worker may
/// hold others up is the coordinator's to decide). A request whose future is dropped before its end, or that
/// ended with an error, leaves a client that can only be closed.
#[derive(Debug)]
pub struct Client {
    endpoint: Endpoint,
    options: JoinOptions,
    session: ControlStream,
    watch: Arc<RunWatch>,
    route: Arc<Route>,
    /// The collective calls of all workers, and their codec state. A call holds the lock while the client rejoins.
    world: Calls,
    compressor: Arc<tokio::sync::Mutex<Compressor>>,
    /// The number of the last upload.
    uploads: u64,
    /// The last stage whose end this worker has reached.
    barrier: Option<Stage>,
    /// Whether the start of training still waits for this worker's first request.
    is_loading: bool,
    /// The last validation result, which a restarted coordinator needs again.
    validation: Option<Question>,
    /// Steps that this worker has made by itself between pushes.
    local_steps: Arc<AtomicU64>,
    connections: Vec<Connection>,
    links: Vec<ShardStream>,
    /// The streams of earlier lookups, by shard.
    lookup_streams: Vec<Option<CallStream>>,
    /// The row gradients of the next push, by shard.
    attached_rows: Arc<[Vec<RowGradients>]>,
    core: Worker,
    /// The learning rate of pushes, if not that of the plan.
    rate: Option<f32>,
    /// What has become of the last push.
    taken: PushResult,
    layout: Layout,
    placement: Placement,
    cuts: SliceMap,
    gradients: Gradients,
    /// For values that are handed on slice by slice.
    pool: Pool,
    encoder: Encoder,
    times: ClientTiming,
    timeline: Arc<Timeline>,
}

impl Client {
    /// Joins a run, and resolves when the coordinator has admitted this worker: at the latest when the plan's
    /// deadline for joining is over, at which the coordinator ends the run.
    ///
    /// # Errors
    /// If the coordinator or a server cannot be reached in time, says nothing, or refuses this worker.
    pub async fn join(options: JoinOptions) -> Result<Self, ClientError> {
        Self::join_by(options, None, false).await
    }

    /// As [`join`](Self::join), for a worker that loads its data afterward. Training and its clock do not start
    /// before this worker's first pull.
    ///
    /// # Errors
    /// As [`join`](Self::join).
    pub async fn join_before_loading(options: JoinOptions) -> Result<Self, ClientError> {
        Self::join_by(options, None, true).await
    }

    /// Behind a pointer, so that it is built once, and not again into each program.
    /// `describe` adds up the features of the worker's data, if the plan is not complete without that.
    pub(crate) fn join_by(
        options: JoinOptions,
        describe: Option<Describe>,
        is_loading: bool,
    ) -> BoxFuture<'static, Result<Self, ClientError>> {
        Box::pin(async move {
            let Role::Worker(_) = options.identity.role() else {
                return Err(ClientError::WrongRole { expected: "a worker", found: options.identity.role() });
            };
            let limits =
                Limits { congestion_control: CongestionControl::from_environment()?, ..Limits::default() };
            let endpoint = Endpoint::client(&options.identity, &limits)?;
            let (within, patience) = (options.connect_deadline, options.patience);
            let (coordinator, watch) = (&options.coordinator, Arc::<RunWatch>::default());
            let mut times = 0;
            let (mut session, placement, (connections, links)) = loop {
                let joined = ControlStream::join(
                    &endpoint,
                    coordinator,
                    joining(is_loading),
                    within,
                    patience,
                    &watch,
                )
                .await;
                let session = match joined {
                    Err(ClientError::AskedForData { plan }) => {
                        let waits = (within, patience);
                        let moments = moments::compute(&plan, describe.clone()).await?;
                        moments::tell(&endpoint, coordinator, moments, waits).await?;
                        continue;
                    }
                    joined => joined?,
                };
                endpoint.set_link_rate(session.plan.heterogeneity.link_rate);
                endpoint.set_link_latency(session.plan.heterogeneity.link_latency);
                let placement = session.plan.placement()?;
                match connect(&endpoint, &session, &placement, within, patience.silence).await {
                    // A server was lost meanwhile, and the run goes on in a new lineage.
                    Err(error) if error.is_passing() && times < REJOINS_MAX => times += 1,
                    Err(error) => {
                        session.give_up(&error.to_string());
                        endpoint.shutdown(patience.farewell).await;
                        return Err(error);
                    }
                    Ok(connected) => break (session, placement, connected),
                }
            };
            let layout = session.plan.layout().map_err(windlass_common::plan::PlanError::from)?;
            let local_steps = Arc::default();
            let has_rounds = matches!(session.plan.mode, Mode::Fedavg(_));
            let timeline = Arc::new(Timeline::new(session.envelope.worker, has_rounds));
            session.beat(Heartbeat::new(&session.plan, &connections, &local_steps, &timeline));
            let mut core = Worker::new(links.len(), AckPolicy::of(&session.plan));
            core.handle(session.admitted(), &mut Vec::new());
            let gradients = Gradients::new(layout.total() as usize);
            let pool = Pool::new(POOLED_MODELS * 4 * layout.total() as usize);
            let cuts = SliceMap::new(&layout, &placement);
            let encoder = Encoder::of(&session.plan, &layout, &placement);
            let taken = PushResult::Unused;
            watch.restarts_together.store(session.plan.restarts_together(), Ordering::Relaxed);
            watch.set_stage(session.welcome.stage.stage);
            let route = Route::new(&endpoint, &session, &connections, within, &local_steps);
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
                uploads: 0,
                barrier: None,
                is_loading,
                validation: None,
                local_steps,
                connections,
                links,
                lookup_streams: Vec::new(),
                attached_rows: Arc::default(),
                core,
                rate: None,
                taken,
                layout,
                placement,
                cuts,
                gradients,
                pool,
                encoder,
                times: ClientTiming::default(),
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
    pub fn meters(&self) -> Vec<Meter> {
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
    pub fn set_rate(&mut self, rate: Option<f32>) {
        self.rate = rate;
    }

    /// A buffer for a gradient of the whole model; what it holds is left from before.
    pub fn gradient(&mut self) -> Gradient {
        self.gradients.take()
    }

    /// A buffer for the values of the whole model.
    pub fn values(&self) -> Floats {
        Floats::zeros(self.layout.total() as usize)
    }

    /// Fetches the values for the next step into `values`, which must be the buffer of the last pull as that
    /// left it: what has not changed on the servers since is not sent again.
    ///
    /// # Errors
    /// If the run has ended, a server is gone for good, or the buffer has the wrong length.
    pub async fn pull(&mut self, values: &mut [f32]) -> Result<Next, ClientError> {
        self.exchange(Event::Pull, None, Some(values)).await
    }

    /// Pushes a gradient and resolves when every shard has acknowledged it, or, where pushes are held until a
    /// round or a buffer is full, when every shard has it. Says what has become of it by then.
    ///
    /// # Errors
    /// As [`pull`](Self::pull).
    pub async fn push(&mut self, gradient: Gradient, work: Work) -> Result<PushResult, ClientError> {
        self.exchange(Event::Push { work, pull: false }, Some(Pushed::Gradient(gradient)), None).await?;
        Ok(self.taken)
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
        values: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.push_pull_to(Pushed::Gradient(gradient), work, values).await
    }

    /// Says that this worker has done its part, and fetches the values when all workers have: the result of the
    /// run. Nothing can be pushed after that. Only a worker that was told that the training is over may be
    /// given a step instead: the run has gone back, and needs it again.
    ///
    /// # Errors
    /// As [`pull`](Self::pull).
    pub async fn result(&mut self, values: &mut [f32]) -> Result<Next, ClientError> {
        self.result_into(Some(values)).await
    }

    /// As [`result`](Self::result), for a worker that is about to leave and does not need the parameters.
    ///
    /// # Errors
    /// As [`pull`](Self::pull).
    pub async fn wait_for_all(&mut self) -> Result<(), ClientError> {
        self.result_into(None).await.map(drop)
    }

    async fn result_into(&mut self, mut values: Option<&mut [f32]>) -> Result<Next, ClientError> {
        loop {
            if let Err(error) = self.session.say(Body::Done).await
                && !self.may_rejoin(&error, 0)
            {
                return Err(error);
            }
            match self.exchange(Event::Result, None, values.as_deref_mut()).await? {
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
        let said = self.session.say(Body::Dropped { client, step }).await;
        self.unless_site_rejoins(said)
    }

    /// As [`drop_out`](Self::drop_out), because the client's update contains NaN or infinity. The run fails if that
    /// costs three consecutive rounds their quorum.
    ///
    /// # Errors
    /// If the run has ended.
    pub async fn drop_non_finite(&mut self, client: ClientId) -> Result<(), ClientError> {
        let step = self.core.step();
        match self.session.say(Body::NonFinite { client, step }).await {
            // The next pull rejoins, and the round then asks for this client again.
            Err(error) if self.may_rejoin(&error, 0) => Ok(()),
            said => said,
        }
    }

    /// Leaves the run. Leaving before [`Next::Finished`] ends it for all where its membership is fixed; where
    /// it is elastic, and in a federation, the others go on, and this worker may join again.
    ///
    /// # Errors
    /// If the coordinator could not be told within [`Patience::farewell`].
    pub async fn leave(mut self, report: WorkerReport) -> Result<(), ClientError> {
        self.watch.depart(Departure::Ended);
        let within = self.options.patience.leave;
        // The spans of its last steps stay with the run.
        self.timeline.sample(Instant::now());
        let last = vec![
            self.heartbeat().body(self.core.step().max(self.world.step)),
            Body::Leave(self.times.with(report)),
        ];
        let told = self.session.say_last(last, within).await;
        self.endpoint.shutdown(self.options.patience.farewell).await;
        told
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
        let said = self.session.say(Body::Metrics { metrics }).await;
        self.unless_site_rejoins(said)
    }

    /// Ends the run for all, and says why. In a [federation](Plan::is_federation), only this worker leaves, and
    /// `reason` is not sent, because it may quote private data.
    ///
    /// # Errors
    /// If the coordinator could not be told within [`Patience::farewell`].
    pub async fn abort(self, reason: String) -> Result<(), ClientError> {
        self.abort_as(reason, None).await
    }

    /// As [`abort`](Self::abort), with a kind of failure that reaches observers and the summary of the run.
    ///
    /// # Errors
    /// As [`abort`](Self::abort).
    pub async fn abort_as(mut self, reason: String, kind: Option<FailureKind>) -> Result<(), ClientError> {
        self.watch.depart(Departure::Ended);
        let within = self.options.patience.farewell;
        let reason = if self.plan().is_federation() { String::new() } else { reason };
        let told = self.session.say_last(vec![Body::Abort { reason, kind }], within).await;
        self.endpoint.shutdown(within).await;
        told
    }

    /// Closes every connection without a word; this worker may join again.
    pub async fn close(self) {
        self.watch.depart(Departure::Ended);
        self.endpoint.shutdown(self.options.patience.farewell).await;
    }

    /// As [`close`](Self::close), but tells the coordinator why.
    pub(crate) async fn give_up(self, why: String) {
        self.session.give_up(&why);
        self.close().await;
    }

    fn heartbeat(&self) -> Heartbeat {
        Heartbeat::new(&self.session.plan, &self.connections, &self.local_steps, &self.timeline)
    }

    async fn exchange(
        &mut self,
        event: Event,
        gradient: Option<Pushed>,
        values: Option<&mut [f32]>,
    ) -> Result<Next, ClientError> {
        let (begun, encoded) = (Instant::now(), self.times.encoding);
        let next = self.exchange_all(event, gradient, values).await;
        // The wait for the final result is not part of the worker's training time.
        if !self.core.is_done() {
            self.times.exchanged_since(begun, encoded);
        }
        next
    }

    async fn exchange_all(
        &mut self,
        event: Event,
        gradient: Option<Pushed>,
        values: Option<&mut [f32]>,
    ) -> Result<Next, ClientError> {
        let expected = self.layout.total() as usize;
        let of_gradient = |pushed: &Pushed| match pushed {
            Pushed::Gradient(gradient) => Some(gradient.len()),
            Pushed::Shared(pieces) => Some(pieces.iter().map(|piece| piece.len() / 4).sum()),
            Pushed::Encoded => None,
        };
        let lengths = [gradient.as_ref().and_then(of_gradient), values.as_ref().map(|values| values.len())];
        if let Some(found) = lengths.into_iter().flatten().find(|&l| l != expected) {
            return Err(ClientError::Length { expected, found });
        }
        let going = match (gradient, &event) {
            (Some(Pushed::Gradient(gradient)), Event::Push { work, .. }) => self.outgoing(gradient, *work),
            (Some(Pushed::Shared(pieces)), Event::Push { .. }) => {
                OutgoingPush::Whole(PushPayload::of_pieces(&pieces, &self.cuts))
            }
            (Some(Pushed::Encoded), Event::Push { .. }) => {
                OutgoingPush::Whole(PushPayload::encoded(self.encoder.end_parts()))
            }
            _ => OutgoingPush::Nothing,
        };
        self.until_answered(event, going, values.map_or(Destination::Nowhere, Destination::Buffer)).await
    }

    /// As [`push_pull`](Self::push_pull), of whatever is pushed.
    pub(crate) async fn push_pull_to(
        &mut self,
        pushed: Pushed,
        work: Work,
        values: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.exchange(Event::Push { work, pull: true }, Some(pushed), Some(values)).await
    }

    /// Pushes a gradient that is still being made, as it is made, and fetches the values for the next step,
    /// which are handed on as they come. Where the codec must know all of the gradient, it is pushed when it
    /// is done.
    ///
    /// # Errors
    /// As [`pull`](Self::pull), and [`ClientError::Interrupted`] if the gradient was given up.
    pub(crate) async fn push_pull_in_parts(
        &mut self,
        work: Work,
        mut made: UnboundedReceiver<GradientChunk>,
        arrivals: &Arrivals,
    ) -> Result<Next, ClientError> {
        let codec = self.session.plan.codecs.push;
        let going = if codec.is_elementwise() {
            self.encoder.begin_slices(work.client, self.core.step());
            let (making, slices) =
                StreamedPush::new(made, codec, self.layout.total() as usize, self.links.len());
            OutgoingPush::Making(making, slices)
        } else {
            let Some(GradientChunk::Whole(gradient)) = made.recv().await else {
                return Err(ClientError::Interrupted);
            };
            self.outgoing(gradient, work)
        };
        self.until_answered(Event::Push { work, pull: true }, going, Destination::Arrivals(arrivals)).await
    }

    /// From now on the next gradient is computed while a push is on its way, if the plan has two in flight:
    /// values then come into the one of two buffers that [`Ahead`] names.
    pub(crate) fn compute_ahead(&mut self) {
        let core = std::mem::replace(&mut self.core, Worker::new(0, AckPolicy::Settled));
        self.core = core.with_in_flight(self.session.plan.mode.in_flight());
    }

    /// Of whoever computes ahead: which values are where, and what the gradient that is computed ahead is
    /// good for.
    pub(crate) fn ahead(&self) -> Ahead {
        let core = &self.core;
        Ahead { newest: core.newest(), incoming: core.incoming(), is_next: core.is_ahead() }
    }

    /// As [`push_pull`](Self::push_pull), for an exchange whose time nobody spends.
    pub(crate) async fn push_pull_behind(
        &mut self,
        gradient: Gradient,
        work: Work,
        values: &mut [f32],
    ) -> Result<Next, ClientError> {
        let encoding = self.times.encoding;
        let pushed = Some(Pushed::Gradient(gradient));
        let next = self.exchange_all(Event::Push { work, pull: true }, pushed, Some(values)).await;
        self.times.encoding = encoding;
        next
    }
}
