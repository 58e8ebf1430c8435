//! Accepts and opens connections between processes of one run.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quinn::{ClientConfig, ServerConfig};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use windlass_common::plan::LinkRate;

use crate::address::{canonical, is_local, resolve};
use crate::connection::Connection;
use crate::error::{ConnectionLost, TransportError, alert, objection};
use crate::identity::Identity;
use crate::incoming::{DEFERRED, Incoming};
use crate::limits::Limits;
use crate::local::peer_sockets::{PeerSockets, Template};
use crate::pacing::Link;
use crate::quic_config::{self, Path};
use crate::resets::ResetKeys;
use crate::role::Role;

/// How long an attempt to connect may go unanswered until it is given up for a new one, whose packets follow
/// each other faster again. It begins with the first value and doubles up to the second.
///
/// A peer may be there and slow, since hundreds connect to it at once. If all of them gave up after a second,
/// it would answer nothing but attempts that have been given up.
const UNANSWERED: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));
/// The pause after an attempt that failed at once. It begins with the first value and doubles up to the
/// second.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));

/// A UDP socket on which a process accepts and opens connections. Clones share it.
///
/// One task of the tokio runtime that an endpoint was made in drives it, and one task drives each connection.
/// Peers on this machine may be given a socket and a thread each: see [`set_lanes`](Self::set_lanes).
#[derive(Clone, Debug)]
pub struct Endpoint {
    inner: quinn::Endpoint,
    limits: Limits,
    role: Role,
    link: Arc<Link>,
    /// The configurations for peers on other machines. Quinn's endpoint has those for peers on this one.
    far: (ClientConfig, Arc<ServerConfig>),
    peer_sockets: Option<Arc<PeerSockets>>,
    /// Opens connections once there may be peer sockets. If the endpoint's own socket did, the answers of a
    /// peer that has a socket here would arrive at that one.
    outgoing: Arc<OnceLock<quinn::Endpoint>>,
    identity: Identity,
}

impl Endpoint {
    /// Listens on an address; port 0 lets the system choose. It may open connections, too.
    ///
    /// # Errors
    /// When the limits contradict each other, the address cannot be bound, or there is no tokio runtime.
    pub fn bind(address: SocketAddr, identity: &Identity, limits: &Limits) -> Result<Self, TransportError> {
        let (socket, limits) = quic_config::bound(address, limits)?;
        let own = socket.try_clone().map_err(TransportError::Socket)?;
        let keys = ResetKeys::new(identity, socket.local_addr().map_err(TransportError::Socket)?.port());
        let config = quic_config::endpoint_config(&limits)?;
        let first = limits.receive_window.min(limits.first_window);
        let accepted = Limits { receive_window: first, ..limits.clone() };
        let server = quic_config::server_config(identity, &accepted, Path::Local)?;
        let own_config = keys.configure(config.clone());
        let inner = quic_config::with_socket(socket, address, own_config, server.clone(), identity, &limits)?;
        let mut endpoint = Self::from_quinn(inner, identity, &limits)?;
        let link = Arc::clone(&endpoint.link);
        let template = Template { socket: own, config, keys, server, limits, link };
        endpoint.peer_sockets = Some(Arc::new(PeerSockets::new(template)));
        Ok(endpoint)
    }

    /// Makes an endpoint at any free port, for a process that only opens connections. It reaches peers over
    /// IPv4 and, if this machine has it, IPv6.
    ///
    /// # Errors
    /// When the limits contradict each other, no port can be had, or there is no tokio runtime.
    pub fn client(identity: &Identity, limits: &Limits) -> Result<Self, TransportError> {
        let (inner, limits) = quic_config::anywhere(identity, limits)?;
        Self::from_quinn(inner, identity, &limits)
    }

    /// Makes a second endpoint that only opens connections, with the same identity, limits and emulated link.
    /// The runtime that it is made in drives it, which may be that of a thread of its own.
    ///
    /// # Errors
    /// When no port can be had, or there is no tokio runtime.
    pub fn apart(&self) -> Result<Self, TransportError> {
        let (inner, _) = quic_config::anywhere(&self.identity, &self.limits)?;
        Ok(Self { inner, peer_sockets: None, outgoing: Arc::default(), ..self.clone() })
    }

