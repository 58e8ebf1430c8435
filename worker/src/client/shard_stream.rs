//! Carries pushes, pulls and their replies between a client and one shard.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use rkyv::util::AlignedVec;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;
use windlass_common::ids::{ClientId, ShardId};
use windlass_common::placement::Placement;
use windlass_common::plan::Codecs;
use windlass_common::slice_map::SliceRange;
use windlass_common::wire::{self, Body, Constants, Envelope, Header, PayloadSlice, RowGradients};
use windlass_transport::{Connection, Endpoint, FrameSender, Priority, bytes_of};
use windlass_worker_core::{Pull, Push, Work};

use super::control_stream::{ControlStream, open_stream, send};
use super::destination::ShardDestination;
use super::error::ClientError;
use super::push_payload::PushPayload;
use super::shard_replies::ShardReplies;
use super::stamps::Stamps;
use super::timeouts::DISCONNECT_REASON_TIMEOUT;

/// The per-client residuals that a worker sends to a shard for a checkpoint.
#[derive(Debug)]
pub(crate) struct ResidualsToSend {
    /// The number of the checkpoint that the residuals are for.
    pub(crate) checkpoint: u64,
    /// Each client's residual for this shard, with the shard's slices concatenated.
    pub(crate) residuals: Vec<(ClientId, Vec<f32>)>,
    /// Whether the worker has advanced too far to still have the requested version of the residuals.
    pub(crate) has_advanced: bool,
}

/// A stream to one shard.
#[derive(Debug)]
pub(crate) struct ShardStream {
    outbound: ShardRequests,
    inbound: ShardReplies,
    codecs: Codecs,
    /// The learning rate for pushes, if it overrides the plan's.
    pub(crate) learning_rate: Option<f32>,
    /// The embedding row gradients to include in the next push.
    pub(crate) rows: Vec<RowGradients>,
    /// The metrics to include in the next push.
    pub(crate) metrics: Vec<(String, f64)>,
    /// Whether pulls request parameters. If false, a pull only waits for its step.
    pub(crate) wants_parameters: bool,
    /// Constants that the shard does not know of yet.
    unannounced: Option<Constants>,
}

/// The sending half of a `ShardStream`.
#[derive(Debug)]
pub(crate) struct ShardRequests {
    shard: ShardId,
    sender: FrameSender,
    stamps: Arc<Stamps>,
    /// Scratch space for encoding message headers.
    buffer: AlignedVec<16>,
}

impl ShardStream {
    pub(crate) async fn open(
        connection: &Connection,
        shard: ShardId,
        envelope: Envelope,
        codecs: Codecs,
        idle_timeout: Duration,
    ) -> Result<Self, ClientError> {
        let (mut sender, receiver) = open_stream(connection, Priority::Normal, shard, idle_timeout).await?;
        sender.omit_zeros();
        let mut buffer = AlignedVec::new();
        send(&mut sender, &mut buffer, envelope.header(Body::Open { shard }), shard).await?;
        let outbound = ShardRequests { shard, sender, stamps: Arc::default(), buffer };
        let inbound = ShardReplies::new(shard, connection.clone(), receiver, codecs, idle_timeout);
        Ok(Self {
            outbound,
            inbound,
            codecs,
            learning_rate: None,
            rows: Vec::new(),
            metrics: Vec::new(),
            wants_parameters: true,
            unannounced: None,
        })
    }

    /// Replaces the constants, from the next request on.
    pub(super) fn declare(&mut self, constants: Constants) {
        self.unannounced = Some(constants.clone());
        self.inbound.constants = Some(constants);
    }

    /// The declared constants that no pull has written to, or `None` without a declaration.
    pub(super) fn constants(&self) -> Option<&Constants> {
        self.inbound.constants.as_ref()
    }

    /// Sends any new declaration of constants.
    pub(super) async fn announce_constants(&mut self, envelope: Envelope) -> Result<(), ClientError> {
        let Some(constants) = self.unannounced.take() else { return Ok(()) };
        // This is rare, and without the box it would enlarge the future of every exchange.
        Box::pin(self.outbound.send(envelope, Body::Constants(constants), Vec::new())).await
    }

