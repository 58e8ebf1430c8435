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
use windlass_common::codec::factors::Product;
use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, WorkerId};
use windlass_common::kernels::floats::Floats;
use windlass_common::plan::{Every, Membership, Plan};
use windlass_common::wire::WorkerReport;

pub use in_place::InPlaceReduce;
pub use script::BlockingGroup;

use super::error::ClientError;
use super::gradient_buffers::Gradient;
use super::io_driver::IoDriver;
use super::request::{Ahead, Next, Pushed};
use super::run_watch::RunWatch;
use super::streaming::{Done, GradientChunk, StreamedValues, ValuesChunk};
use super::timeline::Timeline;
use super::timing::HeldTime;
use super::{Client, Describe, JoinOptions, PushResult, Work};

/// A worker's place in a run, for threads that compute. The methods are those of [`Client`], and wait.
pub struct BlockingClient {
    plan: Plan,
    worker: WorkerId,
    pub(super) values: usize,
    place: Place,
    /// A buffer for what is computed while an exchange goes on behind the computation.
    spare: Option<Gradient>,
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
            std::mem::forget((std::mem::replace(&mut self.place, Place::Nowhere), Arc::clone(&self.driver)));
        }
    }
}

/// An exchange that goes on behind the computation.
#[derive(Debug)]
pub(crate) struct Behind(oneshot::Receiver<(Result<Next, ClientError>, Floats, HeldTime)>);

/// Where the client is.
enum Place {
    Here(Box<Inner>),
    /// With an exchange that goes on behind the computation.
    Behind(JoinHandle<Box<Inner>>),
    /// Lost with an exchange that panicked.
    Nowhere,
}

/// A client, and whether it is to end.
struct Inner {
    client: Client,
    interrupted: Interrupted,
}

/// How long a worker that is told to end goes on. A last checkpoint may need its pushes and residuals, and a
/// scheduler that ends all processes may tell the servers a little later.
const STAY: Duration = Duration::from_secs(3);
/// The same, once the coordinator has said that the run is about to end.
const STAY_MAX: Duration = Duration::from_secs(10);

/// Knows whether this worker is told to end, and how long it goes on.
struct Interrupted {
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// When it was told.
    since: Option<Instant>,
    /// Whether a last checkpoint may need it.
    stays: bool,
    watch: Arc<RunWatch>,
}