    /// Adds roles, retries, frames and meters to a quinn endpoint, which the module `quic_config` made from
    /// the same identity and limits.
    ///
    /// # Errors
    /// When the limits contradict each other.
    pub fn from_quinn(
        inner: quinn::Endpoint,
        identity: &Identity,
        limits: &Limits,
    ) -> Result<Self, TransportError> {
        let far = (
            quic_config::client_config(identity, limits, Path::Far)?,
            Arc::new(quic_config::server_config(identity, limits, Path::Far)?),
        );
        Ok(Self {
            inner,
            limits: limits.clone(),
            role: identity.role(),
            link: Link::shared(),
            far,
            peer_sockets: None,
            outgoing: Arc::default(),
            identity: identity.clone(),
        })
    }

    /// The role that this endpoint's certificate states.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Emulates a link of this rate between this process and all its peers together. Each direction has the
    /// rate by itself. `None`, as at first, is no limit. The rate holds at once for every connection and
    /// stream of this endpoint and its clones, whenever they were made.
    ///
    /// A frame is then sent and read in pieces of at most 16 KiB, each when the link would have carried it,
    /// and streams take turns. Only this side waits. The peer is slowed by waiting for it, and by a rate of
    /// its own. If both have a rate, bytes pass both links at once, and the slower one counts. After a pause
    /// the first 2 ms worth of bytes pass at once.
    ///
    /// The bytes of frames count: prefix, header and payload. Handshakes, acknowledgements, retransmissions
    /// and the overhead of QUIC and UDP do not; they are about 2 % of large frames. Priorities do not order
    /// what waits for the link.
    pub fn set_link_rate(&self, rate: Option<LinkRate>) {
        self.link.set_rate(rate);
    }

    /// Sets how many peers on this machine get a socket and a thread each; at first none does. It is for
    /// servers with few peers. Connections that this endpoint opens from then on come from another port than
    /// its own.
    ///
    /// An endpoint over a socket of another kind gives none. Nor does any system but Linux: quinn names the
    /// destination of every datagram, which macOS and the BSDs reject on a connected socket (`EISCONN`).
    pub fn set_lanes(&self, most: usize) {
        if cfg!(target_os = "linux")
            && let Some(peer_sockets) = &self.peer_sockets
        {
            peer_sockets.set(most);
        }
    }

    /// The address that was bound, with the port that the system chose.
    ///
    /// # Errors
    /// When the system does not know.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    /// The next handshake that a peer has begun, or `None` once the endpoint is shut down. This waits as long
    /// as nobody comes. The future may be dropped, and the method called again.
    ///
    /// Finish each [`Incoming`] in a task of its own ([`Incoming::spawn`]), so that a slow one keeps nobody
    /// waiting.
    pub async fn accept(&self) -> Option<Incoming> {
        loop {
            let incoming = match &self.peer_sockets {
                None => self.inner.accept().await?,
                Some(peer_sockets) => tokio::select! {
                    incoming = self.inner.accept() => incoming?,
                    Some(incoming) = peer_sockets.accept() => return Some(incoming),
                },
            };
            let (address, limit) = (canonical(incoming.remote_address()), self.limits.connections);
            let on_lanes = self.peer_sockets.as_ref().map_or(0, |peer_sockets| peer_sockets.connections());
            let open = self.inner.open_connections() + on_lanes;
            if open >= limit {
                tracing::warn!(%address, limit, "rejected a connection: the connection limit is reached");
                incoming.refuse();
                continue;
            }
            if open > limit / 2 && incoming.may_retry() {
                // The second half is for peers that have shown that they receive at the address they claim,
                // so that forged packets cannot fill it. A refused peer comes back by itself, with a token.
                let _ = incoming.retry();
                continue;
            }
            if is_local(address) && incoming.may_retry() && self.open_lane(&incoming) {
                let _ = incoming.retry();
                continue;
            }
            self.keep_off_lanes(address);
            // It counts as an open connection from here on. If it has failed already, finishing it says so.
            let inner = match is_local(address) {
                true => incoming.accept(),
                false => incoming.accept_with(Arc::clone(&self.far.1)),
            };
            let (limits, link) = (self.limits.clone(), Arc::clone(&self.link));
            let place = Handle::current();
            return Some(Incoming { inner, address, limits, link, place, has_lane: false });
        }
    }

    fn open_lane(&self, incoming: &quinn::Incoming) -> bool {
        let Some(peer_sockets) = &self.peer_sockets else { return false };
        let Ok(mut own) = self.inner.local_addr() else { return false };
        // A peer socket is bound to the one address of this machine that the peer sends to.
        if let Some(ip) = incoming.local_ip() {
            own.set_ip(ip);
        }
        !own.ip().is_unspecified() && peer_sockets.open(incoming.remote_address(), own)
    }

