//! Opens the client's end of a tunnel, through a proxy if the environment names one, and opens it again when it breaks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use super::proxy::{Proxy, ProxySetting, split_port};
use super::socket::TunnelSocket;
use super::{
    PATH, QueuedDatagram, ReceivedDatagram, SCHEME, http_connect, outer_tls, relay, synthetic_address,
    websocket_config,
};
use crate::address::look_up;
use crate::error::TransportError;
use crate::happy_eyeballs::race;
use crate::identity::Identity;
use crate::limits::Limits;
use crate::quic_config;

/// How long each stage of opening a tunnel may take.
const STAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum and maximum of [`retry_delay`].
const RETRY_DELAY_RANGE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));

/// The stage at which a tunnel could not be opened.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TunnelError {
    /// The server's TCP port cannot be reached directly.
    #[error("no TCP connection: {0}")]
    Connect(String),
    /// The proxy cannot be reached, or rejected the request.
    #[error("the proxy did not connect: {0}")]
    Proxy(String),
    /// The outer TLS handshake has failed.
    #[error("the TLS handshake of the tunnel failed: {0}")]
    Tls(String),
    /// The remote host did not accept the WebSocket upgrade.
    #[error("the WebSocket was not accepted: {0}")]
    WebSocket(String),
}

impl TunnelError {
    /// The number of stages before the one that failed.
    fn progress(&self) -> usize {
        match self {
            Self::Connect(_) => 0,
            Self::Proxy(_) => 1,
            Self::Tls(_) => 2,
            Self::WebSocket(_) => 3,
        }
    }
}

/// A quinn endpoint whose only peer is the server at the other end of a tunnel.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    pub(crate) endpoint: quinn::Endpoint,
    /// The synthetic address by which QUIC refers to the server at the other end of the tunnel.
    pub(crate) server: SocketAddr,
    /// Why the last attempt to open the tunnel failed, if it did.
    pub(crate) failure: Arc<Mutex<Option<TunnelError>>>,
}

impl Dialer {
    /// Prepares a tunnel to `host:port`. It is open only while there are datagrams to send.
    pub(crate) fn new(host_port: &str, identity: &Identity, limits: &Limits) -> Result<Self, TransportError> {
        let (token, (socket, incoming)) = (random_token(), TunnelSocket::new());
        let (server, failure) = (synthetic_address(token), Arc::default());
        let queues = (socket.route(server), incoming);
        let endpoint = quic_config::with_abstract_socket(
            socket,
            quic_config::endpoint_config(limits)?,
            identity,
            limits,
        )?;
        tokio::spawn(keep_open(host_port.to_owned(), identity.clone(), token, queues, Arc::clone(&failure)));
        Ok(Self { endpoint, server, failure })
    }
}

/// The time between attempts to reach a server that has been unreachable for `outage`. A restart is noticed quickly,
/// and a site that waits for weeks does not flood its proxy.
pub fn retry_delay(outage: Duration) -> Duration {
    (outage / 10).clamp(RETRY_DELAY_RANGE.0, RETRY_DELAY_RANGE.1)
}

/// Checks that a tunnel to `host:port` can be opened, and then closes it.
///
/// # Errors
/// If the tunnel cannot be opened. The error identifies the stage that failed.
pub async fn probe(host_port: &str, identity: &Identity) -> Result<(), TunnelError> {
    open(host_port, identity, random_token()).await.map(drop)
}

fn random_token() -> u128 {
    u128::from_le_bytes(
        generate(&SystemRandom::new())
            .expect("the system's random number generator must work, since TLS also needs it")
            .expose(),
    )
}

/// Opens the tunnel on demand, and reopens it when it breaks. Returns once the endpoint has been dropped.
async fn keep_open(
    host_port: String,
    identity: Identity,
    token: u128,
    (mut outgoing, incoming): (mpsc::Receiver<QueuedDatagram>, mpsc::Sender<ReceivedDatagram>),
    failure: Arc<Mutex<Option<TunnelError>>>,
) {
    // The datagram that triggers the opening of an idle tunnel is discarded, and QUIC retransmits it.
    let (mut was_busy, mut failing_since) = (false, None);
    while (was_busy || outgoing.recv().await.is_some()) && !outgoing.is_closed() {
        let started = Instant::now();
        let opened = open(&host_port, &identity, token).await;
        *failure.lock() = opened.as_ref().err().cloned();
        failing_since = opened.is_err().then_some(failing_since.unwrap_or(started));
        was_busy = match opened {
            Ok(stream) => relay(stream, &mut outgoing, (synthetic_address(token), &incoming)).await.is_err(),
            Err(_) => false,
        };
        sleep_until(started + retry_delay(started - failing_since.unwrap_or(started))).await;
    }
}

async fn open(
    host_port: &str,
    identity: &Identity,
    token: u128,
) -> Result<WebSocketStream<TlsStream<TcpStream>>, TunnelError> {
    let proxy = match ProxySetting::from_environment(host_port) {
        ProxySetting::Direct => None,
        ProxySetting::Through(proxy) => Some(proxy),
        ProxySetting::Invalid(problem) => return Err(TunnelError::Proxy(problem)),
    };
    let stream =
        open_tls(host_port, proxy.as_ref(), identity).await.map_err(|error| match (error, &proxy) {
            (TunnelError::Connect(reason) | TunnelError::Proxy(reason), Some(proxy)) => {
                TunnelError::Proxy(format!("{proxy}: {reason}"))
            }
            (other, _) => other,
        })?;
    let request = format!("{SCHEME}{host_port}{PATH}{token:032x}");
    Ok(stage(TunnelError::WebSocket, client_async_with_config(request, stream, Some(websocket_config())))
        .await?
        .0)
}

/// Tries every address of the proxy, or else of the server. An attempt includes the TLS handshake, because a load
/// balancer may accept connections for a host that is down.
async fn open_tls(
    host_port: &str,
    proxy: Option<&Proxy>,
    identity: &Identity,
) -> Result<TlsStream<TcpStream>, TunnelError> {
    let first_hop = proxy.map_or(host_port, |proxy| &proxy.host_port);
    let addresses = stage(TunnelError::Connect, look_up(first_hop)).await?;
    let attempt = |address: SocketAddr| async move {
        let mut stream = stage(TunnelError::Connect, TcpStream::connect(address)).await?;
        stream.set_nodelay(true).map_err(|error| TunnelError::Connect(error.to_string()))?;
        if let Some(proxy) = proxy {
            stage(TunnelError::Proxy, http_connect::request(&mut stream, proxy, host_port)).await?;
        }
        stage(TunnelError::Tls, outer_tls::connect(stream, split_port(host_port).0, identity)).await
    };
    race(&addresses, attempt, TunnelError::progress).await
}

/// Runs one stage of opening a tunnel within its timeout.
async fn stage<T, E: std::error::Error>(
    failure: fn(String) -> TunnelError,
    attempt: impl Future<Output = Result<T, E>>,
) -> Result<T, TunnelError> {
    match timeout(STAGE_TIMEOUT, attempt).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) => {
            // The innermost cause is the specific one.
            let causes =
                std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
            Err(failure(causes.last().map(ToString::to_string).unwrap_or_default()))
        }
        Err(_) => Err(failure(format!("no response within {} s", STAGE_TIMEOUT.as_secs()))),
    }
}
