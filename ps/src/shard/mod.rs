//! Runs a shard, serializing access to it between session tasks and the shard's own thread.
//!
//! Sessions submit requests through a `ShardHandle`, and a mutex protects the `ShardExecutor` that handles
//! them. If the shard is small and its queue is empty, the task that read a request handles it inline,
//! because a round trip to another thread takes longer than the work. If another session holds the lock, the
//! task briefly yields the CPU and retries.
//!
//! All other inputs are queued for the shard's thread, which also checks timeouts and sends messages to the
//! coordinator. On both paths, each sender's inputs are handled in order.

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
use windlass_ps_core::shard::{Effect, Event, Request, ScriptRequest, ScriptRequestKind, Shard};
use windlass_ps_core::{SessionId, Time};
use windlass_transport::Connection;

use crate::connections::meter::Meters;
use crate::connections::push_payload::{Gradient, PushReader};
use crate::shard::executor::ShardExecutor;
use crate::shard::message::{PendingReply, ShardInput, ShardMessage};
use crate::shard::replica_log::NumberedEntry;

/// The maximum number of requests queued for a shard. While the queue is full, sessions stop reading their
/// streams.
pub(crate) const QUEUED_REQUESTS_MAX: usize = 256;
/// The queue capacity for coordinator commands to a shard. Each membership change produces one, and with
/// backup workers so does each step.
const QUEUED_COMMANDS_MAX: usize = 4096;
/// The maximum number of queued inputs handled between checks of the clock.
const INPUT_BATCH_MAX: usize = 16;
/// The number of pending messages for the coordinator at which sessions stop handling requests inline and
/// queue them instead.
const OUTBOX_MAX: usize = 16;
/// The maximum number of parameters in a shard whose requests are handled inline by session tasks. Applying a
/// push of this size takes about 0.05 ms.
pub(crate) const INLINE_PARAMETERS_MAX: u64 = 1 << 18;
/// The maximum number of embedding row IDs in a request that is handled inline. This many take about 0.2 ms.
pub(crate) const INLINE_ROW_IDS_MAX: usize = 2048;
/// How long a session spins on the shard's lock before queuing its request. This covers several pushes of
/// [`INLINE_PARAMETERS_MAX`] elements.
const LOCK_SPIN_TIMEOUT: Duration = Duration::from_micros(500);
/// The minimum interval at which a shard checks its timeouts and flushes its push records.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// The tick interval per shard in the run, which lengthens the interval in large plans. Otherwise thousands
/// of shards would keep several cores busy with ticks and their reports alone.
const TICK_INTERVAL_PER_SHARD: Duration = Duration::from_micros(250);

/// A cloneable handle for submitting requests and commands to a running shard.
#[derive(Clone)]
pub(crate) struct ShardHandle {
    /// Reads push payloads from a session's stream in the form that this shard needs.
    pub(crate) push_reader: PushReader,
    /// The maximum number of one worker's pushes that can settle together when a step or round closes.
    pub(crate) settled_max: usize,
    /// The additional header bytes allowed for embedding rows, or 0 without embedding tables.
    pub(crate) row_bytes_max: usize,
    /// Collects the tables of an upload. Each stream has its own handle, and so its own tables.
    pub(crate) table_copies: TableAssembler,
    /// The shard's executor. `None` once the shard's thread has exited.
    executor: Arc<Mutex<Option<ShardExecutor>>>,
    /// The queue of requests and commands for the shard's thread.
    inputs: Sender<ShardInput>,
    /// The shard's thread. It takes inputs from the queue, and sleeps while there are none.
    thread: Thread,
    /// Permits for requests in the queue.
    request_permits: Arc<Semaphore>,
}

impl ShardHandle {
    /// Handles a request inline if possible, and otherwise waits for capacity and queues it.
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

    /// Handles an event of a simulated run on the calling thread, and returns the messages for the coordinator. The
    /// replies come last, because they belong to the next step.
    pub(crate) fn handle_now(&self, time: Time, event: Event<Gradient>) -> Vec<ShardMessage> {
        let mut executor = self.executor.lock();
        let Some(executor) = executor.as_mut() else { return Vec::new() };
        // The event's stream may not have been attached yet.
        while let Ok(input) = executor.queue.try_recv() {
            if !executor.handle_input(input) {
                self.stop();
                return Vec::new();
            }
        }
        executor.shard.set_simulated_time(time);
        executor.handle_event(event);
        executor.flush_records();
        // The shard's thread passes images to the checkpoint writer.
        let messages =
            executor.outbox.extract_if(.., |message| !matches!(message, ShardMessage::Image { .. }));
        let mut messages = Vec::from_iter(messages);
        messages.sort_by_key(|message| matches!(message, ShardMessage::Replied { .. }));
        messages
    }