impl Interrupted {
    /// What the request comes to, unless this worker ends before.
    async fn or<T>(
        &mut self,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let mut request = pin!(request);
        let since = match self.since {
            Some(since) => since,
            None => tokio::select! {
                biased;
                () = self.future.as_mut() => *self.since.insert(Instant::now()),
                done = &mut request => return done,
            },
        };
        let stays: &[Duration] = if self.stays { &[STAY, STAY_MAX] } else { &[] };
        for &stay in stays {
            match timeout_at(since + stay, &mut request).await {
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
        Self::join_describing(options, None, interrupted)
    }

    /// As [`join`](Self::join). With `describe`, the worker loads its data afterward, as with
    /// [`Client::join_before_loading`].
    pub(crate) fn join_describing(
        options: JoinOptions,
        describe: Option<Describe>,
        interrupted: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Self, ClientError> {
        let (future, watch) = (Box::pin(interrupted), Arc::default());
        Self::join_until(options, describe, Interrupted { future, since: None, stays: false, watch })
    }

    /// The same whoever calls, so that it is built once, and not again into each program.
    fn join_until(
        options: JoinOptions,
        describe: Option<Describe>,
        mut interrupted: Interrupted,
    ) -> Result<Self, ClientError> {
        let driver = Arc::new(IoDriver::new().map_err(ClientError::Thread)?);
        let is_loading = describe.is_some();
        let mut client = driver.drive(interrupted.or(Client::join_by(options, describe, is_loading)))?;
        let (plan, worker, values) = (client.plan().clone(), client.worker(), client.values().len());
        let (assigned, timeline) = (client.assigned(), Arc::clone(&client.timeline));
        interrupted.stays =
            plan.cluster.membership == Membership::Fixed && plan.checkpoints.every != Every::Never;
        let watch = Arc::clone(&client.watch);
        interrupted.watch = Arc::clone(&watch);
        let place = Place::Here(Box::new(Inner { client, interrupted }));
        Ok(Self {
            plan,
            worker,
            values,
            place,
            spare: None,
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
    pub fn values(&self) -> Floats {
        Floats::zeros(self.values)
    }

    /// A buffer for a gradient of the whole model; what it holds is left from before.
    pub fn gradient(&mut self) -> Gradient {
        let spare = self.spare.take();
        spare.unwrap_or_else(|| match &mut self.place {
            Place::Here(inner) => inner.client.gradient(),
            Place::Behind(_) | Place::Nowhere => Gradient::new(self.values),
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
    pub fn pull(&mut self, values: &mut [f32]) -> Result<Next, ClientError> {
        let inner = here(&mut self.place, &self.driver)?;
        let next = self.driver.drive(inner.interrupted.or(inner.client.pull(values)));
        self.take_stock();
        next
    }

    /// As [`Client::push`].
    ///
    /// # Errors
    /// As [`Client::push`].
    pub fn push(&mut self, gradient: Gradient, work: Work) -> Result<PushResult, ClientError> {
        let inner = here(&mut self.place, &self.driver)?;
        let taken = self.driver.drive(inner.interrupted.or(inner.client.push(gradient, work)));
        self.take_stock();
        taken
    }

    /// As [`Client::push_pull`].
    ///
    /// # Errors
    /// As [`Client::push_pull`].
    pub fn push_pull(
        &mut self,
        gradient: Gradient,
        work: Work,
        values: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.push_pull_to(Pushed::Gradient(gradient), work, values)
    }

    /// As [`Client::push_pull_to`].
    pub(crate) fn push_pull_to(
        &mut self,
        pushed: Pushed,
        work: Work,
        values: &mut [f32],
    ) -> Result<Next, ClientError> {
        let inner = here(&mut self.place, &self.driver)?;
        let next = self.driver.drive(inner.interrupted.or(inner.client.push_pull_to(pushed, work, values)));
        self.take_stock();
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

    /// As [`Client::takes_product`].
    pub(crate) fn takes_product(&self, variable: Range<usize>, terms: usize, columns: usize) -> bool {
        match &self.place {
            Place::Here(inner) => inner.client.takes_product(variable, terms, columns),
            Place::Behind(_) | Place::Nowhere => false,
        }
    }

    /// As [`Client::encode_product`].
    pub(crate) fn encode_product(
        &mut self,
        variable: Range<usize>,
        product: &Product<'_>,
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
        (work, rate): (Work, Option<f32>),
        values: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.until_counted(|client| client.gradient_of(gradient).map(Pushed::Gradient), (work, rate), values)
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
        values: &mut [f32],
    ) -> Result<Next, ClientError> {
        if self.plan.codecs.push == Codec::F32 {
            return self.until_counted(|_| Ok(Pushed::Shared(gradient.to_vec())), work, values);
        }
        let floats = gradient.iter().filter(|piece| !piece.is_empty()).map(|piece| cast_slice(piece));
        self.push_pull_surely(&Vec::from_iter(floats), work, values)
    }

    fn until_counted(
        &mut self,
        gradient: impl Fn(&mut Self) -> Result<Pushed, ClientError>,
        (work, rate): (Work, Option<f32>),
        values: &mut [f32],
    ) -> Result<Next, ClientError> {
        self.client()?.set_rate(rate);
        let rows = Arc::clone(&self.client()?.attached_rows);
        loop {
            self.client()?.attached_rows = Arc::clone(&rows);
            let (pushed, step) = (gradient(self)?, self.client()?.step());
            match self.push_pull_to(pushed, work, values)? {
                Next::Step(next) if next == step => self.client()?.core.repeat_push(),
                next => return Ok(next),
            }
        }
    }

    /// As [`Client::result`].
    ///
    /// # Errors
    /// As [`Client::result`].
    pub fn result(&mut self, values: &mut [f32]) -> Result<Next, ClientError> {
        let inner = here(&mut self.place, &self.driver)?;
        let next = self.driver.drive(inner.interrupted.or(inner.client.result(values)));
        self.take_stock();
        next
    }

    /// As [`Client::wait_for_all`].
    ///
    /// # Errors
    /// As [`Client::result`].
    pub fn wait_for_all(&mut self) -> Result<(), ClientError> {
        let inner = here(&mut self.place, &self.driver)?;
        self.driver.drive(inner.interrupted.or(inner.client.wait_for_all()))
    }

    /// As [`Client::drop_out`].
    ///
    /// # Errors
    /// As [`Client::drop_out`].
    pub fn drop_out(&mut self, client: ClientId) -> Result<(), ClientError> {
        let inner = here(&mut self.place, &self.driver)?;
        self.driver.drive(inner.client.drop_out(client))
    }

    /// As [`Client::drop_non_finite`].
    ///
    /// # Errors
    /// As [`Client::drop_non_finite`].
    pub fn drop_non_finite(&mut self, client: ClientId) -> Result<(), ClientError> {
        let inner = here(&mut self.place, &self.driver)?;
        self.driver.drive(inner.client.drop_non_finite(client))
    }

    /// As [`Client::validates_only`].
    pub fn validates_only(&self) -> bool {
        matches!(&self.place, Place::Here(inner) if inner.client.validates_only())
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
        let inner = here(&mut self.place, &self.driver)?;
        self.driver.drive(inner.interrupted.or(inner.client.report_validation(examples, metrics, is_final)))
    }

    /// As [`Client::local_steps`], unless an exchange goes on behind the computation.
    pub fn local_steps(&self) -> Option<Arc<AtomicU64>> {
        match &self.place {
            Place::Here(inner) => Some(inner.client.local_steps()),
            Place::Behind(_) | Place::Nowhere => None,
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
        let inner = here(&mut self.place, &self.driver)?;
        self.driver.drive(inner.client.log(metrics))
    }

    /// As [`Client::leave`].
    ///
    /// # Errors
    /// As [`Client::leave`].
    pub fn leave(mut self, report: WorkerReport) -> Result<(), ClientError> {
        let client = self.out_of_place()?;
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
        let client = self.out_of_place()?;
        self.driver.drive(client.abort_as(reason, kind))
    }

    /// As [`Client::close`].
    pub fn close(mut self) {
        if let Ok(client) = self.out_of_place() {
            self.driver.drive(client.close());
        }
    }

    /// As [`Client::give_up`].
    pub(crate) fn give_up(mut self, why: String) {
        if let Ok(client) = self.out_of_place() {
            self.driver.drive(client.give_up(why));
        }
    }

    /// Begins to push a gradient that is still being made, and to fetch the values for the next step: where
    /// to tell what is made, and what comes. Until [`done`](Self::done) nothing else can be asked for.
    pub(crate) fn push_pull_in_parts(
        &mut self,
        work: Work,
        needs_buffer: bool,
    ) -> Result<(UnboundedSender<GradientChunk>, StreamedValues), ClientError> {
        let ((tell, made), (arrivals, coming)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        self.behind(|mut inner| async move {
            let encoded = inner.client.times.encoding;
            let exchange = inner.client.push_pull_in_parts(work, made, &arrivals);
            let result = inner.interrupted.or(exchange).await;
            let client = &mut inner.client;
            let result = result.map(|next| (next, client.taken));
            let (gradient, clients) = (needs_buffer.then(|| client.gradient()), client.clients().to_vec());
            let (assigned, encoding, hold) =
                (client.assigned(), client.times.encoding - encoded, client.times.hold);
            // Whoever has given its gradient up meanwhile asks for something else next.
            let _ = arrivals.send(ValuesChunk::Done(Done {
                result,
                gradient,
                clients,
                assigned,
                encoding,
                hold,
            }));
            inner
        })?;
        Ok((tell, StreamedValues::new(coming, Arc::clone(&self.driver), self.plan.cluster.shards())))
    }

    /// As [`Client::compute_ahead`].
    pub(crate) fn compute_ahead(&mut self) -> Result<(), ClientError> {
        self.client()?.compute_ahead();
        Ok(())
    }

    /// As [`Client::ahead`].
    pub(crate) fn ahead(&mut self) -> Result<Ahead, ClientError> {
        Ok(self.client()?.ahead())
    }

    /// The gradient that was computed ahead is not to be pushed.
    pub(crate) fn throw_away(&mut self) -> Result<(), ClientError> {
        self.client()?.core.throw_away();
        Ok(())
    }

    /// Begins to push a gradient and to fetch values, while the calling thread computes the next gradient.
    pub(crate) fn push_pull_behind(
        &mut self,
        gradient: Gradient,
        work: Work,
        mut values: Floats,
    ) -> Result<Behind, ClientError> {
        let (tell, told) = oneshot::channel();
        // The next one is computed while the client is away with its buffers.
        let inner = here(&mut self.place, &self.driver)?;
        self.spare.get_or_insert_with(|| inner.client.gradient());
        self.behind(|mut inner| async move {
            let exchange = inner.client.push_pull_behind(gradient, work, &mut values);
            let next = inner.interrupted.or(exchange).await;
            // Whoever does not want to know any more asks for something else next.
            let _ = tell.send((next, values, inner.client.times.hold));
            inner
        })?;
        Ok(Behind(told))
    }

    /// Waits until such an exchange has ended: how it goes on, the buffer of the values, and how the shard
    /// that answered last held the request.
    pub(crate) fn finish(
        &mut self,
        Behind(mut told): Behind,
    ) -> Result<(Next, Floats, HeldTime), ClientError> {
        self.timeline.catches_up(std::time::Instant::now());
        here(&mut self.place, &self.driver)?;
        self.take_stock();
        let (next, values, hold) = told.try_recv().map_err(|_| ClientError::Interrupted)?;
        Ok((next?, values, hold))
    }

    /// Takes in how an exchange in parts ended.
    pub(crate) fn done(&mut self, done: Done) -> Result<Next, ClientError> {
        self.spare = done.gradient;
        (self.clients, self.assigned) = (done.clients, done.assigned);
        done.result.map(|(next, _)| next)
    }

    /// Lets an exchange go on behind the computation.
    fn behind<F>(&mut self, exchange: impl FnOnce(Box<Inner>) -> F) -> Result<(), ClientError>
    where
        F: Future<Output = Box<Inner>> + Send + 'static,
    {
        here(&mut self.place, &self.driver)?;
        if let Place::Here(inner) = std::mem::replace(&mut self.place, Place::Nowhere) {
            self.timeline.goes_behind();
            self.place = Place::Behind(self.driver.spawn(exchange(inner)));
        }
        Ok(())
    }

    /// The client, once an exchange that goes on behind the computation has ended.
    pub(super) fn client(&mut self) -> Result<&mut Client, ClientError> {
        Ok(&mut here(&mut self.place, &self.driver)?.client)
    }

    /// A gradient of these pieces, end to end.
    pub(super) fn gradient_of(&mut self, pieces: &[&[f32]]) -> Result<Gradient, ClientError> {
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
    fn take_stock(&mut self) {
        if let Place::Here(inner) = &mut self.place {
            self.assigned = inner.client.assigned();
            self.clients.clear();
            self.clients.extend_from_slice(inner.client.clients());
        }
    }

    /// The client, which says its last word.
    fn out_of_place(&mut self) -> Result<Client, ClientError> {
        here(&mut self.place, &self.driver)?;
        match std::mem::replace(&mut self.place, Place::Nowhere) {
            Place::Here(inner) => Ok(inner.client),
            Place::Behind(_) | Place::Nowhere => Err(ClientError::Interrupted),
        }
    }
}

/// The client, once an exchange that goes on behind the computation has ended. Only the process that joined
/// has it: in a process forked from that, packets would be encrypted under numbers that were used already.
fn here<'a>(place: &'a mut Place, driver: &IoDriver) -> Result<&'a mut Inner, ClientError> {
    if driver.is_forked() {
        return Err(ClientError::Forked { process: driver.process });
    }
    if let Place::Behind(exchange) = place {
        *place = driver.drive(exchange).map_or(Place::Nowhere, Place::Here);
        driver.is_behind(false);
    }
    match place {
        Place::Here(inner) => Ok(inner),
        Place::Behind(_) | Place::Nowhere => Err(ClientError::Interrupted),
    }
}