    /// Borrows the sending and receiving halves, so that they can be used concurrently.
    pub(crate) fn split(&mut self) -> (&mut ShardRequests, &mut ShardReplies) {
        (&mut self.outbound, &mut self.inbound)
    }

    /// Sets the priority of the requests that follow.
    pub(crate) fn set_priority(&self, priority: Priority) {
        self.outbound.sender.set_priority(priority);
    }

    /// Lets the shard write its reply to the next request's pull straight to the destination, if that is in arenas.
    pub(crate) fn lend_destination(&mut self, parts: &[SliceRange], destination: &ShardDestination<'_>) {
        if let Some(targets) = self.inbound.targets(parts, destination) {
            self.outbound.sender.lend_targets(&targets, &mut self.inbound.loan);
        }
    }

    /// Sends a push with its payload, a pull, or both. The flag in `pull` specifies whether the reply is
    /// written into the buffer that holds the cached parameters.
    pub(crate) async fn request(
        &mut self,
        envelope: Envelope,
        parts: &[SliceRange],
        push: Option<(Push, &PushPayload)>,
        pull: Option<(Pull, bool)>,
    ) -> Result<(), ClientError> {
        let (body, payload) = match (push, self.build_pull(pull)) {
            (None, None) => return Ok(()),
            (None, Some(pull)) => (Body::Pull(pull), Vec::new()),
            (Some((push, &PushPayload { withheld_norm: Some(norm), .. })), pull) => {
                let norm = if self.outbound.shard == ShardId(0) { norm } else { 0.0 };
                (Body::WithheldPush { push: self.build_push(push, Vec::new(), 0), pull, norm }, Vec::new())
            }
            (Some((push, outgoing)), pull) => {
                let shard = self.outbound.shard.index();
                let (parts, payload) = (outgoing.parts(shard, parts), outgoing.payload(shard));
                self.outbound.sender.lend_sources(payload.iter().map(|bytes| &bytes[..]));
                let payload_bytes = payload.iter().map(|b| b.len() as u64).sum();
                (Body::Push { push: self.build_push(push, parts, payload_bytes), pull }, payload.to_vec())
            }
        };
        self.outbound.send(envelope, body, payload).await
    }

    /// Sends a push and an optional pull. Each slice of the push is sent as soon as it is computed, from the
    /// last slice to the first.
    pub(crate) async fn request_streamed(
        &mut self,
        envelope: Envelope,
        parts: &[SliceRange],
        push: Push,
        pull: Option<(Pull, bool)>,
        slices: &mut UnboundedReceiver<Bytes>,
    ) -> Result<(), ClientError> {
        let parts: Vec<PayloadSlice> = parts.iter().rev().map(|slice| slice.part).collect();
        let (count, shard) = (parts.len(), self.outbound.shard);
        let (payload_bytes, _) = PayloadSlice::payload_bytes(&parts, self.codecs.push);
        let pull = self.build_pull(pull);
        let body = Body::Push { push: self.build_push(push, parts, payload_bytes), pull };
        if count == 0 {
            return self.outbound.send(envelope, body, Vec::new()).await;
        }
        let ShardRequests { sender, stamps, buffer, .. } = &mut self.outbound;
        sender.meter_as_payload(body.row_bytes());
        encode(buffer, &stamps.header(envelope, body))?;
        let lost = |e| ClientError::lost(shard, e);
        for number in 0..count {
            let bytes = slices.recv().await.ok_or(ClientError::Interrupted)?;
            if number == 0 {
                sender.begin(buffer, []).await.map_err(lost)?;
            }
            sender.chunk(bytes).await.map_err(lost)?;
        }
        sender.end().map_err(lost)
    }

    fn build_pull(&mut self, pull: Option<(Pull, bool)>) -> Option<wire::Pull> {
        let slices = if self.wants_parameters { Vec::new() } else { vec![wire::Pull::NO_SLICE] };
        pull.map(|(pull, reuses_buffer)| wire::Pull {
            slices,
            ..self.inbound.prepare_pull(pull, reuses_buffer)
        })
    }

