//! Accepts tunnels on a TCP port, and limits those whose peers have not authenticated.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, interval, sleep};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::accept_hdr_async_with_config;
use tokio_tungstenite::tungstenite::handshake::server::{Request, Response};

use super::socket::TunnelSocket;
use super::{PATH, ReceivedDatagram, WebCertificate, outer_tls, relay, synthetic_address, websocket_config};
use crate::endpoint::Endpoint;
use crate::error::TransportError;
use crate::identity::Identity;
use crate::limits::Limits;
use crate::quic_config;

/// The maximum number of tunnels without an authenticated peer. At the limit, a new tunnel evicts the oldest,
/// so that idle connections cannot lock a site out.
pub const UNAUTHENTICATED_MAX: usize = 256;
/// The pause after the system has failed to accept a connection, for example for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The number of authenticated QUIC connections from each synthetic address.
type TrustedPeers = Arc<Mutex<HashMap<SocketAddr, usize>>>;

/// The server's end of all tunnels. Dropping it closes them.
#[derive(Debug)]
pub struct TunnelListener {
    /// The endpoint that accepts the QUIC connections inside the tunnels.
    endpoint: Endpoint,
    /// The number of authenticated QUIC connections from each tunnel's synthetic address.
    trusted: TrustedPeers,
    /// The task that accepts TCP connections and closes unauthenticated tunnels.
    task: AbortHandle,
}

/// A guard that exempts a peer's tunnel from the limits on unauthenticated tunnels while the guard is held.
#[derive(Debug)]
pub struct TunnelTrust {
    /// The synthetic address of the authenticated peer's tunnel.
    peer: SocketAddr,
    /// The listener's counts of authenticated connections, in which this guard counts as one.
    trusted: TrustedPeers,
}

/// A TCP connection, which is closed when this is dropped.
struct OpenTunnel {
    /// The peer's synthetic address, which is set during the WebSocket handshake.
    peer: Arc<OnceLock<SocketAddr>>,
    /// When the tunnel was accepted, or was last known to have an authenticated peer.
    trusted_at: Instant,
    /// The task that performs the tunnel's handshakes and relays its datagrams.
    task: AbortHandle,
}

impl TunnelListener {
    /// Listens on a TCP address. The outer TLS connection uses `web`, or else the identity's certificate.
    ///
    /// # Errors
    /// If the address cannot be bound, or the certificate cannot be used.
    pub fn bind(
        address: SocketAddr,
        identity: &Identity,
        limits: &Limits,
        web: Option<WebCertificate>,
    ) -> Result<Self, TransportError> {
        let tls = TlsAcceptor::from(Arc::new(outer_tls::server(identity, web)?));
        let listener = listen(address).map_err(|source| TransportError::Bind { address, source })?;
        let (socket, incoming) = TunnelSocket::new();
        let config = quic_config::resetting_config(identity, limits)?;
        let endpoint = Endpoint::for_tunnels(
            quic_config::with_abstract_socket(socket.clone(), config, identity, limits)?,
            identity,
            limits,
        )?;
        let (trusted, grace) = (TrustedPeers::default(), limits.handshake_timeout);
        let serve =
            move |stream, peer| serve(stream, tls.clone(), Arc::clone(&socket), incoming.clone(), peer);
        let task = tokio::spawn(accept(listener, serve, Arc::clone(&trusted), grace)).abort_handle();
        Ok(Self { endpoint, trusted, task })
    }

    /// The endpoint that accepts the QUIC connections inside the tunnels.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Records that the peer at this address of [`Self::endpoint`] has authenticated.
    pub fn trust(&self, peer: SocketAddr) -> TunnelTrust {
        *self.trusted.lock().entry(peer).or_default() += 1;
        TunnelTrust { peer, trusted: Arc::clone(&self.trusted) }
    }
}

impl Drop for TunnelListener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Drop for TunnelTrust {
    fn drop(&mut self) {
        self.trusted.lock().retain(|peer, count| {
            *count -= usize::from(*peer == self.peer);
            *count > 0
        });
    }
}

impl Drop for OpenTunnel {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // A restarted server must be able to bind the same port immediately.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(1024)?;
    TcpListener::from_std(socket.into())
}

async fn accept<F: Future<Output: Send> + Send + 'static>(
    listener: TcpListener,
    serve: impl Fn(TcpStream, Arc<OnceLock<SocketAddr>>) -> F,
    trusted: TrustedPeers,
    grace: Duration,
) {
    let (mut open, mut sweep) = (Vec::new(), interval(grace / 10));
    loop {
        tokio::select! {
            _ = sweep.tick() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    let peer = Arc::default();
                    let task = tokio::spawn(serve(stream, Arc::clone(&peer))).abort_handle();
                    open.push(OpenTunnel { peer, trusted_at: Instant::now(), task });
                }
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
        close_unauthenticated(&mut open, &trusted.lock(), grace);
    }
}

/// Closes the tunnels that have had no authenticated peer for too long, and the oldest ones above the limit.
fn close_unauthenticated(open: &mut Vec<OpenTunnel>, trusted: &HashMap<SocketAddr, usize>, grace: Duration) {
    let is_trusted = |tunnel: &OpenTunnel| tunnel.peer.get().is_some_and(|peer| trusted.contains_key(peer));
    open.retain(|tunnel| !tunnel.task.is_finished());
    let mut excess =
        open.iter().filter(|tunnel| !is_trusted(tunnel)).count().saturating_sub(UNAUTHENTICATED_MAX);
    open.retain_mut(|tunnel| {
        if is_trusted(tunnel) {
            tunnel.trusted_at = Instant::now();
            return true;
        }
        let stays = excess == 0 && tunnel.trusted_at.elapsed() < grace;
        excess = excess.saturating_sub(1);
        stays
    });
}

#[allow(clippy::result_large_err, reason = "tungstenite prescribes the type of the callback")]
async fn serve(
    stream: TcpStream,
    tls: TlsAcceptor,
    socket: Arc<TunnelSocket>,
    incoming: mpsc::Sender<ReceivedDatagram>,
    peer: Arc<OnceLock<SocketAddr>>,
) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    let read_token = |request: &Request, response: Response| {
        let token =
            request.uri().path().strip_prefix(PATH).and_then(|hex| u128::from_str_radix(hex, 16).ok());
        let not_found =
            || http::Response::builder().status(404).body(None).expect("404 is a valid status code");
        peer.get_or_init(|| synthetic_address(token.unwrap_or_default()));
        token.map(|_| response).ok_or_else(not_found)
    };
    let stream = tls.accept(stream).await.ok()?;
    let stream = accept_hdr_async_with_config(stream, read_token, Some(websocket_config())).await.ok()?;
    let peer = *peer.get()?;
    relay(stream, &mut socket.route(peer), (peer, &incoming)).await.ok()
}
