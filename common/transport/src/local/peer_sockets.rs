//! Gives each peer on this machine a socket of its own, and a thread that serves nothing else.
//!
//! If many peers share a socket, any thread that waits for it reads what comes. The kernel knows only that
//! one thread wakes another. So it may place the reading thread behind a peer that computes, although another
//! core is idle. The thread of a peer socket is woken by one peer alone, and the kernel keeps the two beside
//! each other: one waits whenever the other works. Where workers and a server share the cores, a training
//! makes a third more steps (docs/internals/optimization-notes.md).
//!
//! A peer socket has the address of the endpoint's own socket and is connected to the peer. So the kernel
//! gives it what that peer sends, and gives everything else to the endpoint's own. It exists before the peer
//! is asked to come again with a token (RFC 9000, section 8.1.2), so that the peer's connection is made on
//! it.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use quinn::{EndpointConfig, ServerConfig, TokioRuntime};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::address::canonical;
use crate::incoming::{Handshake, Incoming};
use crate::limits::Limits;
use crate::local::one_datagram;
use crate::local::runtime_thread::RuntimeThread;
use crate::pacing::EmulatedLink;
use crate::quic_config;
use crate::resets::ResetKeys;

/// Connections that one peer may have open on its socket. It needs one, whatever the plan. The others are for those
/// that it has replaced and that are still closing.
const CONNECTIONS_MAX: usize = 16;
/// How long a peer socket waits for its first connection. The peer has been asked to come again at once.
const FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the end of a peer's thread waits until the peer has heard that its connections are closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Tasks of a peer's thread while there is no connection: the endpoint's driver and [`serve`].
const IDLE_TASK_COUNT: usize = 2;

/// What every peer socket is made from.
#[derive(Debug)]
pub(crate) struct PeerSocketConfig {
    /// The endpoint's own socket.
    pub(crate) socket: UdpSocket,
    pub(crate) config: EndpointConfig,
    pub(crate) keys: ResetKeys,
    pub(crate) server: ServerConfig,
    pub(crate) limits: Limits,
    pub(crate) link: Arc<EmulatedLink>,
}

/// The peer sockets of an endpoint, and the threads that serve them.
#[derive(Debug)]
pub(crate) struct PeerSockets {
    template: PeerSocketConfig,
    limit: AtomicUsize,
    open: Mutex<Vec<PeerSocket>>,
    /// Peers that have had a connection on the endpoint's own socket. What such a peer sends must go on
    /// arriving there, whatever it begins next. What looks like a new connection may be a late packet of one
    /// that exists.
    main_socket_peers: Mutex<BTreeSet<SocketAddr>>,
    accepted: mpsc::Sender<Incoming>,
    waiting: tokio::sync::Mutex<mpsc::Receiver<Incoming>>,
}

#[derive(Debug)]
struct PeerSocket {
    peer: SocketAddr,
    endpoint: quinn::Endpoint,
    /// The peer's thread. Dropping this closes the endpoint and ends the thread.
    _thread: RuntimeThread,
}

impl PeerSockets {
    /// There are no peer sockets yet, and none is opened before [`set_limit`](Self::set_limit) allows any.
    pub(crate) fn new(template: PeerSocketConfig) -> Self {
        let (accepted, waiting) = mpsc::channel(template.limits.incoming);
        let (limit, open, main_socket_peers) = Default::default();
        Self { template, limit, open, main_socket_peers, accepted, waiting: waiting.into() }
    }

    /// Sets how many peers may have a socket at once.
    pub(crate) fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// The next connection that is made on a peer socket. The future may be dropped.
    pub(crate) async fn accept(&self) -> Option<Incoming> {
        self.waiting.lock().await.recv().await
    }

    /// Whether peer sockets may be open.
    pub(crate) fn is_enabled(&self) -> bool {
        self.limit.load(Ordering::Relaxed) > 0
    }

    /// The number of connections on all peer sockets.
    pub(crate) fn connections(&self) -> usize {
        self.lock().iter().map(|socket| socket.endpoint.open_connections()).sum()
    }

    /// Notes that a peer has a connection on the endpoint's own socket. It never gets one of its own.
    pub(crate) fn pin_to_main_socket(&self, peer: SocketAddr) {
        self.main_socket_peers.lock().unwrap_or_else(PoisonError::into_inner).insert(canonical(peer));
    }

