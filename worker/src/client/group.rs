//! Runs the collective calls of a group of workers through the shards.
//!
//! `Group` is the public handle. `GroupCalls` validates and numbers the calls, and `ChunkExchange` sends
//! their chunks and receives the results. All members must make a group's calls in the same order.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedReceiver;
use windlass_common::ids::{GroupId, ShardId, Step, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::wire::{
    self, Body, CHUNK_BYTES_MAX, CallId, Chunk, NOTE_BYTES_MAX, TAG_BYTES_MAX, WEIGHT_RANGE,
};
use windlass_transport::{ArenaRange, Loan};
use windlass_worker_core::collective::{
    CallContext, Chunking, Collective, Compressor, Gathered, InPlace, Piece, Reduce, Tensors,
};

use super::control_stream::summarize;
use super::error::ClientError;
use super::route::{CallSender, CallStream, ShardRouter};
use super::run_watch::RunWatch;
use super::timing::HeldTime;

/// A worker's handle to a group, made by [`Client::group`](super::Client::group).
///
/// A group has its own streams and sequence numbers, so calls of different groups can run concurrently. All members
/// must make the group's calls in the same order. If the worker rejoins the run, its groups fail from then on.
#[derive(Debug)]
pub struct Group {
    /// The sequence numbers, streams and settings for this group's collective calls.
    pub(super) calls: GroupCalls,
}

/// The input of an in-place reduce: its tensors in order, and then its note.
pub(super) enum ReduceInput {
    Piece(Piece),
    Note(Vec<u8>),
}

impl ReduceInput {
    pub(super) fn supply_to(self, call: &mut Collective<'_>) -> Result<(), ClientError> {
        let given = match self {
            Self::Piece(piece) => call.supply(piece),
            Self::Note(note) => {
                ClientError::check_length("the note", note.len(), NOTE_BYTES_MAX)?;
                call.supply_note(note)
            }
        };
        given.map_err(ClientError::invalid)
    }
}

impl fmt::Debug for ReduceInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if let Self::Piece(_) = self { "Piece" } else { "Note" })
    }
}

/// The source of the remaining input of a collective call that has already started.
#[derive(Debug)]
pub(super) struct InputFeed {
    /// Yields the call's tensors, and then its note, as the caller supplies them.
    pub(super) inputs: UnboundedReceiver<ReduceInput>,
    /// When the latest input arrived. After the final input, the caller is only waiting for the result.
    pub(super) last_input_at: Instant,
}

/// The state shared by a group's collective calls, including their sequence numbers and streams.
#[derive(Debug)]
pub(super) struct GroupCalls {
    /// The group's ID and members, as sent to the shards.
    pub(super) group: wire::Group,
    /// Opens streams to the server that hosts each shard.
    route: Arc<ShardRouter>,
    /// The shared run state, which supplies the current stage and detects rollbacks.
    watch: Arc<RunWatch>,
    /// The chunk sizes, and the number of chunks in flight to each shard.
    chunking: Chunking,
    next_call_id: CallId,
    /// The worker's current step.
    pub(super) step: Step,
    /// The streams of earlier calls, by shard. A call takes them, and puts back only those that end cleanly.
    streams: Vec<ShardCallStreams>,
    /// How long a call may wait for another member, if the caller has set a limit.
    timeout: Option<Duration>,
    lent: Mutex<LentTargets>,
}

/// The caller's memory that the shards may write the results of the current call to.
#[derive(Debug, Default)]
struct LentTargets {
    loan: Loan,
    /// The streams on which not every chunk has been answered.
    open_streams: usize,
}

/// The streams that carry collective calls to one shard.
#[derive(Debug, Default)]
struct ShardCallStreams {
    /// The stream to the shard's own server, which bypasses per-node summing.
    direct: Option<CallStream>,
    /// The stream that passes through the server that sums this node's chunks.
    aggregated: Option<CallStream>,
}

impl Group {
    pub(super) fn new(
        group: wire::Group,
        plan: &Plan,
        route: Arc<ShardRouter>,
        watch: Arc<RunWatch>,
    ) -> Self {
        let chunking = Chunking::new(plan.codecs.push, group.members.len()).on_nodes_of(plan).with_window(
            plan.cluster.shard_servers(),
            plan.cluster.shards_per_server,
            route.round_trip,
        );
        let (next_call_id, step, streams, timeout, lent) = Default::default();
        Self {
            calls: GroupCalls { group, route, watch, chunking, next_call_id, step, streams, timeout, lent },
        }
    }

