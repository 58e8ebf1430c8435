//! Opens the client's end of a tunnel, through a proxy if the environment names one, and opens it again when it breaks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};
use tower_service::Service;

use super::socket::TunnelSocket;
use super::{
    PATH, QueuedDatagram, ReceivedDatagram, SCHEME, outer_tls, relay, synthetic_address, websocket_config,
};
use crate::error::TransportError;
use crate::identity::Identity;
use crate::limits::Limits;
use crate::quic_config;

/// How long each stage of opening a tunnel may take.
const STAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum time between two attempts to open a tunnel.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);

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

/// Returns the proxy that `HTTPS_PROXY` and related variables select for `host:port`, without its
/// credentials.
pub fn proxy_for(host_port: &str) -> Option<String> {
    intercept(host_port).map(|(_, proxy)| without_credentials(proxy.uri()))
}

/// Formats a proxy's address without credentials. This is needed because, if the user name contains `@`, the
/// library leaves the rest of the name and the password in the address.
fn without_credentials(proxy: &Uri) -> String {
    let port = proxy.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}/", proxy.scheme_str().unwrap_or("http"), proxy.host().unwrap_or_default())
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

fn intercept(host_port: &str) -> Option<(Uri, Intercept)> {
    let destination: Uri = format!("https://{host_port}").parse().ok()?;
    Matcher::from_env().intercept(&destination).map(|proxy| (destination, proxy))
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
    let mut was_busy = false;
    while (was_busy && !outgoing.is_closed()) || outgoing.recv().await.is_some() {
        let next_attempt = Instant::now() + ATTEMPT_INTERVAL;
        let opened = open(&host_port, &identity, token).await;
        *failure.lock() = opened.as_ref().err().cloned();
        was_busy = match opened {
            Ok(stream) => relay(stream, &mut outgoing, (synthetic_address(token), &incoming)).await.is_err(),
            Err(_) => false,
        };
        sleep_until(next_attempt).await;
    }
}

async fn open(
    host_port: &str,
    identity: &Identity,
    token: u128,
) -> Result<WebSocketStream<TlsStream<TcpStream>>, TunnelError> {
    let stream = match intercept(host_port) {
        Some((destination, proxy)) => through_proxy(destination, &proxy).await?,
        None => stage(TunnelError::Connect, TcpStream::connect(host_port)).await?,
    };
    stream.set_nodelay(true).map_err(|error| TunnelError::Connect(error.to_string()))?;
    let host = host_port.rsplit_once(':').map_or(host_port, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(|error| TunnelError::Tls(error.to_string()))?;
    let config = outer_tls::client(identity).map_err(|error| TunnelError::Tls(error.to_string()))?;
    let stream = stage(TunnelError::Tls, TlsConnector::from(Arc::new(config)).connect(name, stream)).await?;
    let request = format!("{SCHEME}{host_port}{PATH}{token:032x}");
    Ok(stage(TunnelError::WebSocket, client_async_with_config(request, stream, Some(websocket_config())))
        .await?
        .0)
}

async fn through_proxy(destination: Uri, proxy: &Intercept) -> Result<TcpStream, TunnelError> {
    if proxy.uri().scheme_str() != Some("http") {
        return Err(TunnelError::Proxy(format!(
            "{} is not an http:// proxy",
            without_credentials(proxy.uri())
        )));
    }
    let mut connector = Tunnel::new(proxy.uri().clone(), HttpConnector::new());
    if let Some(credentials) = proxy.basic_auth() {
        connector = connector.with_auth(credentials.clone());
    }
    Ok(stage(TunnelError::Proxy, connector.call(destination)).await?.into_inner())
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
