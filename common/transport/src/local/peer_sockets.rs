//! Gives each local peer, and each lane, a dedicated socket (a "peer socket") and a dedicated thread.
//!
//! When many peers share a socket, any waiting thread may read any peer's packets. The kernel's scheduler
//! sees only which thread wakes which, so it may queue the reading thread behind a peer that is computing,
//! even though another core is idle. A peer socket's thread is woken by only one peer, and the scheduler
//! keeps the two together, since one waits whenever the other works. When workers and a server share cores,
//! this increases training throughput (docs/internals/optimization-notes.md).
//!
//! A peer socket is bound to the same address as the endpoint's main socket, and is connected to the peer.
//! The kernel therefore delivers that peer's packets to it, and all others to the main socket. The peer
//! socket is created before the peer is sent a Retry packet with a token (RFC 9000, section 8.1.2), so that
//! the connection is established on the new socket.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{EndpointConfig, ServerConfig, TokioRuntime};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::address::canonical;
use crate::incoming::{Handshake, Incoming};
use crate::lanes::{LaneRegistry, LaneTicket};
use crate::limits::Limits;
use crate::local::one_datagram;
use crate::local::runtime_thread::RuntimeThread;
use crate::pacing::EmulatedLink;
use crate::quic_config;
use crate::resets::ResetKeys;

/// The maximum number of connections on one peer socket. A peer needs only one, regardless of the plan. The
/// rest allow for replaced connections that are still closing.
const CONNECTIONS_MAX: usize = 16;
/// How long a peer socket waits for its first connection. The peer has been asked to retry immediately.
const FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an exiting thread waits for its peer to learn that the connections are closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of tasks on a peer's thread when there is no connection: the endpoint's driver and [`serve`].
const IDLE_TASK_COUNT: usize = 2;
/// The maximum number of lanes with a socket and a thread. Further lanes share the main socket. Only Linux lets quinn
/// send on a connected socket.
const LANE_SOCKETS_MAX: usize = if cfg!(target_os = "linux") { 64 } else { 0 };

/// Why a peer gets a socket. Each kind has its own limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerKind {
    Local,
    Lane,
}

/// The configuration from which all peer sockets of an endpoint are created.
#[derive(Debug)]
pub(crate) struct PeerSocketConfig {
    /// The endpoint's main socket.
    pub(crate) socket: UdpSocket,
    /// The QUIC endpoint settings, to which each peer socket adds the reset keys.
    pub(crate) config: EndpointConfig,
    /// The keys for QUIC stateless resets, which are shared with the main socket.
    pub(crate) keys: ResetKeys,
    /// The QUIC and TLS settings for accepting connections.
    pub(crate) server: ServerConfig,
    pub(crate) limits: Limits,
    /// The emulated bandwidth limit and latency, which are shared with the main socket.
    pub(crate) link: Arc<EmulatedLink>,
    /// The endpoint's connections, to which lanes are added.
    pub(crate) lanes: Arc<LaneRegistry>,
}

/// The peer sockets of an endpoint, and the threads that serve them.
#[derive(Debug)]
pub(crate) struct PeerSockets {
    /// The configuration from which each new peer socket is created.
    template: PeerSocketConfig,
    /// The maximum number of local peers that may have a socket at once; 0 disables them.
    limit: AtomicUsize,
    /// The sockets that are currently open, one per peer.
    open: Mutex<Vec<PeerSocket>>,
    /// The peers that have had a connection on the main socket. Their packets must continue to arrive there,
    /// even if they start another handshake, because an apparent new connection may be a delayed packet of an
    /// existing one.
    main_socket_peers: Mutex<BTreeSet<SocketAddr>>,
    /// The sending end of the queue on which the peers' threads hand over incoming connections.
    accepted: mpsc::Sender<Incoming>,
    /// The incoming connections from all peer sockets that `accept` has not returned yet.
    waiting: tokio::sync::Mutex<mpsc::Receiver<Incoming>>,
}

/// A socket and thread dedicated to one peer.
#[derive(Debug)]
struct PeerSocket {
    peer: SocketAddr,
    kind: PeerKind,
    endpoint: quinn::Endpoint,
    /// The peer's thread. Dropping this closes the endpoint and ends the thread.
    _thread: RuntimeThread,
}

impl PeerSockets {
    /// Creates an empty set. No peer socket is opened until [`set_limit`](Self::set_limit) allows it.
    pub(crate) fn new(template: PeerSocketConfig) -> Self {
        let (accepted, waiting) = mpsc::channel(template.limits.incoming);
        let (limit, open, main_socket_peers) = Default::default();
        Self { template, limit, open, main_socket_peers, accepted, waiting: waiting.into() }
    }

    /// Sets how many peers may have a socket at once.
    pub(crate) fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// Waits for the next incoming connection on any peer socket. This method is cancel safe.
    pub(crate) async fn accept(&self) -> Option<Incoming> {
        self.waiting.lock().await.recv().await
    }

    /// Whether peer sockets may be open.
    pub(crate) fn is_enabled(&self) -> bool {
        self.limit.load(Ordering::Relaxed) > 0
    }

    /// The number of connections on all peer sockets.
    pub(crate) fn connections(&self) -> usize {
        self.open.lock().iter().map(|socket| socket.endpoint.open_connections()).sum()
    }

    /// Records that a peer has a connection on the main socket, so that it never gets a dedicated socket.
    pub(crate) fn pin_to_main_socket(&self, peer: SocketAddr) {
        self.main_socket_peers.lock().insert(canonical(peer));
    }