    /// Makes later calls fail if they wait for a member for this long.
    pub fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.calls.timeout = timeout;
    }

    /// Overwrites gradients with the members' weighted mean, summed in rank order. `compressor` holds the codec
    /// state for these gradients. `tag` describes what the caller is doing, as a phrase that completes "worker 1 is ...".
    ///
    /// # Errors
    /// If the input exceeds a limit, the members' calls differ, a member has left, or the run has ended.
    pub async fn reduce_in_place(
        &mut self,
        (input, pieces): (InPlace, Vec<Piece>),
        compressor: &mut Compressor,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        let mut call =
            Collective::reduce_in_place(self.calls.begin_weighted(input.weight, tag)?, input, compressor);
        let mut inputs = pieces.into_iter().map(ReduceInput::Piece).chain([ReduceInput::Note(Vec::new())]);
        inputs.try_for_each(|input| input.supply_to(&mut call))?;
        self.run(call).await
    }

    /// Sends every member's bytes to the receivers; `None` is all members. In a group of two, this is a
    /// point-to-point message.
    ///
    /// # Errors
    /// As [`reduce_in_place`](Self::reduce_in_place).
    pub async fn gather(
        &mut self,
        bytes: &[u8],
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<Gathered, ClientError> {
        let call = self.calls.begin_gather(bytes, receivers, tag)?;
        self.run(call).await
    }

    /// Reduces or copies tensors, with the result going to the receivers; `None` is all members.
    ///
    /// # Errors
    /// As [`reduce_in_place`](Self::reduce_in_place).
    pub async fn exchange(
        &mut self,
        tensors: Tensors<'_>,
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<(), ClientError> {
        tensors.check().map_err(ClientError::invalid)?;
        let receivers = self.calls.checked_receivers(receivers)?;
        let call = Collective::tensors(self.calls.begin(tag)?, tensors, receivers);
        self.run(call).await.map(drop)
    }

    async fn run(&mut self, mut call: Collective<'_>) -> Result<Gathered, ClientError> {
        let started = Instant::now();
        let held = self.calls.run(&mut call, None).await;
        self.calls.end_loan();
        let held = held.map_err(|error| self.calls.watch.explain(error))?;
        *self.calls.watch.group_hold.lock() += held.since(started);
        // Close the streams, because a connection allows a limited number of them and a worker may have any
        // number of groups.
        for ShardCallStreams { direct, aggregated } in std::mem::take(&mut self.calls.streams) {
            direct.into_iter().chain(aggregated).for_each(CallStream::finish);
        }
        Ok(call.finish())
    }
}

impl GroupCalls {
    /// Switches to the connections of a new incarnation.
    pub(super) fn reroute(&mut self, route: Arc<ShardRouter>) {
        (self.route, self.streams) = (route, Vec::new());
    }

    /// Checks a reduce, and gives it the next sequence number.
    pub(super) fn begin_reduce(
        &mut self,
        input: &Reduce<'_>,
        out: usize,
        tag: &str,
    ) -> Result<CallContext, ClientError> {
        let elements: usize = input.pieces.iter().map(|piece| piece.len()).sum();
        if elements != out {
            return Err(ClientError::invalid(format!(
                "the pieces have {elements} elements, but the output has {out}"
            )));
        }
        ClientError::check_length("the note", input.note.len(), NOTE_BYTES_MAX)?;
        self.begin_weighted(input.weight, tag)
    }

    /// Checks the weight of a reduce, and assigns the call the next sequence number.
    pub(super) fn begin_weighted(&mut self, weight: f64, tag: &str) -> Result<CallContext, ClientError> {
        if weight != 0.0 && !WEIGHT_RANGE.contains(&weight) {
            return Err(ClientError::invalid(format!(
                "the weight is {weight}, but it must be 0 or from 1e-30 to 1e30"
            )));
        }
        self.begin(tag)
    }

    /// Checks a gather, and gives it the next sequence number.
    pub(super) fn begin_gather<'a>(
        &mut self,
        bytes: &'a [u8],
        receivers: Option<&[WorkerId]>,
        tag: &str,
    ) -> Result<Collective<'a>, ClientError> {
        let receivers = self.checked_receivers(receivers)?;
        Ok(Collective::gather(self.begin(tag)?, bytes, receivers))
    }

    /// Validates the receivers and normalizes the list, so that it is identical on all members.
    fn checked_receivers(
        &self,
        receivers: Option<&[WorkerId]>,
    ) -> Result<Option<Vec<WorkerId>>, ClientError> {
        let mut receivers = receivers.map(<[WorkerId]>::to_vec);
        if let Some(receivers) = &mut receivers {
            receivers.sort_unstable();
            receivers.dedup();
            if let Some(non_member) = receivers.iter().find(|worker| !self.group.members.contains(worker)) {
                return Err(ClientError::invalid(format!(
                    "the receiver {non_member} is not a member of the group"
                )));
            }
        }
        Ok(receivers.filter(|receivers| *receivers != self.group.members))
    }

    pub(super) fn begin(&mut self, tag: &str) -> Result<CallContext, ClientError> {
        ClientError::check_length("the tag", tag.len(), TAG_BYTES_MAX)?;
        let stage = self.watch.stage();
        let id =
            if self.next_call_id.stage == stage { self.next_call_id } else { CallId { stage, sequence: 0 } };
        self.next_call_id = CallId { sequence: id.sequence + 1, ..id };
        Ok(CallContext {
            group: self.group.clone(),
            id,
            tag: tag.to_owned(),
            step: self.step,
            shards: self.route.shards(),
            codecs: self.route.codecs,
            chunking: self.chunking,
            node: self.route.node_aggregator.as_ref().map(|(_, workers)| workers.clone()).unwrap_or_default(),
            timeout_us: self.timeout.and_then(|timeout| timeout.as_micros().try_into().ok()),
        })
    }

    /// Takes the caller's memory back after a call. Until then, a late result would only repeat what is there.
    pub(super) fn end_loan(&mut self) {
        let LentTargets { mut loan, open_streams } = std::mem::take(self.lent.get_mut());
        if open_streams == 0 {
            loan.settle();
        }
    }

    /// Exchanges all chunks of a call. Returns how long the first one waited for the other members.
    pub(super) async fn run(
        &mut self,
        call: &mut Collective<'_>,
        mut feed: Option<&mut InputFeed>,
    ) -> Result<HeldTime, ClientError> {
        let (route, mut streams) = (&*self.route, std::mem::take(&mut self.streams));
        streams.resize_with(route.shards() as usize, ShardCallStreams::default);
        let (held, supplied) = (Mutex::new(HeldTime::default()), Notify::new());
        // A long gather or a per-node sum takes two iterations, because its later chunks depend on the result
        // of the first chunk.
        while !call.is_done() {
            let (end, call) = (call.sendable_chunks(), Mutex::new(&mut *call));
            let exchange = ChunkExchange {
                route,
                group: self.group.id,
                call: &call,
                end,
                held: &held,
                lent: &self.lent,
                input_ready: &supplied,
            };
            let awaited = (0..).map(ShardId).zip(&mut streams).filter(|(shard, _)| exchange.awaits(*shard));
            let exchanges =
                Vec::from_iter(awaited.map(|(shard, streams)| exchange.exchange_with_shard(shard, streams)));
            let turn = async {
                tokio::select! {
                    biased;
                    Err(error) = exchange.feed(feed.as_deref_mut()) => Err(error),
                    exchanged = try_join_all(exchanges) => exchanged,
                }
            };
            route.unless_ended(turn).await?;
        }
        self.streams = streams;
        Ok(held.into_inner())
    }
}

