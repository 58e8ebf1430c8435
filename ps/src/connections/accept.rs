//! Accepts connections and dispatches each of their streams based on its first frame.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rkyv::util::AlignedVec;
use tokio::sync::RwLock;
use tokio::time::timeout;
use windlass_common::ids::{RunId, ShardId};
use windlass_common::wire::{Body, Envelope, HEADER_BYTES_MAX, Header, Reject};
use windlass_ps_core::SessionId;
use windlass_transport::{Connection, FrameReceiver, FrameSender, Incoming, Pool, Role};

use crate::checkpoint::relay;
use crate::connections::error::SessionError;
use crate::connections::flow_control::ConnectionTable;
use crate::connections::meter::Meters;
use crate::connections::node_sums::SumTasks;
use crate::connections::permissions::forbidden;
use crate::connections::shard_route::ShardRoute;
use crate::connections::{call_stream, shard_stream};
use crate::coordinator::control::{self, ControlContext};
use crate::replication::standby::{self, StandbyHandle};
use crate::run::local_shards::ServedShards;
use crate::shard::ShardHandle;

/// How long to wait for the first frame of a stream.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a stream's first frame, unless the peer is a server.
const FIRST_FRAME_BYTES_MAX: usize = 64 << 10;

/// The state that all connection tasks of a lineage share.
pub(crate) struct ConnectionContext {
    /// How long a peer may pause in the middle of a frame.
    pub(crate) idle_timeout: Duration,
    /// The header fields that identify the current run and lineage.
    pub(crate) envelope: Envelope,
    /// Whether the run is a study, which restricts the messages that sites may send.
    pub(crate) is_study: bool,
    /// The shards of this server, once they are known.
    pub(crate) served: OnceLock<ServedShards>,
    /// The reusable buffers into which gradients are read.
    pub(crate) pool: Arc<Pool>,
    /// The server's traffic and timing measurements.
    pub(crate) meters: Arc<Meters>,
    pub(crate) connections: ConnectionTable,
    /// The tasks that sum the chunks of this node's workers. `None` unless the plan uses per-node sums.
    pub(crate) sums: Option<Arc<SumTasks>>,
    pub(crate) next_session_id: Arc<AtomicU64>,
    /// The state for serving control streams. `None` except on server 0.
    pub(crate) control: Option<Arc<ControlContext>>,
    /// A lock that each observer stream holds for reading while it fetches parameters.
    pub(crate) observer_lock: RwLock<()>,
    /// How long a complete run waits for its observers to close their streams.
    pub(crate) observer_timeout: Duration,
}

impl ConnectionContext {
    /// Returns a shard, provided that this server is its primary.
    pub(crate) fn shard(&self, shard: ShardId) -> Option<&ShardHandle> {
        self.served.get()?.shards.iter().find(|(id, _)| *id == shard).map(|(_, handle)| handle)
    }

    fn route_to(&self, shard: &ShardHandle) -> ShardRoute {
        let gate = self.control.as_ref().filter(|it| it.plan.is_simulated()).map(|it| it.inputs.clone());
        ShardRoute { handle: shard.clone(), gate }
    }

