//! Carries requests and answers between a client and one shard.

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
use windlass_common::slice_map::{SliceRange, SliceValues};
use windlass_common::wire::{self, Body, Envelope, Part, RowGradients, Values};
use windlass_transport::{Connection, Endpoint, FrameSender, Priority, bytes_of};
use windlass_worker_core::{Pull, Push, Work};

use super::control_stream::{ControlStream, open_stream, send};
use super::error::ClientError;
use super::shard_replies::ShardReplies;
use super::timeouts::WORD;

/// What a worker gives a shard for a checkpoint, by client.
#[derive(Debug)]
pub(crate) struct ResidualsToSend {
    pub(crate) checkpoint: u64,
    pub(crate) residuals: Vec<(ClientId, Vec<f32>)>,
    /// It does not know any more what is wanted.
    pub(crate) has_gone_on: bool,
}

/// A stream to one shard.
#[derive(Debug)]
pub(crate) struct ShardStream {
    outbound: ShardRequests,
    inbound: ShardReplies,
    codecs: Codecs,
    /// The learning rate of pushes, if not that of the plan.
    pub(crate) rate: Option<f32>,
    /// The row gradients that the next push takes along.
    pub(crate) rows: Vec<RowGradients>,
    /// Without this, a pull only waits.
    pub(crate) wants_values: bool,
}

/// What goes to the shard.
#[derive(Debug)]
pub(crate) struct ShardRequests {
    shard: ShardId,
    sender: FrameSender,
    buffer: AlignedVec<16>,
}

impl ShardStream {
    pub(crate) async fn open(
        connection: &Connection,
        shard: ShardId,
        envelope: Envelope,
        codecs: Codecs,
        silence: Duration,
    ) -> Result<Self, ClientError> {
        let (mut sender, receiver) = open_stream(connection, Priority::Normal, shard, silence).await?;
        sender.leave_out_zeros();
        let mut buffer = AlignedVec::new();
        send(&mut sender, &mut buffer, envelope.header(Body::Open { shard }), shard).await?;
        let outbound = ShardRequests { shard, sender, buffer };
        let inbound = ShardReplies::new(shard, connection.clone(), receiver, codecs, silence);
        Ok(Self { outbound, inbound, codecs, rate: None, rows: Vec::new(), wants_values: true })
    }

    /// Both ways, of which one may be waited for beside the other.
    pub(crate) fn ways(&mut self) -> (&mut ShardRequests, &mut ShardReplies) {
        (&mut self.outbound, &mut self.inbound)
    }

    /// Sets the priority of the requests that follow.
    pub(crate) fn set_priority(&self, priority: Priority) {
        self.outbound.sender.set_priority(priority);
    }

    /// Sends a push with its payload, a pull or both. With the pull comes whether its values go where those
    /// at hand are.
    pub(crate) async fn request(
        &mut self,
        envelope: Envelope,
        parts: &[SliceRange],
        push: Option<(Push, &[Bytes])>,
        pull: Option<(Pull, bool)>,
    ) -> Result<(), ClientError> {
        let (body, payload) = match (push, self.pull(pull)) {
            (None, None) => return Ok(()),
            (None, Some(pull)) => (Body::Pull(pull), Vec::new()),
            (Some((push, payload)), pull) => {
                let payload_bytes = payload.iter().map(|b| b.len() as u64).sum();
                let parts = parts.iter().map(|slice| slice.part).collect();
                (Body::Push { push: self.push(push, parts, payload_bytes), pull }, payload.to_vec())
            }
        };
        self.outbound.send(envelope, body, payload).await
    }