/// Sends the chunks of a collective call whose indices are below `end`, and receives their results.
struct ChunkExchange<'a, 'b, 'c> {
    /// Opens streams to the server that hosts each shard.
    route: &'a ShardRouter,
    group: GroupId,
    /// The collective call in progress, shared by the concurrent exchanges with all shards.
    call: &'a Mutex<&'b mut Collective<'c>>,
    /// The exclusive upper bound on the indices of the chunks to exchange.
    end: u32,
    /// How long the call's first chunk waited on its shard for the other members.
    held: &'a Mutex<HeldTime>,
    lent: &'a Mutex<LentTargets>,
    /// Wakes the streams when the call has been given more of its input.
    input_ready: &'a Notify,
}

impl ChunkExchange<'_, '_, '_> {
    fn awaits(&self, shard: ShardId) -> bool {
        self.call.lock().awaits(shard, self.end)
    }

    /// Supplies the call with its remaining input as the input arrives. This method is cancel safe.
    async fn feed(&self, feed: Option<&mut InputFeed>) -> Result<(), ClientError> {
        let Some(InputFeed { inputs, last_input_at }) = feed else { return Ok(()) };
        while !self.call.lock().is_supplied() {
            let supply = inputs.recv().await.ok_or(ClientError::Interrupted)?;
            *last_input_at = Instant::now();
            supply.supply_to(&mut self.call.lock())?;
            self.input_ready.notify_waiters();
        }
        Ok(())
    }

    /// Sends the chunks through this node's server if possible. The result is the same if they go directly.
    async fn exchange_with_shard(
        &self,
        shard: ShardId,
        streams: &mut ShardCallStreams,
    ) -> Result<(), ClientError> {
        let summands = self.call.lock().summands().map(<[WorkerId]>::to_vec);
        if let Some((server, summands)) = self.route.summing_server(shard).zip(summands) {
            let attempt = async {
                let mut stream = match streams.aggregated.take() {
                    Some(stream) => stream,
                    None => self.route.open_sums(server, shard, self.group).await?,
                };
                self.exchange_on_stream(shard, &mut stream, Some(&summands))
                    .await
                    .map(|()| streams.aggregated = Some(stream))
            };
            let Err(error) = attempt.await else { return Ok(()) };
            tracing::info!(%shard, %error, "sending the rest of a call directly, instead of one sum for this node");
            self.call.lock().resend(shard);
        }
        self.exchange_with_retries(shard, &mut streams.direct).await
    }

    async fn exchange_with_retries(
        &self,
        shard: ShardId,
        cached: &mut Option<CallStream>,
    ) -> Result<(), ClientError> {
        let mut retries = 0;
        loop {
            let attempt = async {
                let mut stream = match cached.take() {
                    Some(stream) => stream,
                    None => self.route.open(shard, true).await?,
                };
                self.exchange_on_stream(shard, &mut stream, None).await?;
                *cached = Some(stream);
                Ok(())
            };
            let Err(error) = attempt.await else { return Ok(()) };
            self.route.back_off(error, &mut retries).await?;
            self.call.lock().resend(shard);
        }
    }

    /// Sends chunks while their results arrive, so that both directions of the link are busy.
    async fn exchange_on_stream(
        &self,
        shard: ShardId,
        stream: &mut CallStream,
        summands: Option<&[WorkerId]>,
    ) -> Result<(), ClientError> {
        let (CallStream { requests, replies }, sent, answered) = (stream, Notify::new(), Notify::new());
        self.lent.lock().open_streams += 1;
        let receiving = async {
            let mut buffer = Vec::new();
            while self.awaits(shard) {
                // Read only while a chunk is in flight. Otherwise the shard sends nothing, however long the
                // next gradient takes to compute.
                if !self.call.lock().has_in_flight(shard) {
                    sent.notified().await;
                    continue;
                }
                let result = match replies.next().await? {
                    Body::ChunkResult(result) => result,
                    Body::CallFailed { reason, .. } => return Err(ClientError::Rejected(reason)),
                    other => return Err(ClientError::protocol(shard, summarize(&other))),
                };
                if result.payload_bytes() > u64::from(CHUNK_BYTES_MAX) * (1 + result.opaque.len() as u64) {
                    return Err(ClientError::protocol(shard, "the result of a chunk is too long"));
                }
                if result.index == 0 {
                    *self.held.lock() = HeldTime::ending_now(result.held_us);
                }
                let accept = |payload: Option<&[u8]>| match payload {
                    Some(payload) => self.call.lock().accept(&result, payload),
                    None => self.call.lock().accept_written(&result),
                };
                let accepted =
                    replies.with_payload(result.payload_bytes() as usize, &mut buffer, accept).await?;
                accepted.map_err(|what| ClientError::protocol(shard, what))?;
                self.route.record_progress();
                answered.notify_one();
            }
            Ok(())
        };
        let sending = async {
            while self.awaits(shard) {
                match self.stage_next(shard, requests) {
                    Some((chunk, payload)) => {
                        sent.notify_one();
                        let body = match summands {
                            Some(members) => Body::Summand { chunk, members: members.to_vec() },
                            None => Body::Chunk(chunk),
                        };
                        requests.send(body, Some(payload)).await?
                    }
                    None => tokio::select! {
                        () = answered.notified() => {}
                        () = self.input_ready.notified() => {}
                    },
                }
            }
            Ok(())
        };
        try_join(receiving, sending).await?;
        self.lent.lock().open_streams -= 1;
        Ok(())
    }

    /// Returns the shard's next chunk and its payload. What is in an arena is lent instead of copied.
    fn stage_next(&self, shard: ShardId, requests: &mut CallSender) -> Option<(Box<Chunk>, Bytes)> {
        let (mut call, sender) = (self.call.lock(), &mut requests.sender);
        let (chunk, parts) = call.next_chunk(shard, self.end)?;
        let payload =
            if sender.lend_sources(parts.iter().copied()) { Bytes::new() } else { sender.stage(&parts) };
        if let Some(Ok([target])) =
            call.target(chunk.index).and_then(ArenaRange::joined).map(<[_; 1]>::try_from)
        {
            sender.lend_targets(&[Some(target)], &mut self.lent.lock().loan);
        }
        Some((Box::new(chunk), payload))
    }
}
