//! Opens streams for calls to the shards, and reconnects to a server whose connection has failed.
//!
//! Losing the connection to a server other than server 0 does not end a worker's incarnation, so the call is
//! simply sent again. The shards recognize duplicates.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use windlass_common::ids::{GroupId, ServerId, ShardId, WorkerId};
use windlass_common::plan::Codecs;
use windlass_common::wire::{Body, Envelope};
use windlass_transport::{Connection, ConnectionLost, Endpoint, FrameReceiver, FrameSender, Priority, Role};

use super::control_stream::{COORDINATOR, ControlStream, SessionEnd, open_stream};
use super::error::ClientError;
use super::idle_timeout::next_message;
use super::stamps::Stamps;
use super::timeouts::{DISCONNECT_REASON_TIMEOUT, REJOINS_MAX};

/// The delay before the first retry. It grows linearly with each retry.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Maps each shard to a server connection, for one incarnation of a worker.
#[derive(Debug)]
pub(super) struct ShardRouter {
    /// The header fields sent with every message, such as the worker ID and lineage.
    pub(super) envelope: Envelope,
    pub(super) codecs: Codecs,
    /// The round-trip time to the farthest server, excluding queueing delay.
    pub(super) round_trip: Duration,
    /// The server that sums this node's chunks, and the node's workers. It is `None` if the plan has no such
    /// server, or if a resumed run has placed this worker on another node.
    pub(super) node_aggregator: Option<(ServerId, Vec<WorkerId>)>,
    uses_shared_memory: bool,
    is_secure: bool,
    /// The local QUIC endpoint, used to reconnect to servers.
    endpoint: Endpoint,
    /// The address of each server, and the connection to it.
    servers: BTreeMap<ServerId, (String, Mutex<Connection>)>,
    /// The server that hosts each shard's primary, indexed by shard.
    primaries: Vec<ServerId>,
    /// Detects the end of the session with the coordinator, which cancels pending requests.
    session_end: SessionEnd,
    connect_timeout: Duration,
    idle_timeout: Duration,
    stamps: Arc<Stamps>,
    /// A progress counter that advances with each piece of a transfer, so that a long transfer does not look
    /// like a stall.
    progress: Arc<AtomicU64>,
}

/// A stream for calls to one shard.
#[derive(Debug)]
pub(super) struct CallStream {
    /// The sending half of the stream.
    pub(super) requests: CallSender,
    /// The receiving half of the stream.
    pub(super) replies: CallReceiver,
}

/// The sending half of a `CallStream`.
#[derive(Debug)]
pub(super) struct CallSender {
    shard: ShardId,
    /// The header fields sent with every message, such as the worker ID and lineage.
    envelope: Envelope,
    stamps: Arc<Stamps>,
    pub(super) sender: FrameSender,
    /// Whether the run uses secure aggregation, so that the stream may only fetch.
    is_secure: bool,
    /// Scratch space for encoding message headers.
    buffer: AlignedVec<16>,
}

/// The receiving half of a `CallStream`.
#[derive(Debug)]
pub(super) struct CallReceiver {
    shard: ShardId,
    connection: Connection,
    receiver: FrameReceiver,
    /// Scratch space for receiving message headers.
    buffer: AlignedVec<16>,
    idle_timeout: Duration,
}