    /// Sends a push whose slices are made one by one, from the last to the first, with a pull or without:
    /// each when it is there.
    pub(crate) async fn request_in_parts(
        &mut self,
        envelope: Envelope,
        parts: &[SliceRange],
        push: Push,
        pull: Option<(Pull, bool)>,
        slices: &mut UnboundedReceiver<Bytes>,
    ) -> Result<(), ClientError> {
        let parts: Vec<Part> = parts.iter().rev().map(|slice| slice.part).collect();
        let (count, shard) = (parts.len(), self.outbound.shard);
        let (payload_bytes, _) = self.codecs.push.payload_bytes(parts.iter().map(|part| part.values));
        let pull = self.pull(pull);
        let body = Body::Push { push: self.push(push, parts, payload_bytes), pull };
        if count == 0 {
            return self.outbound.send(envelope, body, Vec::new()).await;
        }
        let ShardRequests { sender, buffer, .. } = &mut self.outbound;
        sender.meter_as_payload(body.row_bytes());
        encode(buffer, envelope, body)?;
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

    fn pull(&mut self, pull: Option<(Pull, bool)>) -> Option<wire::Pull> {
        let slices = if self.wants_values { Vec::new() } else { vec![wire::Pull::NO_SLICE] };
        pull.map(|(pull, stay)| wire::Pull { slices, ..self.inbound.expect(pull, stay) })
    }

    fn push(&mut self, push: Push, parts: Vec<Part>, payload_bytes: u64) -> wire::Push {
        let (codec, rate, rows) = (self.codecs.push, self.rate, std::mem::take(&mut self.rows));
        let Push { sequence, step, base, work: Work { client, examples, work, loss } } = push;
        wire::Push {
            sequence,
            step,
            base,
            client,
            examples,
            work,
            loss,
            rate,
            codec,
            parts,
            rows,
            payload_bytes,
        }
    }

    /// Reads the payload of values into their places. `whole` says that each place must be filled.
    pub(crate) async fn receive(
        &mut self,
        values: &Values,
        places: &mut [SliceValues<'_>],
        whole: bool,
    ) -> Result<(), ClientError> {
        self.inbound.receive(values, places, whole).await
    }

    /// Reads the payload of rows.
    pub(crate) async fn receive_rows(&mut self, rows: &mut [f32]) -> Result<(), ClientError> {
        self.inbound.receive_rows(rows).await
    }

    pub(crate) async fn send(&mut self, envelope: Envelope, body: Body) -> Result<(), ClientError> {
        self.outbound.send(envelope, body, Vec::new()).await
    }

    /// What the shard says next.
    pub(crate) async fn next(&mut self) -> Result<Body, ClientError> {
        self.inbound.next().await
    }
}

/// A connection to every server and a stream to every shard. If a server is lost meanwhile, the error is the
/// coordinator's word of that.
pub(super) async fn connect(
    endpoint: &Endpoint,
    session: &ControlStream,
    placement: &Placement,
    within: Duration,
    silence: Duration,
) -> Result<(Vec<Connection>, Vec<ShardStream>), ClientError> {
    let unreachable = tokio::select! {
        biased;
        connected = connect_all(endpoint, session, placement, within, silence) => match connected {
            Err(error @ ClientError::Transport(_)) => error,
            connected => return connected,
        },
        why = session.ended() => return Err(why),
    };
    // The coordinator may notice a moment later that the server is gone.
    Err(timeout(WORD, session.ended()).await.unwrap_or(unreachable))
}

async fn connect_all(
    endpoint: &Endpoint,
    session: &ControlStream,
    placement: &Placement,
    within: Duration,
    silence: Duration,
) -> Result<(Vec<Connection>, Vec<ShardStream>), ClientError> {
    let (connections, of_shards) = session.connect_to_servers(endpoint, placement.shards(), within).await?;
    if session.plan.uses_shared_memory() {
        join_all(connections.iter().map(Connection::accept_shared_memory)).await;
    }
    let links = (0..).map(ShardId).zip(&of_shards);
    let (envelope, codecs) = (session.envelope, session.plan.codecs);
    let links =
        links.map(|(shard, connection)| ShardStream::open(connection, shard, envelope, codecs, silence));
    let links = try_join_all(links).await?;
    Ok((connections, links))
}

fn encode(buffer: &mut AlignedVec<16>, envelope: Envelope, body: Body) -> Result<(), ClientError> {
    envelope.header(body).encode(buffer).map_err(|e| ClientError::wire("this process", &e))
}

impl ShardRequests {
    /// The body is encoded before the future is created, which keeps it out of each request's allocation.
    fn send(
        &mut self,
        envelope: Envelope,
        body: Body,
        payload: Vec<Bytes>,
    ) -> impl Future<Output = Result<(), ClientError>> {
        self.sender.meter_as_payload(body.row_bytes());
        let encoded = encode(&mut self.buffer, envelope, body);
        async move {
            encoded?;
            self.sender.send(&self.buffer, payload).await.map_err(|e| ClientError::lost(self.shard, e))
        }
    }

    /// Gives the shard what it wants for a checkpoint.
    pub(crate) async fn give(
        &mut self,
        envelope: Envelope,
        gift: ResidualsToSend,
    ) -> Result<(), ClientError> {
        let ResidualsToSend { checkpoint, residuals, has_gone_on } = gift;
        // A shard gives up a checkpoint if its residual stops arriving, so it must not wait for those of other shards.
        self.sender.set_priority(Priority::Normal);
        for (client, values) in residuals {
            let payload_bytes = 4 * values.len() as u64;
            let body = Body::Residual { checkpoint, client, payload_bytes };
            self.send(envelope, body, vec![bytes_of(Arc::new(values))]).await?;
        }
        self.send(envelope, Body::ResidualsSent { checkpoint, has_gone_on }, Vec::new()).await
    }
}
