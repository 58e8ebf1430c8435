//! Accepts and opens connections between processes of one run.

mod connect;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{ClientConfig, ServerConfig};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use windlass_common::plan::{LinkLatency, LinkRate};

use crate::address::{canonical, is_local};
use crate::connection::Connection;
use crate::error::TransportError;
use crate::identity::Identity;
use crate::incoming::{Handshake, Incoming};
use crate::limits::Limits;
use crate::local::peer_sockets::{PeerSocketConfig, PeerSockets};
use crate::pacing::EmulatedLink;
use crate::quic_config::{self, PathKind};
use crate::resets::ResetKeys;
use crate::role::Role;
use crate::tls::Service;
use crate::tunnel::Dialer;

/// With this many connections open, or more than half of the limit, a new peer must first show that it receives
/// packets at its address. That costs it one round trip, and forged packets then cause no key exchange and hold no
/// connection (RFC 9000, section 8.1.2).
const ADDRESS_VALIDATION_THRESHOLD: usize = 64;

/// A UDP socket on which a process accepts and opens connections. Clones share it.
///
/// One task of the tokio runtime that an endpoint was made in drives it, and one task drives each connection.
/// Peers on this machine may be given a socket and a thread each: see [`set_peer_sockets_max`](Self::set_peer_sockets_max).
#[derive(Clone, Debug)]
pub struct Endpoint {
    inner: quinn::Endpoint,
    limits: Limits,
    role: Role,
    link: Arc<EmulatedLink>,
    /// The configurations for peers on other machines. Quinn's endpoint has those for peers on this one.
    remote_configs: (ClientConfig, Arc<ServerConfig>),
    peer_sockets: Option<Arc<PeerSockets>>,
    /// Opens connections once there may be peer sockets. If the endpoint's own socket did, the answers of a
    /// peer that has a socket here would arrive at that one.
    outgoing: Arc<OnceLock<quinn::Endpoint>>,
    identity: Identity,
    /// What the connections that it opens are for.
    service: Service,
    /// The tunnel through which it has last connected, with the server's `host:port`.
    dialer: Arc<Mutex<Option<(String, Dialer)>>>,
    /// The connections that a gate has admitted, if it accepts only those.
    gate: Option<Arc<tokio::sync::Mutex<mpsc::Receiver<Connection>>>>,
}

impl Endpoint {
    /// Listens on an address; port 0 lets the system choose. It may open connections, too.
    ///
    /// # Errors
    /// When the limits contradict each other, the address cannot be bound, or there is no tokio runtime.
    pub fn bind(address: SocketAddr, identity: &Identity, limits: &Limits) -> Result<Self, TransportError> {
        let (socket, limits) = quic_config::bind_socket(address, limits)?;
        let own = socket.try_clone().map_err(TransportError::Socket)?;
        let keys = ResetKeys::new(identity, socket.local_addr().map_err(TransportError::Socket)?.port());
        let config = quic_config::endpoint_config(&limits)?;
        let first = limits.receive_window.min(limits.initial_receive_window);
        let accepted = Limits { receive_window: first, ..limits.clone() };
        let server = quic_config::server_config(identity, &accepted, PathKind::Local)?;
        let own_config = keys.configure(config.clone());
        let inner = quic_config::with_socket(socket, address, own_config, server.clone(), identity, &limits)?;
        let mut endpoint = Self::from_quinn(inner, identity, &limits)?;
        let link = Arc::clone(&endpoint.link);
        let template = PeerSocketConfig { socket: own, config, keys, server, limits, link };
        endpoint.peer_sockets = Some(Arc::new(PeerSockets::new(template)));
        Ok(endpoint)
    }

    /// Makes an endpoint at any free port, for a process that only opens connections. It reaches peers over
    /// IPv4 and, if this machine has it, IPv6.
    ///
    /// # Errors
    /// When the limits contradict each other, no port can be had, or there is no tokio runtime.
    pub fn client(identity: &Identity, limits: &Limits) -> Result<Self, TransportError> {
        let (inner, limits) = quic_config::bind_ephemeral_endpoint(identity, limits)?;
        Self::from_quinn(inner, identity, &limits)
    }

    /// Makes a second endpoint that only opens connections, with the same identity, limits and emulated link.
    /// The runtime that it is made in drives it, which may be that of a thread of its own.
    ///
    /// # Errors
    /// When no port can be had, or there is no tokio runtime.
    pub fn separate_client(&self) -> Result<Self, TransportError> {
        let (inner, _) = quic_config::bind_ephemeral_endpoint(&self.identity, &self.limits)?;
        Ok(Self {
            inner,
            peer_sockets: None,
            outgoing: Arc::default(),
            dialer: Arc::default(),
            ..self.clone()
        })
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
        let remote_configs = (
            quic_config::client_config(identity, limits, PathKind::Remote, Service::Training)?,
            Arc::new(quic_config::server_config(identity, limits, PathKind::Remote)?),
        );
        Ok(Self {
            inner,
            limits: limits.clone(),
            role: identity.role(),
            link: EmulatedLink::shared(identity.role()),
            remote_configs,
            peer_sockets: None,
            outgoing: Arc::default(),
            identity: identity.clone(),
            service: Service::Training,
            dialer: Arc::default(),
            gate: None,
        })
    }

    /// As [`Self::from_quinn`], for the server's end of tunnels.
    pub(crate) fn for_tunnels(
        inner: quinn::Endpoint,
        identity: &Identity,
        limits: &Limits,
    ) -> Result<Self, TransportError> {
        let mut endpoint = Self::from_quinn(inner, identity, limits)?;
        endpoint.remote_configs.1 = Arc::new(quic_config::server_config(identity, limits, PathKind::Tunnel)?);
        Ok(endpoint)
    }