    /// Opens a socket for a peer that has none. The peer must then be asked to come again. False if the peer
    /// gets none.
    pub(crate) fn open(self: &Arc<Self>, peer: SocketAddr, own: SocketAddr) -> bool {
        if self.main_socket_peers.lock().unwrap_or_else(PoisonError::into_inner).contains(&canonical(peer)) {
            return false;
        }
        let mut open = self.lock();
        let limit = self.limit.load(Ordering::Relaxed);
        if open.iter().any(|socket| socket.peer == peer) {
            // The peer has not heard yet that it is to come again.
            return true;
        }
        if open.len() >= limit {
            return false;
        }
        match self.template.open(peer, own, self) {
            Ok(socket) => {
                open.push(socket);
                true
            }
            Err(error) => {
                tracing::debug!(%peer, %error, "no socket of its own for this peer");
                false
            }
        }
    }

    /// Allows no further peer socket. Returns the endpoints that are to be closed and to become idle.
    pub(crate) fn close(&self) -> Vec<quinn::Endpoint> {
        self.set_limit(0);
        self.lock().iter().map(|socket| socket.endpoint.clone()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<PeerSocket>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PeerSocketConfig {
    fn open(&self, peer: SocketAddr, own: SocketAddr, sockets: &Arc<PeerSockets>) -> io::Result<PeerSocket> {
        let socket = quic_config::connect_peer_socket(&self.socket, own, peer, &self.limits)?;
        let socket_clone = socket.try_clone()?;
        let config = self.keys.configure(self.config.clone());
        let (server, sockets) = (self.server.clone(), Arc::downgrade(sockets));
        let (endpoint, thread) = RuntimeThread::start("peer socket", move || async move {
            let runtime = Arc::new(TokioRuntime);
            let socket = one_datagram::wrap_peer_socket(&*runtime, socket, peer)?;
            let endpoint = quinn::Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)?;
            tokio::spawn(serve(sockets, endpoint.clone(), (socket_clone, peer)));
            let closed = endpoint.clone();
            let end = async move {
                closed.close(0u32.into(), quic_config::SHUTTING_DOWN);
                let _ = timeout(CLOSE_TIMEOUT, closed.wait_idle()).await;
            };
            io::Result::Ok((endpoint, end))
        })?;
        Ok(PeerSocket { peer, endpoint, _thread: thread })
    }
}

/// Accepts connections on a peer socket until the peer has had none for as long as a handshake may take.
async fn serve(
    sockets: Weak<PeerSockets>,
    endpoint: quinn::Endpoint,
    (socket, peer): (UdpSocket, SocketAddr),
) {
    let Some((accepted, link, limits)) = sockets.upgrade().map(|sockets| {
        let PeerSocketConfig { limits, link, .. } = &sockets.template;
        (sockets.accepted.clone(), Arc::clone(link), limits.clone())
    }) else {
        return;
    };
    let mut accept_timeout = FIRST_CONNECTION_TIMEOUT;
    while let Some(incoming) = next_handshake(&endpoint, accept_timeout).await {
        if incoming.remote_address() != peer {
            // This packet came before the socket was connected.
            incoming.ignore();
            continue;
        }
        if endpoint.open_connections() >= CONNECTIONS_MAX {
            incoming.refuse();
            continue;
        }
        accept_timeout = limits.handshake_timeout;
        let (inner, address) = (Handshake::Started(incoming.accept()), canonical(peer));
        let (limits, link) = (limits.clone(), Arc::clone(&link));
        let runtime = Handle::current();
        if accepted
            .send(Incoming { inner, address, limits, link, runtime, has_peer_socket: true })
            .await
            .is_err()
        {
            break;
        }
    }
    let Some(sockets) = sockets.upgrade() else { return };
    let mut open = sockets.lock();
    // The socket stays open as long as anything holds a connection that has ended on it. It must not get what
    // the peer sends when it comes again. If the endpoint is being shut down, connections are still open, and
    // the peer has to hear of the end first.
    if endpoint.open_connections() == 0
        && let Err(error) = quic_config::disconnect_peer_socket(&socket)
    {
        tracing::warn!(%peer, %error, "could not release the socket of this peer, so it may be unable to reconnect");
    }
    open.retain(|socket| socket.peer != peer);
}

/// The next handshake on a peer socket. `None` once there is no connection, and no task that still holds one.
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
