//! The client for a thread that computes: it moves the bytes itself while it has nothing else to do.
//!
//! All of the network runs on the calling thread for as long as it is in one of the methods: what it has
//! computed goes out and what it needs comes in without any other thread being woken. While it computes,
//! nobody looks after the network at first; when that takes longer than a few milliseconds, or an exchange
//! goes on behind the computation, a companion does.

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
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::plan::{Cadence, Membership, Plan};
use windlass_common::wire::WorkerReport;

pub use in_place::InPlaceReduce;
pub use script::BlockingGroup;

use super::error::ClientError;
use super::gradient_buffers::Gradient;
use super::io_driver::IoDriver;
use super::request::{Next, PipelineState, PushInput};
use super::run_watch::RunWatch;
use super::streaming::{ExchangeOutcome, GradientChunk, ParameterChunk, StreamedParameters};
use super::timeline::Timeline;
use super::timing::HeldTime;
use super::{Client, JoinOptions, MomentsFn, PushResult, Work};

/// A worker's place in a run, for threads that compute. The methods are those of [`Client`], and wait.
pub struct BlockingClient {
    plan: Plan,
    worker: WorkerId,
    pub(super) values: usize,
    slot: ClientSlot,
    /// A buffer for what is computed while an exchange goes on behind the computation.
    spare_gradient: Option<Gradient>,
    clients: Vec<ClientId>,
    assigned: Arc<[ClientId]>,
    timeline: Arc<Timeline>,
    watch: Arc<RunWatch>,
    // Dropped last: what is above may have tasks of its runtime.
    driver: Arc<IoDriver>,
}

impl Drop for BlockingClient {
    fn drop(&mut self) {
        if self.driver.is_forked() {
            // Closing the connections would write to those of the process that joined.
            std::mem::forget((
                std::mem::replace(&mut self.slot, ClientSlot::Empty),
                Arc::clone(&self.driver),
            ));
        }
    }
}

/// An exchange that goes on behind the computation.
#[derive(Debug)]
pub(crate) struct BackgroundExchange(oneshot::Receiver<(Result<Next, ClientError>, AlignedFloats, HeldTime)>);

/// Where the client is.
enum ClientSlot {
    Foreground(Box<InterruptibleClient>),
    /// With an exchange that goes on behind the computation.
    Background(JoinHandle<Box<InterruptibleClient>>),
    /// Lost with an exchange that panicked.
    Empty,
}

/// A client, and whether it is to end.
struct InterruptibleClient {
    client: Client,
    interrupt: InterruptSignal,
}

/// How long a worker that is told to end goes on. A last checkpoint may need its pushes and residuals, and a
/// scheduler that ends all processes may tell the servers a little later.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The same, once the coordinator has said that the run is about to end.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(10);

/// Knows whether this worker is told to end, and how long it goes on.
struct InterruptSignal {
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// When it was told.
    received_at: Option<Instant>,
    /// Whether a last checkpoint may need it.
    has_grace_period: bool,
    watch: Arc<RunWatch>,
}

impl InterruptSignal {
    /// What the request comes to, unless this worker ends before.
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
                // Whatever has happened since, this worker ends because it was told to.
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
    /// Joins a run, and returns when the coordinator has admitted this worker. Once `interrupted` resolves,
    /// requests end with [`ClientError::Interrupted`]: at once where workers may leave or no checkpoints are
    /// kept, otherwise when the run has ended or does not within 3 s, or 10 s if it is about to.
    ///
    /// # Errors
    /// As [`Client::join`], and if the system gives no thread.
    pub fn join(
        options: JoinOptions,
        interrupted: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Self, ClientError> {
        Self::join_with_moments(options, None, interrupted)
    }

    /// As [`join`](Self::join). With `describe`, the worker loads its data afterward, as with
    /// [`Client::join_before_loading`].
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

    /// The same whoever calls, so that it is built once, and not again into each program.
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

    /// Which worker this is.
    pub fn worker(&self) -> WorkerId {
        self.worker
    }

    /// A buffer for the values of the whole model.
    pub fn values(&self) -> AlignedFloats {
        AlignedFloats::zeros(self.values)
    }

    /// A buffer for a gradient of the whole model; what it holds is left from before.
    pub fn gradient(&mut self) -> Gradient {
        let spare = self.spare_gradient.take();
        spare.unwrap_or_else(|| match &mut self.slot {
            ClientSlot::Foreground(inner) => inner.client.gradient(),
            ClientSlot::Background(_) | ClientSlot::Empty => Gradient::new(self.values),
        })
    }

    /// As [`Client::assigned`], as of the last request.
    pub fn assigned(&self) -> &Arc<[ClientId]> {
        &self.assigned
    }

    /// The earlier name of [`assigned`](Self::assigned).
    #[deprecated(note = "renamed to `assigned`")]
    pub fn hosted(&self) -> &Arc<[ClientId]> {
        self.assigned()
    }

    /// As [`Client::clients`].
    pub fn clients(&self) -> &[ClientId] {
        &self.clients
    }

    /// As [`Client::batch`].
    pub fn batch(&self, examples: u32, loss: f32) -> Work {
        Work { client: ClientId(self.worker.0), examples, work: examples.into(), loss }
    }

    /// As [`Client::pull`].
    ///
    /// # Errors
    /// As [`Client::pull`].
    pub fn pull(&mut self, parameters: &mut [f32]) -> Result<Next, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        let next = self.driver.drive(inner.interrupt.race(inner.client.pull(parameters)));
        self.refresh_assignment();
        next
    }

