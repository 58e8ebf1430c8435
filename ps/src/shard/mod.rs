//! Gives a shard to one user at a time: a session that has a request, or the shard's own thread.
//!
//! The task that has read a request for a small shard handles it itself, if nothing else waits. To hand it to
//! another thread, and the answer back, takes longer than the work. If another session has the shard, the
//! task yields the processor for a moment and tries again. Everything else goes through a queue to the
//! shard's thread, which also checks time limits and sends messages to the coordinator.

pub(crate) mod executor;
pub(crate) mod message;
pub(crate) mod profiler;
pub(crate) mod replica_log;
pub(crate) mod update_pool;

use std::sync::Arc;
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use crossbeam::channel::{self, Receiver, Sender, TryRecvError, TrySendError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, mpsc};
use windlass_common::embedding::TableAssembler;
use windlass_common::ids::ShardId;
use windlass_common::plan::Plan;
use windlass_common::wire::{HEADER_BYTES_MAX, RowGradients, ShardCommand};
use windlass_ps_core::SessionId;
use windlass_ps_core::shard::{Effect, Event, Request, ScriptRequest, ScriptRequestKind, Shard};
use windlass_transport::Connection;

use crate::connections::meter::Meters;
use crate::connections::push_payload::{Gradient, PushReader};
use crate::shard::executor::ShardExecutor;
use crate::shard::message::{PendingReply, ShardInput, ShardMessage};
use crate::shard::profiler::Profiler;
use crate::shard::replica_log::NumberedEntry;

/// Requests that may wait for a shard. A session that finds no room stops reading its stream.
pub(crate) const QUEUED_REQUESTS_MAX: usize = 256;
/// Orders that may wait for a shard. Each change of membership makes one and, with backup workers, each step.
const QUEUED_ORDERS_MAX: usize = 4096;
/// Inputs taken from the queue before the clock is read again.
const INPUT_BATCH_MAX: usize = 16;
/// Messages for the coordinator that may wait while sessions handle requests. With more, requests go through
/// the queue.
const OUTBOX_MAX: usize = 16;
/// Values of a shard up to which sessions handle requests themselves. To apply a push of this size takes
/// about 0.05 ms.
pub(crate) const INLINE_PARAMETERS_MAX: u64 = 1 << 18;
/// The same for the ids in a request, which take about 0.2 ms.
pub(crate) const INLINE_ROW_IDS_MAX: usize = 2048;
/// How long a session keeps trying to get the shard from another one: the time of some pushes of
/// [`INLINE_PARAMETERS_MAX`] values.
const LOCK_SPIN_TIMEOUT: Duration = Duration::from_micros(500);
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// In a large plan, the interval is this much for each shard. Otherwise thousands of shards would keep several cores
/// busy with nothing but ticks and their reports.
const TICK_INTERVAL_PER_SHARD: Duration = Duration::from_micros(250);

/// A handle to a shard.
#[derive(Clone)]
pub(crate) struct ShardHandle {
    pub(crate) push_reader: PushReader,
    /// Most pushes of one worker that may be settled together, when a step or round is closed.
    pub(crate) settled_max: usize,
    /// How much longer a header may be because of its rows; 0 without embedding tables.
    pub(crate) row_bytes_max: usize,
    /// Collects the tables of an upload. Each stream has its own handle, and so its own tables.
    pub(crate) table_copies: TableAssembler,
    /// `None` once the thread has ended.
    executor: Arc<Mutex<Option<ShardExecutor>>>,
    inputs: Sender<ShardInput>,
    /// The shard's thread. It takes inputs from the queue, and sleeps while there are none.
    thread: Thread,
    /// Permits for requests in the queue.
    request_permits: Arc<Semaphore>,
}

impl ShardHandle {
    /// Handles a request, or puts it into the queue once there is room.
    pub(crate) async fn request(&self, event: Event<Gradient>) {
        let is_large = self.push_reader.shape.parameter_count() > INLINE_PARAMETERS_MAX
            || row_id_count(&event) > INLINE_ROW_IDS_MAX;
        let input = ShardInput::Event(event, None);
        let input = if is_large { Some(input) } else { self.try_handle_inline(input) };
        let Some(ShardInput::Event(event, _)) = input else { return };
        let permit =
            Arc::clone(&self.request_permits).acquire_owned().await.expect("the semaphore is never closed");
        self.enqueue(ShardInput::Event(event, Some(permit)));
    }

