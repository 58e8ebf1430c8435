//! Sends the replication logs of this server's shards to their standbys.
//!
//! A lost connection is reestablished, and the shard then sends its full state again. If the standby was
//! already in sync, the coordinator decides how to proceed instead.
//!
//! One thread with a dedicated socket serves all standbys. Workers wait until the standby has their push, so
//! each additional thread wakeup on this path would add latency. All standbys on one server share a
//! connection.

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
use windlass_ps_core::shard::LogPayload;
use windlass_transport::{
    Connection, Endpoint, FrameReceiver, FrameSender, Priority, Role, RuntimeThread, bytes_of,
};

use crate::connections::table_blocks::send_tables;
use crate::runtime::SHUTDOWN_TIMEOUT;
use crate::shard::ShardHandle;
use crate::shard::replica_log::NumberedEntry;

/// The delay before reconnecting to a standby.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// The timeout for each stage of connecting to a standby.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a shard and the server that hosts its standby.
#[derive(Clone)]
pub(crate) struct StandbyRoute {
    /// The header fields that identify the current run and lineage.
    pub(crate) envelope: Envelope,
    pub(crate) shard: ShardId,
    /// The server that hosts the standby.
    pub(crate) standby: ServerId,
    pub(crate) address: String,
    /// How long the standby may pause in the middle of a frame.
    pub(crate) idle_timeout: Duration,
}

/// The shared connection to a server that hosts standbys.
struct StandbyServer {
    endpoint: Endpoint,
    connection: Mutex<Option<Connection>>,
}

impl StandbyServer {
    async fn connection(&self, route: &StandbyRoute) -> anyhow::Result<Connection> {
        let mut cached = self.connection.lock().await;
        if let Some(connection) = cached.as_ref().filter(|connection| !connection.is_closed()) {
            return Ok(connection.clone());
        }
        let connection =
            self.endpoint.connect_to(&route.address, Role::Server(route.standby), CONNECT_TIMEOUT).await?;
        Ok(cached.insert(connection).clone())
    }
}

/// Replicates a shard to its standby until the shard's thread exits, reconnecting after failures.
async fn replicate(server: Arc<StandbyServer>, route: StandbyRoute, handle: ShardHandle) {
    for stream in 1.. {
        let why = match run_stream(&server, &route, stream, &handle).await {
            Ok(()) => return,
            Err(why) => format!("{why:#}"),
        };
        tracing::debug!(shard = %route.shard, standby = %route.standby, why, "replication to the standby was interrupted");
        if !handle.notify_standby_lost(why) {
            return;
        }
        sleep(RECONNECT_DELAY).await;
    }
}

async fn run_stream(
    server: &StandbyServer,
    route: &StandbyRoute,
    stream: u64,
    handle: &ShardHandle,
) -> anyhow::Result<()> {
    let error_context = || format!("{} at {}", route.standby, route.address);
    let (mut sender, receiver) = open_stream(server, route, stream).await.with_context(error_context)?;
    let (entry_sender, entries) = mpsc::unbounded_channel();
    if !handle.start_replication(entry_sender) {
        return Ok(());
    }
    tokio::select! {
        done = write_entries(route, &mut sender, entries) => {
            done.and_then(|()| bail!("the shard has stopped replicating")).with_context(error_context)
        }
        result = read_confirmations(receiver, handle) => {
            result.and_then(|()| bail!("it closed the stream")).with_context(error_context)
        }
    }
}

/// Connects to the standby, and opens the replication stream with the number `stream`.
async fn open_stream(
    server: &StandbyServer,
    route: &StandbyRoute,
    stream: u64,
) -> anyhow::Result<(FrameSender, FrameReceiver)> {
    let StandbyRoute { envelope, shard, idle_timeout, .. } = route;
    let connection = server.connection(route).await?;
    let opened = timeout(CONNECT_TIMEOUT, connection.open_stream(Priority::Normal)).await;
    let (mut sender, mut receiver) = opened.map_err(|_| anyhow!("it did not accept a stream"))??;
    sender.set_stall_timeout(*idle_timeout);
    sender.omit_zeros();
    receiver.set_stall_timeout(*idle_timeout);
    let mut buffer = AlignedVec::new();
    envelope.header(Body::Replicate { shard: *shard, stream }).encode(&mut buffer)?;
    sender.send(&buffer, []).await?;
    Ok((sender, receiver))
}

/// Writes log entries until the shard closes the channel.
async fn write_entries(
    &StandbyRoute { envelope, shard, .. }: &StandbyRoute,
    sender: &mut FrameSender,
    mut entries: mpsc::UnboundedReceiver<NumberedEntry>,
) -> anyhow::Result<()> {
    let mut buffer = AlignedVec::new();
    while let Some(NumberedEntry { number, log_entry, floats }) = entries.recv().await {
        let payload: Vec<Bytes> = match floats {
            LogPayload::None => Vec::new(),
            LogPayload::Gradient(gradient) => vec![gradient.into_payload()],
            LogPayload::Pieces(pieces) => pieces.into_iter().map(bytes_of).collect(),
            LogPayload::WithTables(pieces, tables) => {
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
async fn read_confirmations(mut receiver: FrameReceiver, handle: &ShardHandle) -> anyhow::Result<()> {
    let mut buffer = AlignedVec::new();
    while let Some(bytes) = receiver.header(HEADER_BYTES_MAX, &mut buffer).await? {
        match Header::decode(bytes)?.body {
            Body::Confirmed { number } => handle.notify_confirmed(number),
            Body::ControlRejected(reason) => bail!("it rejected the replication log: {reason}"),
            _ => bail!("it sent an unexpected message"),
        }
    }
    Ok(())
}

/// Starts a thread that replicates to these standbys, using the identity of `endpoint`. Replication stops
/// when the returned handle is dropped.
///
/// # Errors
/// If the thread or its socket cannot be created.
pub(crate) fn start(
    endpoint: &Endpoint,
    routes: Vec<(StandbyRoute, ShardHandle)>,
) -> anyhow::Result<RuntimeThread> {
    let main_endpoint = endpoint.clone();
    let ((), thread) = RuntimeThread::start("replicate", move || async move {
        let endpoint = main_endpoint.separate_client()?;
        let (mut streams, mut servers) = (JoinSet::new(), BTreeMap::new());
        for (route, handle) in routes {
            let new = || Arc::new(StandbyServer { endpoint: endpoint.clone(), connection: Mutex::default() });
            let server = servers.entry(route.standby).or_insert_with(new);
            streams.spawn(replicate(Arc::clone(server), route, handle));
        }
        let end = async move {
            // Stop the tasks before the endpoint, so that none of them reports its standby as lost.
            streams.shutdown().await;
            endpoint.shutdown(SHUTDOWN_TIMEOUT).await;
        };
        anyhow::Ok(((), end))
    })?;
    Ok(thread)
}
