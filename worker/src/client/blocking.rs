//! A blocking client for compute threads, which performs network I/O on the calling thread.
//!
//! While the caller is inside a `BlockingClient` method, all I/O runs on its thread, so sending gradients and
//! receiving parameters wakes no other thread. While the caller computes, the network is initially left
//! unattended. A helper thread takes over if the computation lasts more than a few milliseconds, or if an
//! exchange runs in the background.
//!
//! A background exchange owns the underlying `Client`, so the next request first waits for that exchange to
//! finish. Only the process that joined the run can use the client, not a forked child.

mod device;
mod device_overlap;
mod in_place;
mod rows;
mod script;

use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytemuck::cast_slice;
use bytes::Bytes;
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use windlass_common::codec::Codec;
use windlass_common::codec::factors::FactoredGradient;
use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, WorkerId};
use windlass_common::kernels::floats::{AlignedFloats, copy_sparse};
use windlass_common::plan::{Cadence, Membership, Plan};
use windlass_common::wire::WorkerReport;

pub use device_overlap::OverlappedDevicePush;
pub use in_place::InPlaceReduce;
pub use script::BlockingGroup;

use super::destination::PullDestination;
use super::device::DeviceVariables;
use super::error::ClientError;
use super::gradient_buffers::Gradient;
use super::io_driver::IoDriver;
use super::request::{Next, PipelineState, PushInput};
use super::run_watch::RunWatch;
use super::streaming::{ExchangeOutcome, GradientChunk, ParameterChunk, StreamedParameters};
use super::timeline::Timeline;
use super::timing::HeldTime;
use super::{Client, JoinOptions, MomentsFn, PushResult, Work};

/// A worker's blocking connection to a run, for compute threads. Its methods are blocking versions of those
/// of [`Client`].
pub struct BlockingClient {
    plan: Plan,
    worker: WorkerId,
    /// The number of parameters in the model.
    pub(super) values: usize,
    /// The underlying async client, or the background task that currently owns it.
    slot: ClientSlot,
    /// A buffer for the gradient that is computed during a background exchange.
    spare_gradient: Option<Gradient>,
    /// The clients to train in the current federated round, as of the last request.
    clients: Vec<ClientId>,
    /// The clients whose data is assigned to this worker, as of the last request.
    assigned: Arc<[ClientId]>,
    /// Records how this worker spends its time, for profiling.
    timeline: Arc<Timeline>,
    /// The run state that other threads can read, such as whether the run is ending.
    watch: Arc<RunWatch>,
    // Dropped last, because the fields above may own tasks on the driver's runtime.
    driver: Arc<IoDriver>,
}

impl Drop for BlockingClient {
    fn drop(&mut self) {
        if self.driver.is_forked() {
            // Leak the client, because closing it would write to the parent process's connections.
            std::mem::forget((
                std::mem::replace(&mut self.slot, ClientSlot::Empty),
                Arc::clone(&self.driver),
            ));
        }
    }
}

/// A handle to the result of an exchange that runs in the background while the caller computes.
#[derive(Debug)]
pub(crate) struct BackgroundExchange(oneshot::Receiver<(Result<Next, ClientError>, AlignedFloats, HeldTime)>);

/// The current owner of the underlying client: the calling thread or a background task.
enum ClientSlot {
    Foreground(Box<InterruptibleClient>),
    /// A background exchange owns the client and returns it on completion.
    Background(JoinHandle<Box<InterruptibleClient>>),
    /// The client has been taken, or was lost when a background exchange panicked.
    Empty,
}

/// A client together with the signal that interrupts its requests.
struct InterruptibleClient {
    client: Client,
    interrupt: InterruptSignal,
}

/// How long a worker keeps running after an interrupt. A final checkpoint may need its pushes and residuals,
/// and a scheduler that terminates all processes may signal the servers slightly later.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// How long a worker keeps running after an interrupt if the coordinator has announced that the run is
/// ending.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(10);