    /// Handles an input now if the shard is free and nothing waits before it. Otherwise gives it back.
    fn try_handle_inline(&self, input: ShardInput) -> Option<ShardInput> {
        let Some(mut executor) = self.try_lock_executor() else { return Some(input) };
        // The thread holds the lock while it handles inputs from the queue. So the inputs of each sender stay
        // in order.
        let Some(executor) =
            executor.as_mut().filter(|d| self.inputs.is_empty() && d.outbox.len() < OUTBOX_MAX)
        else {
            return Some(input);
        };
        let outbox_len = executor.outbox.len();
        executor.handle_input(input);
        if executor.outbox.len() > outbox_len {
            self.enqueue(ShardInput::Wake);
        }
        None
    }

    /// Locks the shard, if it is free or will be soon, and if the queue is empty. The task yields the
    /// processor between attempts: to sleep, and to be woken, would take about as long as the wait.
    fn try_lock_executor(&self) -> Option<MutexGuard<'_, Option<ShardExecutor>>> {
        let mut since = None;
        loop {
            if let Some(executor) = self.executor.try_lock() {
                return Some(executor);
            }
            let since = *since.get_or_insert_with(Instant::now);
            if !self.inputs.is_empty() || since.elapsed() > LOCK_SPIN_TIMEOUT {
                return None;
            }
            thread::yield_now();
        }
    }

    /// Says where the answers for a session go.
    pub(crate) fn attach(
        &self,
        session: SessionId,
        replies: mpsc::Sender<PendingReply>,
        connection: Connection,
    ) {
        self.enqueue(ShardInput::Attach { session, replies, connection });
    }

    /// Passes on an order of the coordinator.
    pub(crate) fn send_order(&self, order: ShardCommand) {
        self.enqueue(ShardInput::Event(Event::Order(order), None));
    }

    /// Says that a session has ended.
    pub(crate) fn detach(&self, session: SessionId) {
        self.enqueue(ShardInput::Event(Event::SessionClosed { session }, None));
    }

    /// Sends a standby the shard's whole state and then its replication log; false if the thread has ended.
    pub(crate) fn start_replication(&self, entry_sender: mpsc::UnboundedSender<NumberedEntry>) -> bool {
        self.enqueue_blocking(ShardInput::Replicate(entry_sender))
    }

    /// Notes that the standby has applied all entries up to this number.
    pub(crate) fn notify_confirmed(&self, number: u64) {
        if let Some(input) = self.try_handle_inline(ShardInput::Confirmed(number)) {
            self.enqueue(input);
        }
    }

    /// Notes that the standby is lost; false if the thread has ended.
    pub(crate) fn notify_standby_lost(&self, reason: String) -> bool {
        self.enqueue_blocking(ShardInput::StandbyLost(reason))
    }

    /// Ends the thread, which gives the shard back.
    pub(crate) fn stop(&self) {
        self.enqueue(ShardInput::Stop);
    }

    fn enqueue(&self, input: ShardInput) {
        match self.inputs.try_send(input) {
            Ok(()) => self.thread.unpark(),
            // The thread has ended with the run, so nothing takes the input any more.
            Err(TrySendError::Disconnected(_)) => {}
            Err(TrySendError::Full(input)) => {
                tracing::warn!(
                    limit = QUEUED_REQUESTS_MAX + QUEUED_ORDERS_MAX,
                    "the queue of a shard is full, so senders are blocked"
                );
                self.enqueue_blocking(input);
            }
        }
    }

    /// Waits for room if the queue is full; false if the thread has ended.
    fn enqueue_blocking(&self, input: ShardInput) -> bool {
        let is_sent = self.inputs.send(input).is_ok();
        self.thread.unpark();
        is_sent
    }
}