    /// Opens a connection to the process with that role, and returns when both sides have accepted each
    /// other.
    ///
    /// Processes start in any order. So it tries again until `within` has passed if nobody answers, or if the
    /// peer refuses connections for now. That time starts again whenever the peer [defers](Incoming::defer) it. The
    /// future may be dropped, which gives the attempt up.
    ///
    /// # Errors
    /// At once if either side rejects the other's certificate, or another role than expected answers. At the
    /// deadline if nobody has answered.
    pub async fn connect(
        &self,
        address: SocketAddr,
        expected: Role,
        within: Duration,
    ) -> Result<Connection, TransportError> {
        self.connect_to(&address.to_string(), expected, within).await
    }

    /// As [`connect`](Self::connect), to what [`resolve`] takes. A name is resolved before each attempt, since
    /// a process may come back at another address, and names change some time after that.
    ///
    /// # Errors
    /// Those of [`connect`](Self::connect) and [`resolve`].
    pub async fn connect_to(
        &self,
        place: &str,
        expected: Role,
        within: Duration,
    ) -> Result<Connection, TransportError> {
        let mut deadline = Instant::now() + within;
        let (mut pause, mut patience) = (PAUSE.0, UNANSWERED.0);
        let mut last = "no response".to_owned();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let address = resolve(place, left).await.map_err(|error| match error {
                TransportError::Resolve { text, reason, .. } => {
                    TransportError::Resolve { text, within, reason }
                }
                other => other,
            })?;
            match timeout_at(deadline, self.attempt(address, expected, patience)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(Failure::Final(error))) => return Err(error),
                Ok(Err(Failure::NoAnswer)) => {
                    (pause, patience) = (PAUSE.0, (patience * 2).min(UNANSWERED.1));
                }
                Ok(Err(Failure::Deferred)) => {
                    last = "it was still loading".to_owned();
                    sleep(PAUSE.1).await;
                    deadline = Instant::now() + within;
                }
                Ok(Err(Failure::Passing(reason))) => {
                    tracing::debug!(%address, %expected, reason, "trying again to connect");
                    last = reason;
                    sleep_until(deadline.min(Instant::now() + pause)).await;
                    pause = (pause * 2).min(PAUSE.1);
                }
                Err(_) => {}
            }
            if Instant::now() >= deadline {
                return Err(TransportError::Unreachable { expected, address, within, reason: last });
            }
        }
    }

    async fn attempt(
        &self,
        address: SocketAddr,
        expected: Role,
        patience: Duration,
    ) -> Result<Connection, Failure> {
        let judge = |error| Failure::judge(error, address, expected);
        let name = expected.dns_name();
        let from = self.outgoing(address).map_err(Failure::Final)?;
        let connecting = match is_local(address) {
            true => from.connect(address, &name),
            false => from.connect_with(self.far.0.clone(), address, &name),
        };
        let mut connecting = connecting.map_err(|error| match error {
            quinn::ConnectError::EndpointStopping => Failure::Final(TransportError::Closed),
            quinn::ConnectError::CidsExhausted => Failure::Passing(error.to_string()),
            other => Failure::refused(address, expected, other.to_string()),
        })?;
        // Only an attempt that nothing has answered is replaced. A peer that is alive but slow is given its
        // time.
        timeout(patience, connecting.handshake_data())
            .await
            .map_err(|_| Failure::NoAnswer)?
            .map_err(judge)?;
        let connection = connecting.await.map_err(judge)?;
        // In TLS 1.3 the connecting side is done before the other has seen its certificate. The accepting
        // side's welcome, an empty one-way stream, says that the certificate was good. So a refusal is known
        // here and not at first use.
        connection.accept_uni().await.map_err(judge)?;
        let connection = Connection::new(connection, Arc::clone(&self.link), &self.limits)
            .map_err(|reason| Failure::refused(address, expected, reason.to_string()))?;
        if connection.peer() != expected {
            let reason = format!("its certificate is for {}", connection.peer());
            return Err(Failure::refused(address, expected, reason));
        }
        Ok(connection)
    }

    /// Notes that this peer has a connection on the endpoint's own socket.
    fn keep_off_lanes(&self, peer: SocketAddr) {
        if let Some(peer_sockets) = self.peer_sockets.as_ref().filter(|_| is_local(peer)) {
            peer_sockets.keep_off(peer);
        }
    }

    /// The endpoint that opens connections to this address. If it is the one with the endpoint's own socket,
    /// the peer stays on that.
    fn outgoing(&self, address: SocketAddr) -> Result<&quinn::Endpoint, TransportError> {
        if let Some(outgoing) = self.outgoing.get() {
            return Ok(outgoing);
        }
        if !self.peer_sockets.as_ref().is_some_and(|peer_sockets| peer_sockets.are_used()) {
            self.keep_off_lanes(address);
            return Ok(&self.inner);
        }
        let (made, _) = quic_config::anywhere(&self.identity, &self.limits)?;
        // If another thread has made one meanwhile, that one is used.
        Ok(self.outgoing.get_or_init(|| made))
    }

    /// Closes every connection and waits until the peers have been told, but no longer than `within`.
    ///
    /// What was not acknowledged by then is lost. So let streams end and answers arrive before.
    pub async fn shutdown(&self, within: Duration) {
        let peer_sockets =
            self.peer_sockets.as_ref().map(|peer_sockets| peer_sockets.close()).unwrap_or_default();
        let others: Vec<_> = self.outgoing.get().cloned().into_iter().chain(peer_sockets).collect();
        let idle = async {
            for endpoint in std::iter::once(&self.inner).chain(&others) {
                endpoint.close(0u32.into(), quic_config::SHUTTING_DOWN);
            }
            for endpoint in std::iter::once(&self.inner).chain(&others) {
                endpoint.wait_idle().await;
            }
        };
        if timeout(within, idle).await.is_err() {
            tracing::debug!(?within, "left connections behind that had not ended in time");
        }
    }
}