/// Tracks whether this worker has been interrupted, and enforces the grace period.
struct InterruptSignal {
    /// Resolves when the worker is interrupted.
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// When the interrupt was received.
    received_at: Option<Instant>,
    /// Whether the worker keeps running after an interrupt, because a final checkpoint may need it.
    has_grace_period: bool,
    /// Reports whether the run is about to end, which extends the grace period.
    watch: Arc<RunWatch>,
}

impl InterruptSignal {
    /// Awaits `request`, or returns `ClientError::Interrupted` once the worker has been interrupted and any
    /// grace period has expired.
    async fn race<T>(
        &mut self,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let mut request = pin!(request);
        let since = match self.received_at {
            Some(since) => since,
            None => tokio::select! {
                biased;
                () = self.future.as_mut() => *self.received_at.insert(Instant::now()),
                done = &mut request => return done,
            },
        };
        let grace_periods: &[Duration] =
            if self.has_grace_period { &[GRACE_PERIOD, GRACE_PERIOD_MAX] } else { &[] };
        for &grace_period in grace_periods {
            match timeout_at(since + grace_period, &mut request).await {
                Ok(Ok(done)) => return Ok(done),
                Err(_) if self.watch.is_ending() => {}
                // Report the interrupt as the cause, regardless of any error that followed it.
                Ok(Err(_)) | Err(_) => break,
            }
        }
        Err(ClientError::Interrupted)
    }
}

impl fmt::Debug for BlockingClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockingClient").field("worker", &self.worker).finish_non_exhaustive()
    }
}

impl BlockingClient {
    /// Joins a run, and returns when the coordinator has admitted this worker.
    ///
    /// After `interrupted` resolves, requests fail with [`ClientError::Interrupted`]. They fail immediately
    /// if workers may leave the run or checkpoints are disabled. Otherwise they fail when the run ends or
    /// after a grace period of 3 s, which is extended to 10 s if the run is about to end.
    ///
    /// # Errors
    /// The errors of [`Client::join`], or if the network thread cannot be started.
    pub fn join(
        options: JoinOptions,
        interrupted: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Self, ClientError> {
        Self::join_with_moments(options, None, interrupted)
    }

    /// Like [`join`](Self::join). If `compute_moments` is given, the worker loads its data after joining, as
    /// with [`Client::join_before_loading`].
    pub(crate) fn join_with_moments(
        options: JoinOptions,
        compute_moments: Option<MomentsFn>,
        interrupted: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Self, ClientError> {
        let (future, watch) = (Box::pin(interrupted), Arc::default());
        Self::join_inner(
            options,
            compute_moments,
            InterruptSignal { future, received_at: None, has_grace_period: false, watch },
        )
    }

    /// The non-generic part of joining, which is compiled once instead of once per calling program.
    fn join_inner(
        options: JoinOptions,
        compute_moments: Option<MomentsFn>,
        mut interrupt: InterruptSignal,
    ) -> Result<Self, ClientError> {
        let driver = Arc::new(IoDriver::new().map_err(ClientError::Thread)?);
        let is_loading = compute_moments.is_some();
        let mut client =
            driver.drive(interrupt.race(Client::join_inner(options, compute_moments, is_loading)))?;
        let (plan, worker, values) = (client.plan().clone(), client.worker(), client.values().len());
        let (assigned, timeline) = (client.assigned(), Arc::clone(&client.timeline));
        interrupt.has_grace_period =
            plan.cluster.membership == Membership::Fixed && plan.checkpoints.every != Cadence::Never;
        let watch = Arc::clone(&client.watch);
        interrupt.watch = Arc::clone(&watch);
        let slot = ClientSlot::Foreground(Box::new(InterruptibleClient { client, interrupt }));
        Ok(Self {
            plan,
            worker,
            values,
            slot,
            spare_gradient: None,
            clients: Vec::new(),
            assigned,
            timeline,
            watch,
            driver,
        })
    }

    /// The run's configuration.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// This worker's ID.
    pub fn worker(&self) -> WorkerId {
        self.worker
    }

    /// Allocates a zeroed buffer for all of the model's parameters.
    pub fn values(&self) -> AlignedFloats {
        AlignedFloats::zeros(self.values)
    }

    /// Returns a buffer for a gradient of the whole model. It may contain data from an earlier gradient.
    pub fn gradient(&mut self) -> Gradient {
        let spare = self.spare_gradient.take();
        spare.unwrap_or_else(|| match &mut self.slot {
            ClientSlot::Foreground(inner) => inner.client.gradient(),
            ClientSlot::Background(_) | ClientSlot::Empty => Gradient::new(self.values),
        })
    }

    /// The clients assigned to this worker as of the last request. See [`Client::assigned`].
    pub fn assigned(&self) -> &Arc<[ClientId]> {
        &self.assigned
    }

    /// The result of [`Client::clients`] as of the last request.
    pub fn clients(&self) -> &[ClientId] {
        &self.clients
    }

    /// See [`Client::has_new_clients`].
    pub fn has_new_clients(&self) -> bool {
        self.foreground().is_some_and(Client::has_new_clients)
    }

    /// Describes the work done on one batch, for a push. See [`Client::batch`].
    pub fn batch(&self, examples: u32, loss: f32) -> Work {
        Work { client: ClientId(self.worker.0), examples, work: examples.into(), loss }
    }

    /// The blocking version of [`Client::pull`].
    ///
    /// # Errors
    /// See [`Client::pull`].
    pub fn pull(&mut self, parameters: &mut [f32]) -> Result<Next, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        let next = self.driver.drive(inner.interrupt.race(inner.client.pull(parameters)));
        self.refresh_assignment();
        next
    }

    /// The blocking version of [`Client::push`].
    ///
    /// # Errors
    /// See [`Client::push`].
    pub fn push(&mut self, gradient: Gradient, work: Work) -> Result<PushResult, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        let result = self.driver.drive(inner.interrupt.race(inner.client.push(gradient, work)));
        self.refresh_assignment();
        result
    }