fn row_id_count(event: &Event<Gradient>) -> usize {
    match event {
        Event::Request(Request { push: Some((push, _)), .. }) => RowGradients::count(&push.rows),
        Event::Script(ScriptRequest { kind: ScriptRequestKind::Chunk(chunk, _), .. }) => {
            RowGradients::count(&chunk.rows)
        }
        Event::Script(ScriptRequest { kind: ScriptRequestKind::Lookup(_, request), .. })
        | Event::LookupSnapshot { request, .. } => request.ids.len(),
        _ => 0,
    }
}

/// Starts the thread of a shard, which first carries out the effects in `early`. `tell` passes messages to
/// the coordinator, and may block. `has_emulated_links` says that links to all workers are emulated.
///
/// # Errors
/// If the system gives no thread.
pub(crate) fn spawn(
    (id, plan): (ShardId, &Plan),
    shard: Shard<Gradient>,
    initial_effects: Vec<Effect>,
    (meters, has_emulated_links): (Arc<Meters>, bool),
    profiler: Profiler,
    report: impl FnMut(ShardMessage) + Send + 'static,
) -> std::io::Result<(ShardHandle, JoinHandle<Shard<Gradient>>)> {
    let (inputs, receiver) = channel::bounded(QUEUED_REQUESTS_MAX + QUEUED_ORDERS_MAX);
    let (retains_payload, decodes_lazily) = (shard.is_replicated(), shard.decodes_during_update());
    let settled_max = shard.held_max();
    let push_reader = PushReader { shape: Arc::new(shard.shape().clone()), retains_payload, decodes_lazily };
    let executor =
        ShardExecutor::new(shard, initial_effects, receiver.clone(), (meters, has_emulated_links), profiler);
    let executor = Arc::new(Mutex::new(Some(executor)));
    let request_permits = Arc::new(Semaphore::new(QUEUED_REQUESTS_MAX));
    let (thread_executor, thread) =
        (Arc::clone(&executor), thread::Builder::new().name(format!("shard-{}", id.0)));
    let tick = TICK_INTERVAL.max(TICK_INTERVAL_PER_SHARD * plan.cluster.shards());
    let handle = thread.spawn(move || run(&thread_executor, &receiver, tick, report))?;
    let row_bytes_max = if plan.has_tables() { HEADER_BYTES_MAX + plan.push_row_bytes_max() } else { 0 };
    let table_copies = TableAssembler::new(plan, id);
    Ok((
        ShardHandle {
            push_reader,
            settled_max,
            row_bytes_max,
            table_copies,
            executor,
            inputs,
            thread: handle.thread().clone(),
            request_permits,
        },
        handle,
    ))
}

/// Handles inputs, checks time limits and sends messages to the coordinator, until it is stopped.
fn run(
    executor: &Mutex<Option<ShardExecutor>>,
    queue: &Receiver<ShardInput>,
    tick: Duration,
    mut report: impl FnMut(ShardMessage),
) -> Shard<Gradient> {
    let mut outbox = Vec::new();
    let mut next_tick = Instant::now() + tick;
    loop {
        {
            let mut guard = executor.lock();
            let active = guard.as_mut().expect("only this thread takes the desk away");
            let mut is_running = true;
            for _ in 0..INPUT_BATCH_MAX {
                is_running = match queue.try_recv() {
                    Ok(input) => active.handle_input(input),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => false,
                };
                if !is_running {
                    break;
                }
            }
            if is_running && Instant::now() >= next_tick {
                next_tick = Instant::now() + tick;
                active.tick();
            }
            std::mem::swap(&mut outbox, &mut active.outbox);
            if !is_running {
                let executor = guard.take().expect("it was there just now");
                drop(guard);
                outbox.drain(..).for_each(&mut report);
                return executor.shard;
            }
        }
        // The lock is free here: the coordinator may block this thread, but not the sessions that use the
        // shard.
        outbox.drain(..).for_each(&mut report);
        // Each sender wakes this thread. A blocking receive would first poll the channel for a while, and
        // take processor time from others. To sleep at once saves 0.02 to 0.04 of a step's processor time in
        // int8.
        if queue.is_empty() {
            thread::park_timeout(next_tick.saturating_duration_since(Instant::now()));
        }
    }
}