    fn build_push(&mut self, push: Push, parts: Vec<PayloadSlice>, payload_bytes: u64) -> wire::Push {
        let (codec, learning_rate, rows) =
            (self.codecs.push, self.learning_rate, std::mem::take(&mut self.rows));
        let Push { sequence, step, base: base_version, work: Work { client, examples, work, loss } } = push;
        wire::Push {
            sequence,
            step,
            base_version,
            client,
            examples,
            work,
            loss,
            metrics: std::mem::take(&mut self.metrics),
            learning_rate,
            codec,
            parts,
            rows,
            payload_bytes,
        }
    }
}

/// Connects to every server and opens a stream to every shard. If a server is lost in the meantime, this
/// returns the reason that the coordinator reports, if any.
pub(super) async fn connect(
    endpoint: &Endpoint,
    session: &ControlStream,
    placement: &Placement,
    connect_timeout: Duration,
) -> Result<(Vec<Connection>, Vec<ShardStream>), ClientError> {
    let unreachable = tokio::select! {
        biased;
        connected = connect_all(endpoint, session, placement, connect_timeout) => match connected {
            Err(error @ ClientError::Transport(_)) => error,
            connected => return connected,
        },
        reason = session.ended() => return Err(reason),
    };
    // The coordinator may notice a moment later that the server is gone.
    Err(timeout(DISCONNECT_REASON_TIMEOUT, session.ended()).await.unwrap_or(unreachable))
}

async fn connect_all(
    endpoint: &Endpoint,
    session: &ControlStream,
    placement: &Placement,
    connect_timeout: Duration,
) -> Result<(Vec<Connection>, Vec<ShardStream>), ClientError> {
    let (connections, shard_connections) =
        session.connect_to_servers(endpoint, placement.shards(), connect_timeout).await?;
    if session.plan.uses_shared_memory() {
        join_all(connections.iter().map(Connection::accept_shared_memory)).await;
    }
    join_all(connections.iter().map(|connection| endpoint.open_lanes(connection))).await;
    let streams = (0..).map(ShardId).zip(&shard_connections);
    let (envelope, codecs, idle_timeout) = (session.envelope, session.plan.codecs, session.shard_timeout());
    let streams = streams
        .map(|(shard, connection)| ShardStream::open(connection, shard, envelope, codecs, idle_timeout));
    let mut streams = try_join_all(streams).await?;
    streams.iter_mut().for_each(|stream| stream.outbound.stamps = Arc::clone(&session.stamps));
    Ok((connections, streams))
}

fn encode(buffer: &mut AlignedVec<16>, header: &Header) -> Result<(), ClientError> {
    header.encode(buffer).map_err(|e| ClientError::protocol("this process", e))
}

impl ShardRequests {
    /// Sends one message. The body is encoded before the future is created, so that it does not enlarge the
    /// future that each request allocates.
    pub(crate) fn send(
        &mut self,
        envelope: Envelope,
        body: Body,
        payload: Vec<Bytes>,
    ) -> impl Future<Output = Result<(), ClientError>> {
        self.sender.meter_as_payload(body.row_bytes());
        let encoded = encode(&mut self.buffer, &self.stamps.header(envelope, body));
        async move {
            encoded?;
            self.sender.send(&self.buffer, payload).await.map_err(|e| ClientError::lost(self.shard, e))
        }
    }

    /// Sends the residuals that the shard requested for a checkpoint.
    pub(crate) async fn send_residuals(
        &mut self,
        envelope: Envelope,
        to_send: ResidualsToSend,
    ) -> Result<(), ClientError> {
        let ResidualsToSend { checkpoint, residuals, has_advanced } = to_send;
        // A shard abandons a checkpoint if its residuals stop arriving, so this stream must not queue behind
        // those of other shards.
        self.sender.set_priority(Priority::Normal);
        for (client, values) in residuals {
            let payload_bytes = 4 * values.len() as u64;
            let body = Body::Residual { checkpoint, client, payload_bytes };
            self.send(envelope, body, vec![bytes_of(Arc::new(values))]).await?;
        }
        self.send(envelope, Body::ResidualsSent { checkpoint, has_advanced }, Vec::new()).await
    }
}