impl ShardRouter {
    pub(super) fn new(
        endpoint: &Endpoint,
        session: &ControlStream,
        connections: &[Connection],
        connect_timeout: Duration,
        progress: &Arc<AtomicU64>,
    ) -> Arc<Self> {
        let server = |connection: &Connection| {
            let Role::Server(id) = connection.peer() else { return None };
            let address = session.welcome.servers.get(id.index()).cloned().unwrap_or_default();
            Some((id, (address, Mutex::new(connection.clone()))))
        };
        let is_local =
            |server| connections.iter().any(|to| to.peer() == Role::Server(server) && to.is_local());
        Arc::new(Self {
            node_aggregator: session
                .plan
                .summing_server(session.envelope.worker)
                .filter(|(server, _)| is_local(*server)),
            uses_shared_memory: session.plan.uses_shared_memory(),
            is_secure: session.plan.aggregator.secure,
            envelope: session.envelope,
            codecs: session.plan.codecs,
            round_trip: connections
                .iter()
                .map(|server| server.stats().round_trip_min)
                .max()
                .unwrap_or_default(),
            endpoint: endpoint.clone(),
            servers: connections.iter().filter_map(server).collect(),
            primaries: (0..session.plan.cluster.shards())
                .map(|shard| session.primary(ShardId(shard)))
                .collect(),
            session_end: session.end_watcher(),
            connect_timeout,
            idle_timeout: session.shard_timeout(),
            stamps: Arc::clone(&session.stamps),
            progress: Arc::clone(progress),
        })
    }

    pub(super) fn shards(&self) -> u32 {
        self.primaries.len() as u32
    }

    /// Records that a piece of a transfer has been sent or received.
    pub(super) fn record_progress(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Opens a stream. The payloads of a stream that is not metered do not count as training traffic.
    pub(super) async fn open(&self, shard: ShardId, is_metered: bool) -> Result<CallStream, ClientError> {
        self.open_at(self.primaries[shard.index()], shard, Body::OpenCalls { shard }, is_metered).await
    }

    /// The local server that sums this node's chunks for `shard`, if the shard is on another server.
    pub(super) fn summing_server(&self, shard: ShardId) -> Option<ServerId> {
        self.node_aggregator
            .as_ref()
            .map(|(server, _)| *server)
            .filter(|&server| server != self.primaries[shard.index()])
    }

    /// Opens a stream to the summing server, for one group's chunks to `shard`.
    pub(super) async fn open_sums(
        &self,
        server: ServerId,
        shard: ShardId,
        group: GroupId,
    ) -> Result<CallStream, ClientError> {
        let address = self.connection(self.primaries[shard.index()]).await?.remote_address().to_string();
        self.open_at(server, shard, Body::OpenSums { shard, group, address }, true).await
    }

    async fn open_at(
        &self,
        server: ServerId,
        shard: ShardId,
        first: Body,
        is_metered: bool,
    ) -> Result<CallStream, ClientError> {
        let connection = self.connection(server).await?;
        let (mut sender, mut receiver) =
            open_stream(&connection, Priority::Normal, shard, self.idle_timeout).await?;
        sender.set_metered(is_metered);
        receiver.set_metered(is_metered);
        let mut requests = CallSender {
            shard,
            envelope: self.envelope,
            stamps: Arc::clone(&self.stamps),
            sender,
            is_secure: self.is_secure,
            buffer: AlignedVec::new(),
        };
        requests.send(first, None).await?;
        let replies = CallReceiver {
            shard,
            connection,
            receiver,
            buffer: AlignedVec::new(),
            idle_timeout: self.idle_timeout,
        };
        Ok(CallStream { requests, replies })
    }

    async fn connection(&self, server: ServerId) -> Result<Connection, ClientError> {
        let (address, connection) = &self.servers[&server];
        let mut connection = connection.lock().await;
        // Do not reconnect to server 0. Losing that connection also ends the control stream and the
        // incarnation.
        if connection.is_closed() && server != ServerId(0) {
            *connection =
                self.endpoint.connect_to(address, Role::Server(server), self.connect_timeout).await?;
            if self.uses_shared_memory {
                connection.accept_shared_memory().await;
            }
            self.endpoint.open_lanes(&connection).await;
        }
        Ok(connection.clone())
    }

    /// Waits before a retry, or returns `error` if it is permanent or no retries are left.
    pub(super) async fn back_off(&self, error: ClientError, retries: &mut u32) -> Result<(), ClientError> {
        if !error.is_transient() || *retries == REJOINS_MAX {
            return Err(error);
        }
        tracing::debug!(%error, "sending a request again");
        *retries += 1;
        sleep(RETRY_BACKOFF * *retries).await;
        Ok(())
    }

    /// Waits for requests to shards, unless the coordinator ends this incarnation first.
    pub(super) async fn unless_ended<T>(
        &self,
        requests: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let error = tokio::select! {
            biased;
            result = requests => match result {
                Err(error) if error.is_stale_session() || error.is_disconnected() => error,
                result => return result,
            },
            reason = self.session_end.wait() => return Err(reason),
        };
        // The coordinator is probably about to report the cause, so wait briefly for it.
        Err(match timeout(DISCONNECT_REASON_TIMEOUT, self.session_end.wait()).await {
            Ok(reason) => reason,
            Err(_) if error.is_stale_session() => ClientError::lost(COORDINATOR, ConnectionLost::TimedOut),
            Err(_) => error,
        })
    }
}

impl CallStream {
    /// Ends a stream that has no request in flight.
    pub(super) fn finish(mut self) {
        // An error means that the stream has ended already.
        let _ = self.requests.sender.finish();
    }
}

impl CallSender {
    pub(super) async fn send(&mut self, body: Body, payload: Option<Bytes>) -> Result<(), ClientError> {
        self.encode(body)?;
        self.sender.send(&self.buffer, payload).await.map_err(|error| ClientError::lost(self.shard, error))
    }