    /// Handles an input on the calling thread if the shard is free and its queue is empty. Otherwise returns
    /// the input.
    fn try_handle_inline(&self, input: ShardInput) -> Option<ShardInput> {
        let Some(mut executor) = self.try_lock_executor() else { return Some(input) };
        // The shard's thread holds the lock while it dequeues and handles inputs, so each sender's inputs
        // stay in order.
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

    /// Tries to lock the executor, spinning briefly as long as the queue is empty. The task yields the CPU
    /// between attempts, because sleeping and being woken would take about as long as the wait.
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

    /// Registers the channel for a session's replies.
    pub(crate) fn attach(
        &self,
        session: SessionId,
        replies: mpsc::Sender<PendingReply>,
        connection: Connection,
    ) {
        self.enqueue(ShardInput::Attach { session, replies, connection });
    }

    /// Queues a command from the coordinator.
    pub(crate) fn send_command(&self, command: ShardCommand) {
        self.enqueue(ShardInput::Event(Event::Command(command), None));
    }

    /// Notifies the shard that a session has ended.
    pub(crate) fn detach(&self, session: SessionId) {
        self.enqueue(ShardInput::Event(Event::SessionClosed { session }, None));
    }

    /// Starts sending a standby the shard's full state, followed by its replication log. Returns false if the
    /// shard's thread has exited.
    pub(crate) fn start_replication(&self, entry_sender: mpsc::UnboundedSender<NumberedEntry>) -> bool {
        self.enqueue_blocking(ShardInput::Replicate(entry_sender))
    }

    /// Notifies the shard that the standby has applied all entries up to `number`.
    pub(crate) fn notify_confirmed(&self, number: u64) {
        if let Some(input) = self.try_handle_inline(ShardInput::Confirmed(number)) {
            self.enqueue(input);
        }
    }

    /// Notifies the shard that its standby is lost. Returns false if the shard's thread has exited.
    pub(crate) fn notify_standby_lost(&self, reason: String) -> bool {
        self.enqueue_blocking(ShardInput::StandbyLost(reason))
    }

    /// Stops the shard's thread, which returns the shard through its join handle.
    pub(crate) fn stop(&self) {
        self.enqueue(ShardInput::Stop);
    }

    fn enqueue(&self, input: ShardInput) {
        match self.inputs.try_send(input) {
            Ok(()) => self.thread.unpark(),
            // The shard's thread has already exited, so the input is dropped.
            Err(TrySendError::Disconnected(_)) => {}
            Err(TrySendError::Full(input)) => {
                tracing::warn!(
                    limit = QUEUED_REQUESTS_MAX + QUEUED_COMMANDS_MAX,
                    "the queue of a shard is full, so senders are blocked"
                );
                self.enqueue_blocking(input);
            }
        }
    }

    /// Queues an input, blocking while the queue is full. Returns false if the shard's thread has exited.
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

/// Executes `initial_effects` and starts the shard's thread. `report` forwards messages to the coordinator
/// and may block.
///
/// # Errors
/// If the thread cannot be spawned.
pub(crate) fn spawn(
    (id, plan): (ShardId, &Plan),
    shard: Shard<Gradient>,
    initial_effects: Vec<Effect>,
    meters: &Arc<Meters>,
    report: impl FnMut(ShardMessage) + Send + 'static,
) -> std::io::Result<(ShardHandle, JoinHandle<Shard<Gradient>>)> {
    let (inputs, receiver) = channel::bounded(QUEUED_REQUESTS_MAX + QUEUED_COMMANDS_MAX);
    let (retains_payload, decodes_lazily) = (shard.is_replicated(), shard.decodes_during_update());
    let borrows = shard.applies_on_arrival() && !retains_payload;
    let settled_max = shard.held_max();
    let push_reader =
        PushReader { shape: Arc::new(shard.shape().clone()), retains_payload, decodes_lazily, borrows };
    let executor = ShardExecutor::new((id, plan), shard, initial_effects, receiver.clone(), meters);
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

/// Runs the shard's thread until it is stopped: handles inputs, checks timeouts and sends messages to the
/// coordinator.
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
            let active = guard.as_mut().expect("only this thread removes the executor");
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
                let executor = guard.take().expect("the executor was present when the lock was acquired");
                drop(guard);
                outbox.drain(..).for_each(&mut report);
                return executor.shard;
            }
        }
        // The lock is released here, so a slow coordinator can block this thread but not the sessions that
        // use the shard.
        outbox.drain(..).for_each(&mut report);
        // Every sender unparks this thread. A blocking receive would first spin on the channel and take CPU
        // time from other threads. Parking immediately saves 2% to 4% of a step's CPU time with int8.
        if queue.is_empty() {
            thread::park_timeout(next_tick.saturating_duration_since(Instant::now()));
        }
    }
}