    /// As [`Client::push`].
    ///
    /// # Errors
    /// As [`Client::push`].
    pub fn push(&mut self, gradient: Gradient, work: Work) -> Result<PushResult, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        let result = self.driver.drive(inner.interrupt.race(inner.client.push(gradient, work)));
        self.refresh_assignment();
        result
    }

    /// As [`Client::push_pull`].
    ///
    /// # Errors
    /// As [`Client::push_pull`].
    pub fn push_pull(
        &mut self,
        gradient: Gradient,
        work: Work,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.push_pull_input(PushInput::Gradient(gradient), work, parameters)
    }

    /// As [`Client::push_pull_input`].
    pub(crate) fn push_pull_input(
        &mut self,
        pushed: PushInput,
        work: Work,
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        let next =
            self.driver.drive(inner.interrupt.race(inner.client.push_pull_input(pushed, work, parameters)));
        self.refresh_assignment();
        next
    }

    /// As [`Client::encode_part`].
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

    /// As [`Client::accepts_product`].
    pub(crate) fn accepts_product(&self, variable: Range<usize>, terms: usize, columns: usize) -> bool {
        match &self.slot {
            ClientSlot::Foreground(inner) => inner.client.accepts_product(variable, terms, columns),
            ClientSlot::Background(_) | ClientSlot::Empty => false,
        }
    }

    /// As [`Client::encode_product`].
    pub(crate) fn encode_product(
        &mut self,
        variable: Range<usize>,
        product: &FactoredGradient<'_>,
    ) -> Result<(), ClientError> {
        self.client()?.encode_product(variable, product);
        Ok(())
    }

    /// As [`push_pull`](Self::push_pull), for whoever cannot compute a gradient again: if the step goes on
    /// without its push on some shard, since a server was lost, it is pushed once more. The gradient is
    /// given in pieces, end to end. `rate` is that of [`Client::set_rate`].
    ///
    /// # Errors
    /// As [`Client::push_pull`].
    pub fn push_pull_surely(
        &mut self,
        gradient: &[&[f32]],
        (work, learning_rate): (Work, Option<f32>),
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.push_pull_until_counted(
            |client| client.concat_gradient(gradient).map(PushInput::Gradient),
            (work, learning_rate),
            parameters,
        )
    }

    /// As [`push_pull_surely`](Self::push_pull_surely), for pieces that are the bytes of floats. If pushes are f32,
    /// they are sent without a copy.
    ///
    /// # Errors
    /// As [`Client::push_pull`].
    ///
    /// # Panics
    /// If a piece is not aligned as floats are.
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
                parameters,
            );
        }
        let floats = gradient.iter().filter(|piece| !piece.is_empty()).map(|piece| cast_slice(piece));
        self.push_pull_surely(&Vec::from_iter(floats), work, parameters)
    }

    fn push_pull_until_counted(
        &mut self,
        gradient: impl Fn(&mut Self) -> Result<PushInput, ClientError>,
        (work, learning_rate): (Work, Option<f32>),
        parameters: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.client()?.set_rate(learning_rate);
        let rows = Arc::clone(&self.client()?.attached_rows);
        loop {
            self.client()?.attached_rows = Arc::clone(&rows);
            let (pushed, step) = (gradient(self)?, self.client()?.step());
            match self.push_pull_input(pushed, work, parameters)? {
                Next::Step(next) if next == step => self.client()?.core.repeat_push(),
                next => return Ok(next),
            }
        }
    }

    /// As [`Client::result`].
    ///
    /// # Errors
    /// As [`Client::result`].
    pub fn result(&mut self, parameters: &mut [f32]) -> Result<Next, ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        let next = self.driver.drive(inner.interrupt.race(inner.client.result(parameters)));
        self.refresh_assignment();
        next
    }

    /// As [`Client::wait_for_all`].
    ///
    /// # Errors
    /// As [`Client::result`].
    pub fn wait_for_all(&mut self) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.wait_for_all()))
    }

    /// As [`Client::drop_out`].
    ///
    /// # Errors
    /// As [`Client::drop_out`].
    pub fn drop_out(&mut self, client: ClientId) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.client.drop_out(client))
    }

    /// As [`Client::drop_non_finite`].
    ///
    /// # Errors
    /// As [`Client::drop_non_finite`].
    pub fn drop_non_finite(&mut self, client: ClientId) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.client.drop_non_finite(client))
    }

    /// As [`Client::validates_only`].
    pub fn validates_only(&self) -> bool {
        matches!(&self.slot, ClientSlot::Foreground(inner) if inner.client.validates_only())
    }

    /// As [`Client::report_validation`].
    ///
    /// # Errors
    /// As there.
    pub fn report_validation(
        &mut self,
        examples: u64,
        metrics: Vec<(String, f64)>,
        is_final: bool,
    ) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.interrupt.race(inner.client.report_validation(examples, metrics, is_final)))
    }

    /// As [`Client::local_steps`], unless an exchange goes on behind the computation.
    pub fn local_steps(&self) -> Option<Arc<AtomicU64>> {
        match &self.slot {
            ClientSlot::Foreground(inner) => Some(inner.client.local_steps()),
            ClientSlot::Background(_) | ClientSlot::Empty => None,
        }
    }

    /// The spans of this worker, for a program that has another thread exchange while it computes.
    pub fn timeline(&self) -> &Arc<Timeline> {
        &self.timeline
    }

    /// As [`Client::log`].
    ///
    /// # Errors
    /// As [`Client::log`].
    pub fn log(&mut self, metrics: Vec<(String, f64)>) -> Result<(), ClientError> {
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.driver.drive(inner.client.log(metrics))
    }

    /// As [`Client::leave`].
    ///
    /// # Errors
    /// As [`Client::leave`].
    pub fn leave(mut self, report: WorkerReport) -> Result<(), ClientError> {
        let client = self.take_client()?;
        self.driver.drive(client.leave(report))
    }

    /// As [`Client::abort`].
    ///
    /// # Errors
    /// As [`Client::abort`].
    pub fn abort(self, reason: String) -> Result<(), ClientError> {
        self.abort_as(reason, None)
    }

    /// As [`Client::abort_as`].
    ///
    /// # Errors
    /// As [`Client::abort`].
    pub fn abort_as(mut self, reason: String, kind: Option<FailureKind>) -> Result<(), ClientError> {
        let client = self.take_client()?;
        self.driver.drive(client.abort_as(reason, kind))
    }

    /// As [`Client::close`].
    pub fn close(mut self) {
        if let Ok(client) = self.take_client() {
            self.driver.drive(client.close());
        }
    }

    /// As [`Client::withdraw`].
    pub(crate) fn withdraw(mut self, reason: String) {
        if let Ok(client) = self.take_client() {
            self.driver.drive(client.withdraw(reason));
        }
    }

    /// Begins to push a gradient that is still being made, and to fetch the values for the next step: where
    /// to tell what is made, and what comes. Until [`done`](Self::done) nothing else can be asked for.
    pub(crate) fn push_pull_streamed(
        &mut self,
        work: Work,
        needs_buffer: bool,
    ) -> Result<(UnboundedSender<GradientChunk>, StreamedParameters), ClientError> {
        let ((sender, gradient_chunks), (parameter_sender, parameter_receiver)) =
            (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        self.spawn_exchange(|mut inner| async move {
            let encoded = inner.client.timing.encode_time;
            let exchange = inner.client.push_pull_streamed(work, gradient_chunks, &parameter_sender);
            let result = inner.interrupt.race(exchange).await;
            let client = &mut inner.client;
            let result = result.map(|next| (next, client.last_push_result));
            let (gradient, clients) = (needs_buffer.then(|| client.gradient()), client.clients().to_vec());
            let (assigned, encode_time, held_time) =
                (client.assigned(), client.timing.encode_time - encoded, client.timing.held_time);
            // Whoever has given its gradient up meanwhile asks for something else next.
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

    /// As [`Client::enable_pipelining`].
    pub(crate) fn enable_pipelining(&mut self) -> Result<(), ClientError> {
        self.client()?.enable_pipelining();
        Ok(())
    }

    /// As [`Client::pipeline_state`].
    pub(crate) fn pipeline_state(&mut self) -> Result<PipelineState, ClientError> {
        Ok(self.client()?.pipeline_state())
    }

    /// The gradient that was computed ahead is not to be pushed.
    pub(crate) fn discard_pipelined_gradient(&mut self) -> Result<(), ClientError> {
        self.client()?.core.discard_pipelined_gradient();
        Ok(())
    }

    /// Begins to push a gradient and to fetch values, while the calling thread computes the next gradient.
    pub(crate) fn push_pull_in_background(
        &mut self,
        gradient: Gradient,
        work: Work,
        mut parameters: AlignedFloats,
    ) -> Result<BackgroundExchange, ClientError> {
        let (sender, receiver) = oneshot::channel();
        // The next one is computed while the client is away with its buffers.
        let inner = reclaim_client(&mut self.slot, &self.driver)?;
        self.spare_gradient.get_or_insert_with(|| inner.client.gradient());
        self.spawn_exchange(|mut inner| async move {
            let exchange = inner.client.push_pull_in_background(gradient, work, &mut parameters);
            let next = inner.interrupt.race(exchange).await;
            // Whoever does not want to know any more asks for something else next.
            let _ = sender.send((next, parameters, inner.client.timing.held_time));
            inner
        })?;
        Ok(BackgroundExchange(receiver))
    }

    /// Waits until such an exchange has ended: how it goes on, the buffer of the values, and how the shard
    /// that answered last held the request.
    pub(crate) fn finish_background(
        &mut self,
        BackgroundExchange(mut receiver): BackgroundExchange,
    ) -> Result<(Next, AlignedFloats, HeldTime), ClientError> {
        self.timeline.catches_up(std::time::Instant::now());
        reclaim_client(&mut self.slot, &self.driver)?;
        self.refresh_assignment();
        let (next, parameters, hold) = receiver.try_recv().map_err(|_| ClientError::Interrupted)?;
        Ok((next?, parameters, hold))
    }

    /// Takes in how an exchange in parts ended.
    pub(crate) fn finish_streamed(&mut self, done: ExchangeOutcome) -> Result<Next, ClientError> {
        self.spare_gradient = done.gradient;
        (self.clients, self.assigned) = (done.clients, done.assigned);
        done.result.map(|(next, _)| next)
    }

    /// Lets an exchange go on behind the computation.
    fn spawn_exchange<F>(
        &mut self,
        exchange: impl FnOnce(Box<InterruptibleClient>) -> F,
    ) -> Result<(), ClientError>
    where
        F: Future<Output = Box<InterruptibleClient>> + Send + 'static,
    {
        reclaim_client(&mut self.slot, &self.driver)?;
        if let ClientSlot::Foreground(inner) = std::mem::replace(&mut self.slot, ClientSlot::Empty) {
            self.timeline.goes_behind();
            self.slot = ClientSlot::Background(self.driver.spawn(exchange(inner)));
        }
        Ok(())
    }

    /// The client, once an exchange that goes on behind the computation has ended.
    pub(super) fn client(&mut self) -> Result<&mut Client, ClientError> {
        Ok(&mut reclaim_client(&mut self.slot, &self.driver)?.client)
    }

    /// A gradient of these pieces, end to end.
    pub(super) fn concat_gradient(&mut self, pieces: &[&[f32]]) -> Result<Gradient, ClientError> {
        let found = pieces.iter().map(|piece| piece.len()).sum();
        if found != self.values {
            return Err(ClientError::Length { expected: self.values, found });
        }
        let (mut gradient, mut start) = (self.gradient(), 0);
        for piece in pieces {
            gradient[start..start + piece.len()].copy_from_slice(piece);
            start += piece.len();
        }
        Ok(gradient)
    }

    /// What is known after an exchange.
    fn refresh_assignment(&mut self) {
        if let ClientSlot::Foreground(inner) = &mut self.slot {
            self.assigned = inner.client.assigned();
            self.clients.clear();
            self.clients.extend_from_slice(inner.client.clients());
        }
    }

    /// The client, which says its last word.
    fn take_client(&mut self) -> Result<Client, ClientError> {
        reclaim_client(&mut self.slot, &self.driver)?;
        match std::mem::replace(&mut self.slot, ClientSlot::Empty) {
            ClientSlot::Foreground(inner) => Ok(inner.client),
            ClientSlot::Background(_) | ClientSlot::Empty => Err(ClientError::Interrupted),
        }
    }
}

/// The client, once an exchange that goes on behind the computation has ended. Only the process that joined
/// has it: in a process forked from that, packets would be encrypted under numbers that were used already.
fn reclaim_client<'a>(
    slot: &'a mut ClientSlot,
    driver: &IoDriver,
) -> Result<&'a mut InterruptibleClient, ClientError> {
    if driver.is_forked() {
        return Err(ClientError::Forked { process: driver.process_id });
    }
    if let ClientSlot::Background(exchange) = slot {
        *slot = driver.drive(exchange).map_or(ClientSlot::Empty, ClientSlot::Foreground);
        driver.set_background_active(false);
    }
    match slot {
        ClientSlot::Foreground(inner) => Ok(inner),
        ClientSlot::Background(_) | ClientSlot::Empty => Err(ClientError::Interrupted),
    }
}