    /// Sends a frame, copying its payload one piece at a time as the stream accepts it.
    pub(super) async fn send_in_pieces(
        &mut self,
        body: Body,
        pieces: impl Iterator<Item = &[u8]>,
    ) -> Result<(), ClientError> {
        self.encode(body)?;
        let lost = |error| ClientError::lost(self.shard, error);
        self.sender.begin(&self.buffer, []).await.map_err(lost)?;
        for piece in pieces {
            let staged = self.sender.stage(&[piece]);
            self.sender.chunk(staged).await.map_err(lost)?;
        }
        self.sender.end().map_err(lost)
    }

    fn encode(&mut self, body: Body) -> Result<(), ClientError> {
        if self.is_secure && !matches!(body, Body::OpenCalls { .. } | Body::Fetch(_)) {
            return Err(ClientError::not_maskable());
        }
        self.sender.meter_as_payload(body.row_bytes());
        let header = self.stamps.header(self.envelope, body);
        header.encode(&mut self.buffer).map_err(|error| ClientError::protocol("this process", error))
    }
}

impl CallReceiver {
    /// Reads the next reply, skipping keep-alives. A rejection is returned as an error.
    pub(super) async fn next(&mut self) -> Result<Body, ClientError> {
        let from = (&self.connection, self.shard);
        match next_message(from, &mut self.receiver, &mut self.buffer, self.idle_timeout).await? {
            Body::Rejected { reason, .. } | Body::ControlRejected(reason) => {
                Err(ClientError::Rejected(reason))
            }
            other => Ok(other),
        }
    }

    /// Passes a reply's payload to `consume`, or `None` if the shard has written it to its target. See [`FrameReceiver::with_payload`].
    pub(super) async fn with_payload<T>(
        &mut self,
        bytes: usize,
        buffer: &mut Vec<u8>,
        consume: impl FnOnce(Option<&[u8]>) -> T,
    ) -> Result<T, ClientError> {
        let consumed = match self.receiver.is_in_targets() {
            true => self.receiver.skip_payload(bytes).await.map(|()| consume(None)),
            false => self.receiver.with_payload(bytes, buffer, |payload| consume(Some(payload))).await,
        };
        consumed.map_err(|error| ClientError::lost(self.shard, error))
    }

    /// Reads the next bytes of a reply's payload.
    pub(super) async fn payload(&mut self, into: &mut [u8]) -> Result<(), ClientError> {
        self.receiver.payload(into).await.map_err(|error| ClientError::lost(self.shard, error))
    }
}