    /// Opens a socket for a peer, unless it already has one. The caller must then send the peer a Retry
    /// packet. Returns false if the peer cannot have a dedicated socket.
    pub(crate) fn open(self: &Arc<Self>, peer: SocketAddr, own: SocketAddr, kind: PeerKind) -> bool {
        if self.main_socket_peers.lock().contains(&canonical(peer)) {
            return false;
        }
        let mut open = self.open.lock();
        let limit = match kind {
            PeerKind::Local => self.limit.load(Ordering::Relaxed),
            PeerKind::Lane => LANE_SOCKETS_MAX,
        };
        if open.iter().any(|socket| socket.peer == peer) {
            // The peer has not received the Retry packet yet.
            return true;
        }
        if open.iter().filter(|socket| socket.kind == kind).count() >= limit {
            return false;
        }
        match self.template.open(peer, own, kind, self) {
            Ok(socket) => {
                open.push(socket);
                true
            }
            Err(error) => {
                tracing::debug!(%peer, %error, "could not open a dedicated socket for this peer");
                false
            }
        }
    }

    /// Prevents new peer sockets from being opened. Returns the existing endpoints, which the caller must
    /// close and wait for.
    pub(crate) fn close(&self) -> Vec<quinn::Endpoint> {
        self.set_limit(0);
        self.open.lock().iter().map(|socket| socket.endpoint.clone()).collect()
    }
}

impl PeerSocketConfig {
    fn open(
        &self,
        peer: SocketAddr,
        own: SocketAddr,
        kind: PeerKind,
        sockets: &Arc<PeerSockets>,
    ) -> io::Result<PeerSocket> {
        let socket = quic_config::connect_peer_socket(&self.socket, own, peer, &self.limits)?;
        let socket_clone = socket.try_clone()?;
        let config = self.keys.configure(self.config.clone());
        let (server, sockets) = (self.server.clone(), Arc::downgrade(sockets));
        let (endpoint, thread) = RuntimeThread::start("peer socket", move || async move {
            let runtime = Arc::new(TokioRuntime);
            let socket = one_datagram::wrap_socket(&*runtime, socket, Some(peer))?;
            let endpoint = quinn::Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)?;
            tokio::spawn(serve(sockets, endpoint.clone(), (socket_clone, peer)));
            let closed = endpoint.clone();
            let end = async move {
                closed.close(0u32.into(), quic_config::SHUTTING_DOWN);
                let _ = timeout(CLOSE_TIMEOUT, closed.wait_idle()).await;
            };
            io::Result::Ok((endpoint, end))
        })?;
        Ok(PeerSocket { peer, kind, endpoint, _thread: thread })
    }
}

/// Accepts connections on a peer socket, until a handshake timeout passes with no new connection and none is
/// open.
async fn serve(
    sockets: Weak<PeerSockets>,
    endpoint: quinn::Endpoint,
    (socket, peer): (UdpSocket, SocketAddr),
) {
    let Some((accepted, link, limits, lanes, server)) = sockets.upgrade().map(|sockets| {
        let PeerSocketConfig { limits, link, lanes, server, .. } = &sockets.template;
        (sockets.accepted.clone(), Arc::clone(link), limits.clone(), Arc::clone(lanes), server.clone())
    }) else {
        return;
    };
    let mut accept_timeout = FIRST_CONNECTION_TIMEOUT;
    while let Some(incoming) = next_handshake(&endpoint, accept_timeout).await {
        if incoming.remote_address() != peer {
            // This packet arrived before the socket was connected.
            incoming.ignore();
            continue;
        }
        if endpoint.open_connections() >= CONNECTIONS_MAX {
            incoming.refuse();
            continue;
        }
        accept_timeout = limits.handshake_timeout;
        if let Some(ticket) = LaneTicket::of(&incoming) {
            lanes.accept(incoming, ticket, &server, &limits);
            continue;
        }
        let (inner, address) = (Handshake::Started(incoming.accept()), canonical(peer));
        let (limits, link, lanes) = (limits.clone(), Arc::clone(&link), Arc::clone(&lanes));
        let runtime = Handle::current();
        if accepted
            .send(Incoming { inner, address, limits, link, runtime, has_peer_socket: true, lanes })
            .await
            .is_err()
        {
            break;
        }
    }
    let Some(sockets) = sockets.upgrade() else { return };
    let mut open = sockets.open.lock();
    // The socket stays open as long as any handle to one of its closed connections exists, so it is
    // disconnected to keep it from receiving the peer's packets when the peer reconnects. This is skipped
    // during shutdown, when connections are still open and the peer must first be notified that they are
    // closing.
    if endpoint.open_connections() == 0
        && let Err(error) = quic_config::disconnect_peer_socket(&socket)
    {
        tracing::warn!(%peer, %error, "could not release the socket of this peer, so it may be unable to reconnect");
    }
    open.retain(|socket| socket.peer != peer);
}

/// Waits for the next handshake on a peer socket. Returns `None` once no connection is open and no task still
/// holds one.
async fn next_handshake(endpoint: &quinn::Endpoint, accept_timeout: Duration) -> Option<quinn::Incoming> {
    loop {
        let tasks = || Handle::current().metrics().num_alive_tasks();
        match timeout(accept_timeout, endpoint.accept()).await {
            Ok(incoming) => return incoming,
            Err(_) if endpoint.open_connections() == 0 && tasks() <= IDLE_TASK_COUNT => return None,
            Err(_) => {}
        }
    }
}