    /// The blocking version of [`Client::push_pull`].
    ///
    /// # Errors
    /// See [`Client::push_pull`].
    pub fn push_pull(
        &mut self,
        gradient: Gradient,
        work: Work,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.push_pull_input(PushInput::Gradient(gradient), work, parameters)
    }

    /// Like [`push_pull`](Self::push_pull), but accepts any kind of `PushInput`.
    pub(crate) fn push_pull_input(
        &mut self,
        pushed: PushInput,
        work: Work,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.push_pull_into(pushed, work, (parameters, None))
    }

    fn push_pull_into(
        &mut self,
        pushed: PushInput,
        work: Work,
        destination: (&mut [f32], Option<&mut DeviceVariables>),
    ) -> Result<Next, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        let next =
            self.driver.drive(inner.interrupt.race(inner.client.push_pull_input(pushed, work, destination)));
        self.refresh_assignment();
        next
    }

    /// Encodes one part of the next push. See [`Client::encode_part`].
    pub(crate) fn encode_part(
        &mut self,
        is_first: bool,
        from: usize,
        values: &mut [f32],
    ) -> Result<(), ClientError> {
        let client = ClientId(self.worker.0);
        self.client()?.encode_part(is_first.then_some(client), from, values);
        Ok(())
    }

    /// Like [`Client::accepts_product`], but returns false during a background exchange.
    pub(crate) fn accepts_product(&self, variable: Range<usize>, terms: usize, columns: usize) -> bool {
        self.foreground().is_some_and(|client| client.accepts_product(variable, terms, columns))
    }

    /// Encodes a variable's gradient in factored form. See [`Client::encode_product`].
    pub(crate) fn encode_product(
        &mut self,
        variable: Range<usize>,
        product: &FactoredGradient<'_>,
    ) -> Result<(), ClientError> {
        self.client()?.encode_product(variable, product);
        Ok(())
    }

    /// Like [`push_pull`](Self::push_pull), but for callers that cannot recompute a gradient. If a server
    /// failure leaves the step without this push on some shard, the same gradient is pushed again.
    ///
    /// The gradient is the concatenation of the slices in `gradient`. `learning_rate` is passed to
    /// [`Client::set_rate`].
    ///
    /// # Errors
    /// See [`Client::push_pull`].
    pub fn push_pull_surely(
        &mut self,
        gradient: &[&[f32]],
        (work, learning_rate): (Work, Option<f32>),
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.push_pull_until_counted(
            |client| client.concat_gradient(gradient).map(PushInput::Gradient),
            (work, learning_rate),
            (parameters, None),
        )
    }

    /// Like [`push_pull_surely`](Self::push_pull_surely), but takes the gradient as shared byte buffers that
    /// contain `f32` elements. If the push codec is `f32`, the buffers are sent without copying.
    ///
    /// # Errors
    /// See [`Client::push_pull`].
    ///
    /// # Panics
    /// If a buffer is not aligned for `f32`.
    pub fn push_pull_shared(
        &mut self,
        gradient: &[Bytes],
        work: (Work, Option<f32>),
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        if self.plan.codecs.push == Codec::F32 {
            return self.push_pull_until_counted(
                |_| Ok(PushInput::Shared(gradient.to_vec())),
                work,
                (parameters, None),
            );
        }
        let floats = gradient.iter().filter(|piece| !piece.is_empty()).map(|piece| cast_slice(piece));
        self.push_pull_surely(&Vec::from_iter(floats), work, parameters)
    }

    fn push_pull_until_counted(
        &mut self,
        gradient: impl Fn(&mut Self) -> Result<PushInput, ClientError>,
        (work, learning_rate): (Work, Option<f32>),
        (parameters, mut device): (&mut [f32], Option<&mut DeviceVariables>),
    ) -> Result<Next, ClientError> {
        self.client()?.set_rate(learning_rate);
        let rows = Arc::clone(&self.client()?.attached_rows);
        let metrics = self.client()?.attached_metrics.clone();
        loop {
            self.client()?.attached_rows = Arc::clone(&rows);
            self.client()?.attached_metrics.clone_from(&metrics);
            let (pushed, step) = (gradient(self)?, self.client()?.core.pulled_step());
            match self.push_pull_into(pushed, work, (parameters, device.as_deref_mut()))? {
                Next::Step(next) if next == step => self.client()?.core.repeat_push(),
                next => return Ok(next),
            }
        }
    }

    /// The blocking version of [`Client::result`].
    ///
    /// # Errors
    /// See [`Client::result`].
    pub fn result(&mut self, parameters: &mut [f32]) -> Result<Next, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        let next = self.driver.drive(inner.interrupt.race(inner.client.result(parameters)));
        self.refresh_assignment();
        next
    }

    /// The blocking version of [`Client::wait_for_all`].
    ///
    /// # Errors
    /// See [`Client::result`].
    pub fn wait_for_all(&mut self) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.wait_for_all())
    }

    /// The blocking version of [`Client::drop_out`].
    ///
    /// # Errors
    /// See [`Client::drop_out`].
    pub fn drop_out(&mut self, client: ClientId) -> Result<(), ClientError> {
        self.drive(|inner| inner.drop_out(client))
    }

    /// The blocking version of [`Client::drop_non_finite`].
    ///
    /// # Errors
    /// See [`Client::drop_non_finite`].
    pub fn drop_non_finite(&mut self, client: ClientId) -> Result<(), ClientError> {
        self.drive(|inner| inner.drop_non_finite(client))
    }

    /// Like [`Client::validates_only`], but returns false during a background exchange.
    pub fn validates_only(&self) -> bool {
        self.foreground().is_some_and(Client::validates_only)
    }

    /// Like [`Client::is_disconnected`], but returns false during a background exchange.
    pub fn is_disconnected(&self) -> bool {
        self.foreground().is_some_and(Client::is_disconnected)
    }

    /// Like [`Client::applied_rounds`], but returns `None` during a background exchange.
    pub fn applied_rounds(&self) -> Option<u64> {
        self.foreground()?.applied_rounds()
    }

    /// Like [`Client::model_round`], but returns `None` during a background exchange.
    pub fn model_round(&self) -> Option<u64> {
        self.foreground()?.model_round()
    }

    /// The blocking version of [`Client::report_validation`].
    ///
    /// # Errors
    /// The same as for the async version.
    pub fn report_validation(
        &mut self,
        examples: u64,
        metrics: Vec<(String, f64)>,
        is_final: bool,
    ) -> Result<(), ClientError> {
        self.drive_until_interrupted(|client| client.report_validation(examples, metrics, is_final))
    }

    /// Like [`Client::local_examples`], but returns `None` during a background exchange.
    pub fn local_examples(&self) -> Option<Arc<AtomicU64>> {
        self.foreground().map(Client::local_examples)
    }

    /// Like [`Client::local_steps`], but returns `None` during a background exchange.
    pub fn local_steps(&self) -> Option<Arc<AtomicU64>> {
        self.foreground().map(Client::local_steps)
    }

    /// This worker's profiling timeline, for programs that exchange on one thread while they compute on
    /// another.
    pub fn timeline(&self) -> &Arc<Timeline> {
        &self.timeline
    }

    /// The blocking version of [`Client::log`].
    ///
    /// # Errors
    /// See [`Client::log`].
    pub fn log(&mut self, metrics: Vec<(String, f64)>) -> Result<(), ClientError> {
        self.drive(|client| client.log(metrics))
    }

    /// The step under which [`log`](Self::log) would record metrics now.
    ///
    /// # Errors
    /// If an earlier call was interrupted, or the process has forked.
    pub fn completed_steps(&mut self) -> Result<u64, ClientError> {
        Ok(self.client()?.completed_steps().0)
    }

    /// Like [`completed_steps`](Self::completed_steps), but returns `None` during a background exchange.
    pub fn known_steps(&self) -> Option<u64> {
        self.foreground().map(|client| client.completed_steps().0)
    }

    /// The blocking version of [`Client::leave`].
    ///
    /// # Errors
    /// See [`Client::leave`].
    pub fn leave(mut self, report: WorkerReport) -> Result<(), ClientError> {
        let client = self.take_client()?;
        self.driver.drive(client.leave(report))
    }

    /// The blocking version of [`Client::abort`].
    ///
    /// # Errors
    /// See [`Client::abort`].
    pub fn abort(self, reason: String) -> Result<(), ClientError> {
        self.abort_as(reason, None)
    }

    /// The blocking version of [`Client::abort_as`].
    ///
    /// # Errors
    /// See [`Client::abort`].
    pub fn abort_as(mut self, reason: String, kind: Option<FailureKind>) -> Result<(), ClientError> {
        let client = self.take_client()?;
        self.driver.drive(client.abort_as(reason, kind))
    }

    /// The blocking version of [`Client::close`].
    pub fn close(mut self) {
        if let Ok(client) = self.take_client() {
            self.driver.drive(client.close());
        }
    }

    /// The blocking version of [`Client::withdraw`].
    pub(crate) fn withdraw(mut self, reason: String) {
        if let Ok(client) = self.take_client() {
            self.driver.drive(client.withdraw(reason));
        }
    }

    /// Starts pushing a gradient that is still being computed, and pulling the parameters for the next step.
    /// Returns a sender for the gradient chunks and the stream of incoming parameters. No other request can
    /// be made until [`finish_streamed`](Self::finish_streamed) is called.
    pub(crate) fn push_pull_streamed(
        &mut self,
        work: Work,
        needs_buffer: bool,
    ) -> Result<(UnboundedSender<GradientChunk>, StreamedParameters), ClientError> {
        let ((sender, gradient_chunks), (parameter_sender, parameter_receiver)) =
            (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        self.spawn_exchange(|mut inner| async move {
            let encoded = inner.client.timing.encode_time;
            let destination = PullDestination::Stream(&parameter_sender);
            let exchange = inner.client.push_pull_streamed(work, (gradient_chunks, None), destination);
            let result = inner.interrupt.race(exchange).await;
            let client = &mut inner.client;
            let (gradient, clients) = (needs_buffer.then(|| client.gradient()), client.clients().to_vec());
            let (assigned, encode_time, held_time) =
                (client.assigned(), client.timing.encode_time - encoded, client.timing.held_time);
            // The receiver is gone if the caller has abandoned its gradient. The caller then makes a new
            // request.
            let _ = parameter_sender.send(ParameterChunk::Done(ExchangeOutcome {
                result,
                gradient,
                clients,
                assigned,
                encode_time,
                held_time,
            }));
            inner
        })?;
        Ok((
            sender,
            StreamedParameters::new(parameter_receiver, Arc::clone(&self.driver), self.plan.cluster.shards()),
        ))
    }

    /// See [`Client::enable_pipelining`].
    pub(crate) fn enable_pipelining(&mut self) -> Result<(), ClientError> {
        self.client()?.enable_pipelining();
        Ok(())
    }

    /// Declares that the caller computes each gradient during its previous push, on a copy of the parameters from
    /// before that push. Staleness and its bound then account for that. This has an effect only with `--in-flight 2`.
    ///
    /// # Errors
    /// If the client can no longer be used.
    pub fn compute_ahead(&mut self) -> Result<(), ClientError> {
        let client = self.client()?;
        client.enable_pipelining();
        client.core = client.core.clone().with_one_buffer();
        Ok(())
    }

    /// See [`Client::pipeline_state`].
    pub(crate) fn pipeline_state(&mut self) -> Result<PipelineState, ClientError> {
        Ok(self.client()?.pipeline_state())
    }

    /// Records that the gradient that was computed ahead will not be pushed.
    pub(crate) fn discard_pipelined_gradient(&mut self) -> Result<(), ClientError> {
        self.client()?.core.discard_pipelined_gradient();
        Ok(())
    }

    /// Starts pushing a gradient and pulling parameters in the background, so that the calling thread can
    /// compute the next gradient.
    pub(crate) fn push_pull_in_background(
        &mut self,
        gradient: Gradient,
        work: Work,
        mut parameters: AlignedFloats,
    ) -> Result<BackgroundExchange, ClientError> {
        let (sender, receiver) = oneshot::channel();
        // Reserve the next gradient buffer now, because the background task takes the client and its buffer
        // pool.
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.spare_gradient.get_or_insert_with(|| inner.client.gradient());
        self.timeline.stamps().begin_background_push();
        self.spawn_exchange(|mut inner| async move {
            let exchange = inner.client.push_pull_in_background(gradient, work, &mut parameters);
            let next = inner.interrupt.race(exchange).await;
            // The receiver is gone if the caller no longer needs the result. The caller then makes a new
            // request.
            let _ = sender.send((next, parameters, inner.client.timing.held_time));
            inner
        })?;
        Ok(BackgroundExchange(receiver))
    }

    /// Waits for a background exchange to finish. Returns what the worker should do next, the parameter
    /// buffer, and how long the last shard to reply held the request.
    pub(crate) fn finish_background(
        &mut self,
        BackgroundExchange(mut receiver): BackgroundExchange,
    ) -> Result<(Next, AlignedFloats, HeldTime), ClientError> {
        self.timeline.end_overlap(std::time::Instant::now());
        reclaim_client(&mut self.slot, &self.driver)?;
        self.refresh_assignment();
        let (next, parameters, hold) = receiver.try_recv().map_err(|_| ClientError::Interrupted)?;
        Ok((next?, parameters, hold))
    }

    /// Records the outcome of a streamed exchange, and returns what the worker should do next.
    pub(crate) fn finish_streamed(&mut self, done: ExchangeOutcome) -> Result<Next, ClientError> {
        self.spare_gradient = done.gradient;
        (self.clients, self.assigned) = (done.clients, done.assigned);
        done.result
    }

    /// Runs a request on the calling thread until it completes, even after an interrupt.
    fn drive<'a, T, F>(&'a mut self, request: impl FnOnce(&'a mut Client) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(request(&mut inner.client))
    }

    /// Runs a request on the calling thread, until it completes or an interrupt ends it.
    fn drive_until_interrupted<'a, T, F>(
        &'a mut self,
        request: impl FnOnce(&'a mut Client) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(request(&mut inner.client)))
    }

    /// Moves the client into a task that runs `exchange` in the background.
    fn spawn_exchange<F>(
        &mut self,
        exchange: impl FnOnce(Box<InterruptibleClient>) -> F,
    ) -> Result<(), ClientError>
    where
        F: Future<Output = Box<InterruptibleClient>> + Send + 'static,
    {
        reclaim_client(&mut self.slot, &self.driver)?;
        if let ClientSlot::Foreground(inner) = std::mem::replace(&mut self.slot, ClientSlot::Empty) {
            self.timeline.start_overlap();
            self.slot = ClientSlot::Background(self.driver.spawn(exchange(inner)));
        }
        Ok(())
    }

    /// Returns the underlying client, unless a background exchange owns it.
    fn foreground(&self) -> Option<&Client> {
        if let ClientSlot::Foreground(inner) = &self.slot { Some(&inner.client) } else { None }
    }

    /// Returns the underlying client, after waiting for any background exchange to finish.
    pub(super) fn client(&mut self) -> Result<&mut Client, ClientError> {
        Ok(&mut reclaim_client(&mut self.slot, &self.driver)?.client)
    }

    /// Concatenates `pieces` into a gradient buffer.
    pub(super) fn concat_gradient(&mut self, pieces: &[&[f32]]) -> Result<Gradient, ClientError> {
        ClientError::check_elements(self.values, pieces.iter().map(|piece| piece.len()).sum())?;
        let (mut gradient, mut start) = (self.gradient(), 0);
        for piece in pieces {
            copy_sparse(&mut gradient[start..start + piece.len()], piece);
            start += piece.len();
        }
        Ok(gradient)
    }

    /// Updates the cached `assigned` and `clients` lists after an exchange.
    fn refresh_assignment(&mut self) {
        if let ClientSlot::Foreground(inner) = &mut self.slot {
            self.assigned = inner.client.assigned();
            self.clients.clear();
            self.clients.extend_from_slice(inner.client.clients());
        }
    }

    /// Takes ownership of the underlying client for its final request.
    fn take_client(&mut self) -> Result<Client, ClientError> {
        reclaim_client(&mut self.slot, &self.driver)?;
        match std::mem::replace(&mut self.slot, ClientSlot::Empty) {
            ClientSlot::Foreground(inner) => Ok(inner.client),
            ClientSlot::Background(_) | ClientSlot::Empty => Err(ClientError::Interrupted),
        }
    }
}

/// Waits for any background exchange to finish, and returns the client. Fails in a forked child of the
/// process that joined, because the child would encrypt packets with packet numbers that have already been
/// used.
fn reclaim_client<'a>(
    slot: &'a mut ClientSlot,
    driver: &IoDriver,
) -> Result<&'a mut InterruptibleClient, ClientError> {
    driver.check_not_forked()?;
    if let ClientSlot::Background(exchange) = slot {
        *slot = driver.drive(exchange).map_or(ClientSlot::Empty, ClientSlot::Foreground);
        driver.set_background_active(false);
    }
    match slot {
        ClientSlot::Foreground(inner) => Ok(inner),
        ClientSlot::Background(_) | ClientSlot::Empty => Err(ClientError::Interrupted),
    }
}