/// Why an attempt failed, which decides whether to try again.
enum Failure {
    NoAnswer,
    Deferred,
    Passing(String),
    Final(TransportError),
}

impl Failure {
    fn refused(address: SocketAddr, expected: Role, reason: String) -> Self {
        Self::Final(TransportError::Refused { expected, address, reason })
    }

    fn judge(error: quinn::ConnectionError, address: SocketAddr, expected: Role) -> Self {
        use quinn::ConnectionError as E;
        match error {
            E::TransportError(error) => match alert(error.code) {
                Some(number) => {
                    let reason = format!("{} ({})", objection(number, "its certificate"), error.reason);
                    Self::refused(address, expected, reason)
                }
                None => Self::Passing(error.to_string()),
            },
            E::ConnectionClosed(close) => match alert(close.error_code) {
                Some(number) => {
                    let reason = format!(
                        "it rejected this process: {}",
                        objection(number, "this process's certificate")
                    );
                    Self::refused(address, expected, reason)
                }
                None => Self::Passing("it is not accepting connections yet".to_owned()),
            },
            E::VersionMismatch => {
                Self::refused(address, expected, "it uses a different QUIC version".to_owned())
            }
            E::ApplicationClosed(close) if close.error_code == DEFERRED => Self::Deferred,
            E::LocallyClosed => Self::Final(TransportError::Closed),
            E::TimedOut => Self::NoAnswer,
            other => Self::Passing(ConnectionLost::from(other).to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use windlass_common::ids::{ServerId, WorkerId};

    use super::*;
    use crate::authority::RunAuthority;

    const SERVER: Role = Role::Server(ServerId(0));
    const WORKER: Role = Role::Worker(WorkerId(0));

    /// The connecting side alone cannot know it: in TLS 1.3 its handshake ends before its certificate is
    /// checked.
    #[tokio::test]
    async fn a_worker_whose_own_certificate_is_of_another_run_learns_it_when_connecting() {
        let (run, other) = (RunAuthority::new("run").unwrap(), RunAuthority::new("other").unwrap());
        let limits = Limits::default();
        let identity = run.issue(SERVER).unwrap();
        let server = Endpoint::bind((Ipv4Addr::LOCALHOST, 0).into(), &identity, &limits).unwrap();
        let address = server.local_address().unwrap();
        let worker = Endpoint::client(&other.issue(WORKER).unwrap().trusting(&identity), &limits).unwrap();
        let (accepted, opened) = tokio::join!(
            async { server.accept().await.unwrap().finish().await },
            worker.connect(address, SERVER, Duration::from_secs(60)),
        );
        let text = opened.unwrap_err().to_string();
        let expected = "it rejected this process: this process's certificate was issued by another run's certificate \
             authority";
        assert!(text.starts_with(&format!("server-0 at {address}: {expected}")), "{text}");
        let text = accepted.unwrap_err().to_string();
        assert!(
            text.contains("the peer's certificate was issued by another run's certificate authority"),
            "{text}"
        );
    }
}
