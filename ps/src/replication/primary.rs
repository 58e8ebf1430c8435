//! Sends the replication logs of this server's shards to their standbys.
//!
//! A connection that is lost is made again. The shard then sends its whole state once more, unless the
//! standby was complete: in that case the coordinator decides what follows.
//!
//! One thread with a socket of its own serves all standbys. Workers wait until the standby has their push,
//! and each further thread that has to be woken on the way makes them wait longer. The standbys on one server
//! share a connection, however many there are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use rkyv::util::AlignedVec;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use windlass_common::ids::{ServerId, ShardId};
use windlass_common::wire::{Body, Envelope, HEADER_BYTES_MAX, Header};
use windlass_ps_core::shard::LoggedFloats;
use windlass_transport::{
    Connection, Endpoint, FrameReceiver, FrameSender, Priority, Role, RuntimeThread, bytes_of,
};

use crate::connections::table_blocks::send_tables;
use crate::runtime::FAREWELL;
use crate::shard::ShardHandle;
use crate::shard::replica_log::NumberedEntry;

/// Pause before connecting to a standby again.
const AGAIN: Duration = Duration::from_millis(100);
/// Time limit for each step of connecting to a standby.
const CONNECT: Duration = Duration::from_secs(5);

/// A shard, and where its standby is.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) envelope: Envelope,
    pub(crate) shard: ShardId,
    pub(crate) standby: ServerId,
    pub(crate) address: String,
    /// How long the standby may pause in the middle of a frame.
    pub(crate) silence: Duration,
}

/// The connection to a server with standbys.
struct StandbyServer {
    endpoint: Endpoint,
    connection: Mutex<Option<Connection>>,
}

impl StandbyServer {
    async fn connection(&self, route: &Route) -> anyhow::Result<Connection> {
        let mut kept = self.connection.lock().await;
        if let Some(connection) = kept.as_ref().filter(|connection| !connection.is_closed()) {
            return Ok(connection.clone());
        }
        let connection =
            self.endpoint.connect_to(&route.address, Role::Server(route.standby), CONNECT).await?;
        Ok(kept.insert(connection).clone())
    }
}

/// Replicates a shard to its standby until the shard's thread has ended. A lost connection is made again.
async fn replicate(server: Arc<StandbyServer>, route: Route, link: ShardHandle) {
    for stream in 1.. {
        let why = match once(&server, &route, stream, &link).await {
            Ok(()) => return,
            Err(why) => format!("{why:#}"),
        };
        tracing::debug!(shard = %route.shard, standby = %route.standby, why, "the standby gets no replication log");
        if !link.standby_gone(why) {
            return;
        }
        sleep(AGAIN).await;
    }
}

async fn once(server: &StandbyServer, route: &Route, stream: u64, link: &ShardHandle) -> anyhow::Result<()> {
    let at = || format!("{} at {}", route.standby, route.address);
    let (mut sender, receiver) = open(server, route, stream).await.with_context(at)?;
    let (tell, told) = mpsc::unbounded_channel();
    if !link.replicate(tell) {
        return Ok(());
    }
    tokio::select! {
        done = write(route, &mut sender, told) => {
            done.and_then(|()| bail!("the shard has stopped replicating")).with_context(at)
        }
        gone = confirmations(receiver, link) => {
            gone.and_then(|()| bail!("it closed the stream")).with_context(at)
        }
    }
}

/// Connects to the standby, and opens the replication stream with the number `stream`.
async fn open(
    server: &StandbyServer,
    route: &Route,
    stream: u64,
) -> anyhow::Result<(FrameSender, FrameReceiver)> {
    let Route { envelope, shard, silence, .. } = route;
    let connection = server.connection(route).await?;
    let opened = timeout(CONNECT, connection.open_stream(Priority::Normal)).await;
    let (mut sender, mut receiver) = opened.map_err(|_| anyhow!("it did not accept a stream"))??;
    sender.set_patience(*silence);
    sender.leave_out_zeros();
    receiver.set_patience(*silence);
    let mut buffer = AlignedVec::new();
    envelope.header(Body::Replicate { shard: *shard, stream }).encode(&mut buffer)?;
    sender.send(&buffer, []).await?;
    Ok((sender, receiver))
}

/// Writes log entries until the shard sends no more.
async fn write(
    &Route { envelope, shard, .. }: &Route,
    sender: &mut FrameSender,
    mut told: mpsc::UnboundedReceiver<NumberedEntry>,
) -> anyhow::Result<()> {
    let mut buffer = AlignedVec::new();
    while let Some(NumberedEntry { number, log_entry, floats }) = told.recv().await {
        let payload: Vec<Bytes> = match floats {
            LoggedFloats::None => Vec::new(),
            LoggedFloats::Gradient(gradient) => vec![gradient.into_written()],
            LoggedFloats::Pieces(pieces) => pieces.into_iter().map(bytes_of).collect(),
            LoggedFloats::WithTables(pieces, tables) => {
                send_tables(sender, envelope, shard, &tables).await?;
                pieces.into_iter().map(bytes_of).collect()
            }
        };
        let (expected, found) =
            (log_entry.payload_bytes(), payload.iter().map(Bytes::len).sum::<usize>() as u64);
        ensure!(expected == found, "a log entry has a payload of {found} bytes, expected {expected}");
        envelope.header(Body::LogEntry { number, log_entry }).encode(&mut buffer)?;
        sender.send(&buffer, payload).await?;
    }
    Ok(())
}

/// Passes the standby's confirmations to the shard, until the standby ends the stream.
async fn confirmations(mut receiver: FrameReceiver, link: &ShardHandle) -> anyhow::Result<()> {
    let mut buffer = AlignedVec::new();
    while let Some(bytes) = receiver.header(HEADER_BYTES_MAX, &mut buffer).await? {
        match Header::decode(bytes)?.body {
            Body::Confirmed { number } => link.confirmed(number),
            Body::Refused(reason) => bail!("it rejected the replication log: {reason}"),
            _ => bail!("it sent an unexpected message"),
        }
    }
    Ok(())
}

/// Starts a thread that replicates to these standbys, with the identity of `endpoint`. Replication ends when
/// the returned value is dropped.
///
/// # Errors
/// If the system gives no thread or no socket.
pub(crate) fn start(endpoint: &Endpoint, routes: Vec<(Route, ShardHandle)>) -> anyhow::Result<RuntimeThread> {
    let beside = endpoint.clone();
    let ((), thread) = RuntimeThread::start("replicate", move || async move {
        let endpoint = beside.apart()?;
        let (mut streams, mut servers) = (JoinSet::new(), BTreeMap::new());
        for (route, link) in routes {
            let new = || Arc::new(StandbyServer { endpoint: endpoint.clone(), connection: Mutex::default() });
            let server = servers.entry(route.standby).or_insert_with(new);
            streams.spawn(replicate(Arc::clone(server), route, link));
        }
        let end = async move {
            // First, so that no task reports that its standby is lost.
            streams.shutdown().await;
            endpoint.shutdown(FAREWELL).await;
        };
        anyhow::Ok(((), end))
    })?;
    Ok(thread)
}