    fn new_session(&self) -> SessionId {
        SessionId(self.next_session_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Waits, up to a timeout, for observers to fetch the snapshots retained for them. This is needed because
    /// a run may complete within milliseconds.
    pub(crate) async fn wait_for_observers(&self) {
        let _ = timeout(self.observer_timeout, self.observer_lock.write()).await;
    }

    /// Returns this server's standby for `shard`, provided that `peer` is the shard's primary.
    fn standby_of(&self, shard: ShardId, peer: Role, from: Envelope) -> Result<StandbyHandle, Reject> {
        if from.run != self.envelope.run {
            return Err(Reject::WrongRun { expected: self.envelope.run, found: from.run });
        }
        if from.lineage != self.envelope.lineage {
            return Err(Reject::WrongLineage { expected: self.envelope.lineage, found: from.lineage });
        }
        let served = self.served.get().ok_or(Reject::UnknownShard { shard })?;
        let primary = served.placement.get(shard.index()).map(|replicas| Role::Server(replicas.primary));
        if primary != Some(peer) {
            return Err(Reject::NotAllowed { role: peer.to_string() });
        }
        let standby = served.standbys.iter().find(|(id, _)| *id == shard);
        standby.map(|(_, handle)| handle.clone()).ok_or(Reject::UnknownShard { shard })
    }
}

/// Serves all streams of one connection.
pub(crate) async fn serve_connection(incoming: Incoming, shared: Arc<ConnectionContext>) {
    let Ok(connection) = incoming.finish().await else { return };
    tracing::debug!(peer = %connection.peer(), address = %connection.remote_address(), "connected");
    shared.meters.track(&connection);
    shared.connections.add(&connection);
    loop {
        match connection.accept_stream().await {
            Ok(stream) => {
                tokio::spawn(serve_stream(connection.clone(), stream, Arc::clone(&shared)));
            }
            Err(lost) => {
                tracing::debug!(peer = %connection.peer(), %lost, "disconnected");
                return;
            }
        }
    }
}

/// Returns whether a peer may open a stream with this message. Control streams check their own permissions.
fn may_open(peer: Role, first: &Body, has_sums: bool) -> bool {
    match first {
        Body::Open { .. } => matches!(peer, Role::Worker(_) | Role::Observer),
        Body::OpenCalls { .. } => matches!((peer, has_sums), (Role::Worker(_), _) | (Role::Server(_), true)),
        Body::OpenSums { .. } => has_sums && matches!(peer, Role::Worker(_)),
        Body::Replicate { .. } | Body::OpenStore => matches!(peer, Role::Server(_)),
        _ => true,
    }
}

async fn serve_stream(
    connection: Connection,
    mut stream: (FrameSender, FrameReceiver),
    shared: Arc<ConnectionContext>,
) {
    let mut buffer = AlignedVec::new();
    let peer = connection.peer();
    stream.0.set_stall_timeout(shared.idle_timeout);
    stream.1.set_stall_timeout(shared.idle_timeout);
    // A server's first frame can be large, because it describes the server's shard replicas with an entry per
    // worker.
    let limit = if let Role::Server(_) = peer { HEADER_BYTES_MAX } else { FIRST_FRAME_BYTES_MAX };
    let first = match timeout(FIRST_FRAME_TIMEOUT, stream.1.header(limit, &mut buffer)).await {
        Ok(Ok(Some(bytes))) => Header::decode(bytes),
        Ok(Ok(None)) | Err(_) => return,
        Ok(Err(error)) => {
            tracing::warn!(%peer, %error, "closing a stream after an error");
            return;
        }
    };
    let lobby = shared.control.as_ref().and_then(|control| control.lobby.clone());
    let log_end = |result: Result<(), SessionError>| {
        if let Err(error) = result {
            tracing::debug!(%peer, %error, "a session has ended");
        }
    };
    let reason = match first {
        Err(error) => Reject::Malformed { reason: error.to_string() },
        Ok(Header { body, .. }) if !may_open(peer, &body, shared.sums.is_some()) => forbidden(peer, &body),
        Ok(header @ Header { body: Body::Open { shard }, .. }) if let Some(handle) = shared.shard(shard) => {
            let (session, route, pool) =
                (shared.new_session(), shared.route_to(handle), Arc::clone(&shared.pool));
            let _observer_guard = match peer {
                Role::Observer => Some(shared.observer_lock.read().await),
                _ => None,
            };
            let (envelope, is_secure) = (header.envelope(), lobby.is_some());
            return log_end(
                shard_stream::serve(session, envelope, connection, stream, route, pool, is_secure).await,
            );
        }
        Ok(header @ Header { body: Body::OpenCalls { shard }, .. })
            if let Some(handle) = shared.shard(shard) =>
        {
            let shards = shared.served.get().map_or(0, |served| served.placement.len() as u32);
            let (session, route) = (shared.new_session(), (shared.route_to(handle), shards));
            let context = (connection, shared.is_study, Arc::clone(&shared.meters));
            return log_end(call_stream::serve(session, header.envelope(), context, stream, route).await);
        }
        Ok(Header { body: Body::Open { shard } | Body::OpenCalls { shard }, .. }) => {
            Reject::UnknownShard { shard }
        }
        Ok(ref header @ Header { body: Body::OpenSums { shard, group, ref address }, .. })
            if let Some(sums) = &shared.sums =>
        {
            let (session, from) = (shared.new_session(), (peer, header.envelope()));
            return log_end(sums.serve(session, from, (shard, group), address, stream).await);
        }
        Ok(Header { body: ref body @ Body::OpenSecureSum { step, sequence }, .. }) => match (peer, lobby) {
            (Role::Worker(site), Some(lobby)) => {
                return lobby.add(site, (step, sequence), connection, stream);
            }
            _ => forbidden(peer, body),
        },
        Ok(Header { run, lineage, body: Body::Replicate { shard, stream: number }, .. }) => {
            let from = Envelope { run, lineage, ..shared.envelope };
            match shared.standby_of(shard, peer, from) {
                Ok(handle) => {
                    let pool = Arc::clone(&shared.pool);
                    if let Err(error) = standby::serve(shared.envelope, stream, number, handle, pool).await {
                        tracing::debug!(%peer, %shard, %error, "the replication stream to a standby has ended");
                    }
                    return;
                }
                Err(reason) => reason,
            }
        }
        // A process of an earlier run at this address must not take the place of its namesake.
        Ok(Header { run, body: Body::JoinWorker { .. } | Body::JoinServer { .. }, .. })
            if run != RunId::default() && run != shared.envelope.run =>
        {
            Reject::WrongRun { expected: shared.envelope.run, found: run }
        }
        Ok(header) => match &shared.control {
            Some(control) if matches!(header.body, Body::OpenStore) => {
                let timeout = Duration::from_secs(control.plan.cluster.stall_deadline_s);
                return relay::serve(Arc::clone(&control.store), stream, timeout);
            }
            Some(control) => {
                let (session, control) = (shared.new_session(), Arc::clone(control));
                drop(shared);
                if let Err(error) = control::serve(session, control, connection, stream, header).await {
                    tracing::debug!(%peer, %error, "a control session has ended");
                }
                return;
            }
            None => forbidden(peer, &header.body),
        },
    };
    let rejection = shared.envelope.header(Body::ControlRejected(reason));
    if rejection.encode(&mut buffer).is_ok() && stream.0.send(&buffer, []).await.is_ok() {
        let _ = stream.0.finish();
    }
}