    /// Makes this endpoint connect to the registry of a study, instead of to its training server.
    #[must_use]
    pub fn for_registry(self) -> Self {
        Self { service: Service::Registry, ..self }
    }

    /// Returns a handle that accepts only the connections that are sent to it, so that the owner of this endpoint can
    /// decide which ones a server sees. Shutting the handle down leaves the socket and the connections open.
    pub fn gated(&self) -> (Self, mpsc::Sender<Connection>) {
        let (sender, admitted) = mpsc::channel(self.limits.incoming);
        (Self { gate: Some(Arc::new(admitted.into())), peer_sockets: None, ..self.clone() }, sender)
    }

    /// The role that this endpoint's certificate states.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Emulates a link of this rate between this process and all its peers together, or for a server, all its
    /// workers. Each direction has the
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

    /// Emulates a round-trip time, by delaying everything that this endpoint receives on its streams. Congestion
    /// control does not see the delay.
    pub fn set_link_latency(&self, latency: Option<LinkLatency>) {
        self.link.set_latency(latency);
    }

    /// Sets how many peers on this machine get a socket and a thread each; at first none does. It is for
    /// servers with few peers. Connections that this endpoint opens from then on come from another port than
    /// its own.
    ///
    /// An endpoint over a socket of another kind gives none. Nor does any system but Linux: quinn names the
    /// destination of every datagram, which macOS and the BSDs reject on a connected socket (`EISCONN`).
    pub fn set_peer_sockets_max(&self, limit: usize) {
        if cfg!(target_os = "linux")
            && let Some(peer_sockets) = &self.peer_sockets
        {
            peer_sockets.set_limit(limit);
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
        if let Some(gate) = &self.gate {
            let connection = gate.lock().await.recv().await?;
            return Some(self.incoming(connection.remote_address(), Handshake::Done(connection)));
        }
        loop {
            let incoming = match &self.peer_sockets {
                None => self.inner.accept().await?,
                Some(peer_sockets) => tokio::select! {
                    incoming = self.inner.accept() => incoming?,
                    Some(incoming) = peer_sockets.accept() => return Some(incoming),
                },
            };
            let (address, limit) = (canonical(incoming.remote_address()), self.limits.connections);
            let on_peer_sockets =
                self.peer_sockets.as_ref().map_or(0, |peer_sockets| peer_sockets.connections());
            let open = self.inner.open_connections() + on_peer_sockets;
            if open >= limit {
                tracing::warn!(%address, limit, "rejected a connection: the connection limit is reached");
                incoming.refuse();
                continue;
            }
            if open >= ADDRESS_VALIDATION_THRESHOLD.min(limit / 2 + 1) && incoming.may_retry() {
                // A real peer comes back by itself, with a token.
                let _ = incoming.retry();
                continue;
            }
            if is_local(address) && incoming.may_retry() && self.open_peer_socket(&incoming) {
                let _ = incoming.retry();
                continue;
            }
            self.pin_to_main_socket(address);
            // It counts as an open connection from here on. If it has failed already, finishing it says so.
            let inner = match is_local(address) {
                true => incoming.accept(),
                false => incoming.accept_with(Arc::clone(&self.remote_configs.1)),
            };
            return Some(self.incoming(address, Handshake::Started(inner)));
        }
    }

    fn incoming(&self, address: SocketAddr, inner: Handshake) -> Incoming {
        let (limits, link) = (self.limits.clone(), Arc::clone(&self.link));
        Incoming { inner, address, limits, link, runtime: Handle::current(), has_peer_socket: false }
    }

    fn open_peer_socket(&self, incoming: &quinn::Incoming) -> bool {
        let Some(peer_sockets) = &self.peer_sockets else { return false };
        let Ok(mut own) = self.inner.local_addr() else { return false };
        // A peer socket is bound to the one address of this machine that the peer sends to.
        if let Some(ip) = incoming.local_ip() {
            own.set_ip(ip);
        }
        !own.ip().is_unspecified() && peer_sockets.open(incoming.remote_address(), own)
    }

    /// Notes that this peer has a connection on the endpoint's own socket.
    fn pin_to_main_socket(&self, peer: SocketAddr) {
        if let Some(peer_sockets) = self.peer_sockets.as_ref().filter(|_| is_local(peer)) {
            peer_sockets.pin_to_main_socket(peer);
        }
    }

    /// The endpoint that opens connections to this address. If it is the one with the endpoint's own socket,
    /// the peer stays on that.
    fn outgoing(&self, address: SocketAddr) -> Result<&quinn::Endpoint, TransportError> {
        if let Some(outgoing) = self.outgoing.get() {
            return Ok(outgoing);
        }
        if !self.peer_sockets.as_ref().is_some_and(|peer_sockets| peer_sockets.is_enabled()) {
            self.pin_to_main_socket(address);
            return Ok(&self.inner);
        }
        let (endpoint, _) = quic_config::bind_ephemeral_endpoint(&self.identity, &self.limits)?;
        // If another thread has made one meanwhile, that one is used.
        Ok(self.outgoing.get_or_init(|| endpoint))
    }

    /// Closes every connection and waits until the peers have been told, but no longer than `within`.
    ///
    /// What was not acknowledged by then is lost. So let streams end and answers arrive before.
    pub async fn shutdown(&self, within: Duration) {
        if self.gate.is_some() {
            return;
        }
        let tunneled = self.dialer.lock().take().map(|(_, dialer)| dialer.endpoint);
        let peer_sockets =
            self.peer_sockets.as_ref().map(|peer_sockets| peer_sockets.close()).unwrap_or_default();
        let others: Vec<_> =
            self.outgoing.get().cloned().into_iter().chain(peer_sockets).chain(tunneled).collect();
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
    async fn certificate_from_another_run_is_rejected_on_connect() {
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
