//! Opens lanes from a process's network threads.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::{LanePolicy, LaneTicket, Lanes};
use crate::identity::Identity;
use crate::limits::Limits;
use crate::local::runtime_thread::RuntimeThread;
use crate::quic_config::{self, PathKind};
use crate::role::Role;
use crate::tls::Service;

/// How long a lane may take to connect. The peer has just answered on the same port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The network threads of an endpoint, which start when they are first needed.
#[derive(Debug)]
pub(crate) struct LaneDialer {
    pub(crate) policy: LanePolicy,
    identity: Identity,
    limits: Limits,
    /// The least recently assigned thread comes first.
    threads: Mutex<Vec<NetworkThread>>,
}

#[derive(Debug)]
struct NetworkThread {
    endpoint: quinn::Endpoint,
    runtime: Handle,
    _thread: RuntimeThread,
}

impl LaneDialer {
    pub(crate) fn new(policy: LanePolicy, identity: &Identity, limits: &Limits) -> Self {
        Self { policy, identity: identity.clone(), limits: limits.clone(), threads: Mutex::default() }
    }

    /// Opens the lanes of a connection, unless that has been done. The connection works without any that fail.
    pub(crate) async fn open(&self, lanes: &Arc<Lanes>, peer: Role, count: usize) {
        if count == 0 || lanes.is_requested.swap(true, Relaxed) {
            return;
        }
        let tickets = (0..count).filter_map(|index| LaneTicket::new(&lanes.main, index, count));
        let opened = join_all(tickets.map(|ticket| self.open_one(Arc::clone(lanes), peer, ticket))).await;
        match opened.into_iter().collect::<io::Result<()>>() {
            Ok(()) => tracing::debug!(%peer, count, "opened lanes"),
            Err(error) => tracing::warn!(%peer, %error, "using fewer network threads for this peer"),
        }
    }

    async fn open_one(&self, lanes: Arc<Lanes>, peer: Role, ticket: LaneTicket) -> io::Result<()> {
        let (endpoint, runtime) = self.next_thread()?;
        let path = PathKind::Lane { count: ticket.count };
        let mut config = quic_config::client_config(&self.identity, &self.limits, path, Service::Training)
            .map_err(io::Error::other)?;
        config.initial_dst_cid_provider(Arc::new(move || ticket.to_connection_id()));
        let connecting = async move {
            let handshake = endpoint.connect_with(config, lanes.main.remote_address(), &peer.dns_name());
            let connection = handshake.map_err(io::Error::other)?.await?;
            lanes.attach(ticket, &connection);
            // The peer opens this stream once it has attached the lane too.
            connection.accept_bi().await?;
            Ok(())
        };
        runtime.spawn(async move { timeout(CONNECT_TIMEOUT, connecting).await? }).await?
    }

    fn next_thread(&self) -> io::Result<(quinn::Endpoint, Handle)> {
        let mut threads = self.threads.lock();
        let thread =
            if threads.len() < self.policy.threads { self.start_thread()? } else { threads.remove(0) };
        let handles = (thread.endpoint.clone(), thread.runtime.clone());
        threads.push(thread);
        Ok(handles)
    }

    fn start_thread(&self) -> io::Result<NetworkThread> {
        let (identity, limits) = (self.identity.clone(), self.limits.clone());
        let ((endpoint, runtime), thread) = RuntimeThread::start("windlass-lane", move || async move {
            let (endpoint, _) =
                quic_config::bind_ephemeral_endpoint(&identity, &limits).map_err(io::Error::other)?;
            io::Result::Ok(((endpoint, Handle::current()), std::future::ready(())))
        })?;
        Ok(NetworkThread { endpoint, runtime, _thread: thread })
    }
}
