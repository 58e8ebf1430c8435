//! Carries the chunks of this node's workers to [`NodeSums`], and their sums to the shards of other servers.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use parking_lot::Mutex;
use rkyv::util::AlignedVec;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, timeout};
use windlass_common::blob::Blob;
use windlass_common::ids::{GroupId, ShardId};
use windlass_common::plan::{Cluster, Codecs, Plan};
use windlass_common::wire::{Body, Envelope, Header, NodeSum};
use windlass_ps_core::SessionId;
use windlass_ps_core::node_sums::{Effect, Event, NodeSums, WorkerChunk};
use windlass_transport::{Connection, Endpoint, FrameReceiver, FrameSender, Priority, Role};

use super::call_stream::{self, HEADER_BYTES_MAX, QUEUED_REPLIES_MAX, invalid_call, read_blob};
use super::chunk_targets::ChunkTargets;
use super::error::SessionError;
use super::meter::Meters;
use super::permissions::forbidden;
use super::read_while_writing;
use crate::clock;
use crate::shard::message::PendingReply;

/// How often a sum task checks its timeouts.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// A task without streams ends after this long. Groups open new streams for every call.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for connecting to another server. The workers have already reached that server, so it should
/// respond immediately.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent sum tasks.
const TASKS_MAX: usize = 1 << 14;
/// The capacity of a sum task's queues for messages from workers and from the shard.
const QUEUED_INPUTS_MAX: usize = 64;
/// The maximum number of sums queued for sending to one shard.
const QUEUED_SUMS_MAX: usize = windlass_common::wire::WINDOW_MAX as usize;

/// Identifies a sum task by its destination shard and its collective group.
type TaskKey = (ShardId, GroupId);
/// The header and payload pieces of a sum that is queued for a shard.
type OutgoingSum = (NodeSum, Vec<Blob>);

enum SumTaskInput {
    Opened(SessionId, mpsc::Sender<PendingReply>),
    Closed(SessionId),
    Event(Event),
}

/// One task for each shard and group whose chunks this server adds up in a lineage.
pub(crate) struct SumTasks {
    cluster: Cluster,
    endpoint: Endpoint,
    /// The header fields that identify the current run and lineage.
    envelope: Envelope,
    /// The server's measurements, to which the bytes of sums and their results are added.
    meters: Arc<Meters>,
    /// The input queue of each running task, by shard and group.
    tasks: Mutex<BTreeMap<TaskKey, mpsc::Sender<SumTaskInput>>>,
    /// The connection to each server, once it has been needed.
    connections: Vec<tokio::sync::Mutex<Option<Connection>>>,
}

impl SumTasks {
    /// Returns `None` unless the plan has sums per node.
    pub(crate) fn new(
        plan: &Plan,
        endpoint: &Endpoint,
        envelope: Envelope,
        meters: &Arc<Meters>,
    ) -> Option<Arc<Self>> {
        plan.summed_nodes()?;
        Some(Arc::new(Self {
            cluster: plan.cluster,
            endpoint: endpoint.clone(),
            envelope,
            meters: Arc::clone(meters),
            tasks: Mutex::default(),
            connections: (0..plan.cluster.servers).map(|_| Default::default()).collect(),
        }))
    }

    /// Serves a worker's stream until it ends. Its first frame has been read.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        session: SessionId,
        (peer, from): (Role, Envelope),
        key @ (shard, _): TaskKey,
        address: &str,
        (sender, receiver): (FrameSender, FrameReceiver),
    ) -> Result<(), SessionError> {
        let is_current = (from.run, from.lineage) == (self.envelope.run, self.envelope.lineage);
        if !is_current || peer != Role::Worker(from.worker) || shard.0 >= self.cluster.shards() {
            return Err(invalid_call("the stream is for another lineage, worker or shard".into()));
        }
        let (task, (replies, outgoing)) =
            (self.get_or_spawn_task(key, address)?, mpsc::channel(QUEUED_REPLIES_MAX));
        // A task does not end while a stream has its sender, so sending cannot fail.
        let _ = task.send(SumTaskInput::Opened(session, replies)).await;
        let targets = ChunkTargets::default();
        let writing = call_stream::write_replies((from, shard), sender, outgoing, targets.clone());
        let result =
            read_while_writing(read_summands(session, from, (receiver, targets), &task), writing).await;
        let _ = task.send(SumTaskInput::Closed(session)).await;
        result
    }

    fn get_or_spawn_task(
        self: &Arc<Self>,
        key: TaskKey,
        address: &str,
    ) -> Result<mpsc::Sender<SumTaskInput>, SessionError> {
        let mut tasks = self.tasks.lock();
        if tasks.len() >= TASKS_MAX {
            return Err(invalid_call(format!("the limit of {TASKS_MAX} sums in progress is reached")));
        }
        let start = || {
            let (task, inputs) = mpsc::channel(QUEUED_INPUTS_MAX);
            let (tasks, address) = (Arc::clone(self), address.to_owned());
            tokio::spawn(async move {
                let ((forward, sums), (report, reports)) =
                    (mpsc::channel(QUEUED_SUMS_MAX), mpsc::channel(QUEUED_INPUTS_MAX));
                tokio::select! {
                    () = tasks.run_core(key, inputs, reports, forward) => {}
                    () = tasks.forward_sums(key.0, &address, sums, report) => {}
                }
            });
            task
        };
        Ok(tasks.entry(key).or_insert_with(start).clone())
    }

    /// Passes events to the core and carries out its effects, until the task is no longer used.
    async fn run_core(
        &self,
        key: TaskKey,
        mut inputs: mpsc::Receiver<SumTaskInput>,
        mut reports: mpsc::Receiver<Event>,
        forward: mpsc::Sender<OutgoingSum>,
    ) {
        let (mut core, mut sessions, mut effects) = (NodeSums::default(), BTreeMap::new(), Vec::new());
        let (mut ticks, mut last_closed) = (interval(TICK_INTERVAL), Instant::now());
        while !(sessions.is_empty() && last_closed.elapsed() > IDLE_TIMEOUT && self.retire(key)) {
            let input = tokio::select! {
                Some(input) = inputs.recv() => input,
                Some(event) = reports.recv() => SumTaskInput::Event(event),
                _ = ticks.tick() => SumTaskInput::Event(Event::Tick),
            };
            match input {
                SumTaskInput::Opened(session, replies) => drop(sessions.insert(session, replies)),
                SumTaskInput::Closed(session) => {
                    sessions.remove(&session);
                    last_closed = Instant::now();
                }
                SumTaskInput::Event(event) => core.handle(clock::now(), event, &mut effects),
            }
            // If a queue is full, ending the workers' streams makes them send directly.
            for effect in effects.drain(..) {
                let is_queued = match effect {
                    Effect::Forward(sum, payload) => forward.try_send((sum, payload)).is_ok(),
                    Effect::Reply(session, reply) => sessions
                        .get(&session)
                        .is_none_or(|replies| replies.try_send(reply.into()).is_ok() || replies.is_closed()),
                };
                if !is_queued {
                    sessions.clear();
                }
            }
        }
    }

    /// Removes a task unless a new stream is about to use it. Returns whether the task was removed.
    fn retire(&self, key: TaskKey) -> bool {
        let mut tasks = self.tasks.lock();
        tasks.get(&key).is_some_and(|task| task.strong_count() == 1) && tasks.remove(&key).is_some()
    }

    /// Sends sums to a shard and reports the results, on a new stream after each failure.
    async fn forward_sums(
        &self,
        shard: ShardId,
        address: &str,
        mut sums: mpsc::Receiver<OutgoingSum>,
        report: mpsc::Sender<Event>,
    ) {
        while let Some(first) = sums.recv().await {
            let Err(error) = async {
                let (sender, receiver) = timeout(CONNECT_TIMEOUT, self.open_stream(shard, address)).await??;
                tokio::select! {
                    failed = self.write_sums(shard, sender, first, &mut sums) => failed,
                    failed = self.read_results(receiver, &report) => failed,
                }
            }
            .await;
            tracing::debug!(%shard, %error, "the stream for this node's sums has ended");
            while sums.try_recv().is_ok() {}
            // Sending cannot fail, because the receiver belongs to the same task.
            let _ = report.send(Event::ShardFailed).await;
        }
    }

    async fn open_stream(
        &self,
        shard: ShardId,
        address: &str,
    ) -> anyhow::Result<(FrameSender, FrameReceiver)> {
        let server = self.cluster.server_of(shard);
        let mut known = self.connections[server.index()].lock().await;
        let connection = match known.clone().filter(|connection| !connection.is_closed()) {
            Some(connection) => connection,
            None => known
                .insert(self.endpoint.connect_to(address, Role::Server(server), CONNECT_TIMEOUT).await?)
                .clone(),
        };
        self.endpoint.open_lanes(&connection).await;
        Ok(connection.open_stream(Priority::Normal).await?)
    }

    async fn write_sums(
        &self,
        shard: ShardId,
        mut sender: FrameSender,
        mut next: OutgoingSum,
        later: &mut mpsc::Receiver<OutgoingSum>,
    ) -> anyhow::Result<Infallible> {
        let mut header = AlignedVec::new();
        self.envelope.header(Body::OpenCalls { shard }).encode(&mut header)?;
        sender.send(&header, []).await?;
        loop {
            let (sum, payload) = next;
            let &(worker, incarnation, _) = sum.chunks.first().context("a sum has no chunks")?;
            self.meters.add_node_sum(sum.payload_bytes());
            Envelope { worker, incarnation, ..self.envelope }
                .header(Body::NodeSum(sum))
                .encode(&mut header)?;
            sender.send(&header, payload.into_iter().map(Bytes::from_owner)).await?;
            next = later.recv().await.context("the task has ended")?;
        }
    }

    async fn read_results(
        &self,
        mut receiver: FrameReceiver,
        report: &mpsc::Sender<Event>,
    ) -> anyhow::Result<Infallible> {
        let mut buffer = AlignedVec::new();
        loop {
            let header =
                receiver.header(HEADER_BYTES_MAX, &mut buffer).await?.context("the shard has ended it")?;
            match Header::decode(header)?.body {
                Body::ChunkResult(result) => {
                    let payload = read_blob(&mut receiver, result.payload_bytes()).await?;
                    self.meters.add_node_sum(result.payload_bytes());
                    report.send(Event::Result(result, vec![payload])).await?;
                }
                Body::Alive => {}
                other => bail!("the shard has answered with {}", other.name()),
            }
        }
    }
}

async fn read_summands(
    session: SessionId,
    Envelope { worker, incarnation, .. }: Envelope,
    (mut receiver, targets): (FrameReceiver, ChunkTargets),
    task: &mpsc::Sender<SumTaskInput>,
) -> Result<(), SessionError> {
    let mut buffer = AlignedVec::new();
    while let Some(header) = receiver.header(HEADER_BYTES_MAX, &mut buffer).await? {
        let (chunk, members) =
            match Header::decode(header).map_err(|error| invalid_call(error.to_string()))?.body {
                Body::Summand { chunk, members } => (*chunk, members),
                other => return Err(SessionError::Rejected(forbidden(Role::Worker(worker), &other))),
            };
        chunk.check(worker, Codecs::default()).map_err(invalid_call)?;
        targets.add(&chunk, Codecs::default(), &mut receiver);
        let payload = read_blob(&mut receiver, chunk.payload_bytes()).await?;
        let summand = WorkerChunk { session, worker, incarnation, members, chunk, payload };
        let _ = task.send(SumTaskInput::Event(Event::WorkerChunk(Box::new(summand)))).await;
    }
    Ok(())
}
