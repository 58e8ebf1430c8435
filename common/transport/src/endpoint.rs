//! Accepts and opens connections between the processes of one run.
//!
//! An `Endpoint` wraps a quinn endpoint with the process's identity, limits and emulated link. It uses
//! separate QUIC configurations for local peers, remote peers and tunnels. Both sides of every connection
//! authenticate with a certificate from the run's authority.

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
use crate::lanes::{LaneDialer, LanePolicy, LaneRegistry, LaneTicket};
use crate::limits::Limits;
use crate::local::peer_sockets::{PeerKind, PeerSocketConfig, PeerSockets};
use crate::pacing::EmulatedLink;
use crate::quic_config::{self, PathKind};
use crate::resets::ResetKeys;
use crate::role::Role;
use crate::tls::Service;
use crate::tunnel::Dialer;

/// The number of open connections at which new peers must first prove that they receive packets at their
/// address. This also applies once more than half of the connection limit is in use. Validation costs the
/// peer one round trip, and keeps forged packets from triggering a key exchange or occupying a connection
/// (RFC 9000, section 8.1.2).
const ADDRESS_VALIDATION_THRESHOLD: usize = 64;

/// A UDP socket on which a process accepts and opens connections. Clones share the socket.
///
/// The endpoint and each of its connections are driven by one task each, on the tokio runtime in which the
/// endpoint was created. Local peers may be given a dedicated socket and thread: see
/// [`set_peer_sockets_max`](Self::set_peer_sockets_max).
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The underlying QUIC endpoint on the main socket.
    inner: quinn::Endpoint,
    /// The timeouts, buffer sizes, flow-control windows and connection limits.
    limits: Limits,
    /// The emulated bandwidth limit and latency that this endpoint's connections share.
    link: Arc<EmulatedLink>,
    /// The configurations for remote peers. The quinn endpoint's defaults are for local peers.
    remote_configs: (ClientConfig, Arc<ServerConfig>),
    /// The dedicated sockets and threads for peers on this node, if `bind` created this endpoint.
    peer_sockets: Option<Arc<PeerSockets>>,
    /// The network threads, once lanes are enabled.
    lane_dialer: Arc<OnceLock<LaneDialer>>,
    lane_registry: Arc<LaneRegistry>,
    /// A separate endpoint for outgoing connections, used once peer sockets are enabled. If the main socket
    /// were used, replies from a peer with a dedicated socket would arrive at the dedicated socket instead.
    outgoing: Arc<OnceLock<quinn::Endpoint>>,
    /// This process's TLS certificate and private key, and the run's CA certificate.
    identity: Identity,
    /// The service that outgoing connections request.
    service: Service,
    /// The most recently used tunnel, with the server's `host:port`.
    dialer: Arc<Mutex<Option<(String, Dialer)>>>,
    /// For a handle from `gated`, the queue of admitted connections, which are the only ones that it accepts.
    gate: Option<Arc<tokio::sync::Mutex<mpsc::Receiver<Connection>>>>,
}

impl Endpoint {
    /// Creates an endpoint that listens on an address, and can also open connections. With port 0, the OS
    /// chooses the port.
    ///
    /// # Errors
    /// If the limits are invalid, the address cannot be bound, or there is no tokio runtime.
    pub fn bind(address: SocketAddr, identity: &Identity, limits: &Limits) -> Result<Self, TransportError> {
        let (socket, limits) = quic_config::bind_socket(address, limits)?;
        let own = socket.try_clone().map_err(TransportError::Socket)?;
        let keys = ResetKeys::new(identity, socket.local_addr().map_err(TransportError::Socket)?.port());
        let config = quic_config::endpoint_config(&limits)?;
        let first = limits.receive_window.min(limits.initial_receive_window);
        let accepted = Limits { receive_window: first, ..limits.clone() };
        let server = quic_config::server_config(identity, &accepted, PathKind::Local)?;
        let own_config = keys.configure(config.clone());
        let socket = quic_config::runtime()?.wrap_udp_socket(socket);
        let socket = socket.map_err(|source| TransportError::Bind { address, source })?;
        let inner = quic_config::assemble(socket, own_config, server.clone(), identity, &limits)?;
        let mut endpoint = Self::from_quinn(inner, identity, &limits)?;
        let (link, lanes) = (Arc::clone(&endpoint.link), Arc::clone(&endpoint.lane_registry));
        let template = PeerSocketConfig { socket: own, config, keys, server, limits, link, lanes };
        endpoint.peer_sockets = Some(Arc::new(PeerSockets::new(template)));
        Ok(endpoint)
    }

    /// Creates an endpoint on an ephemeral port, for a process that only opens connections. It supports IPv4
    /// and, if available, IPv6.
    ///
    /// # Errors
    /// If the limits are invalid, no port is available, or there is no tokio runtime.
    pub fn client(identity: &Identity, limits: &Limits) -> Result<Self, TransportError> {
        let (inner, limits) = quic_config::bind_ephemeral_endpoint(identity, limits)?;
        Self::from_quinn(inner, identity, &limits)
    }

    /// Creates a second endpoint that only opens connections, with the same identity, limits and emulated
    /// link. The new endpoint is driven by the current runtime, which may belong to a dedicated thread.
    ///
    /// # Errors
    /// If no port is available, or there is no tokio runtime.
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

    /// Adds roles, retries, framing and traffic counters to a quinn endpoint. The `quic_config` module must
    /// have created that endpoint with the same identity and limits.
    ///
    /// # Errors
    /// If the limits are invalid.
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
            link: EmulatedLink::shared(identity.role()),
            remote_configs,
            lane_dialer: Arc::default(),
            lane_registry: Arc::default(),
            peer_sockets: None,
            outgoing: Arc::default(),
            identity: identity.clone(),
            service: Service::Training,
            dialer: Arc::default(),
            gate: None,
        })
    }

    /// Like [`Self::from_quinn`], for the server side of tunnels.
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

    /// The role in this endpoint's certificate.
    pub fn role(&self) -> Role {
        self.identity.role()
    }

    /// Emulates a link of this bandwidth, which is shared by all peers of the process or, for a server, by
    /// all its workers.
    ///
    /// Each direction gets the full bandwidth. The default, `None`, is unlimited. The setting applies
    /// immediately to all existing and future connections and streams of this endpoint and its clones.
    ///
    /// Frames are then sent and read in pieces of at most 16 KiB, each at the time when the link would have
    /// carried it, and streams take turns. Only this side adds delays. The peer is slowed by waiting for this
    /// side, and by its own limit if it has one. If both sides have a limit, bytes cross both links
    /// concurrently, so the slower link determines the throughput. After an idle period, the first 2 ms worth
    /// of bytes pass without delay.
    ///
    /// The prefix, header and payload of each frame count toward the limit. Handshakes, acknowledgments,
    /// retransmissions and the overhead of QUIC and UDP do not, and amount to about 2% for large frames.
    /// Stream priorities do not affect the order of data that is waiting for the link.
    pub fn set_link_rate(&self, rate: Option<LinkRate>) {
        self.link.set_rate(rate);
    }

    /// Emulates a round-trip time, by delaying everything that this endpoint receives on its streams. Congestion
    /// control does not see the delay.
    pub fn set_link_latency(&self, latency: Option<LinkLatency>) {
        self.link.set_latency(latency);
    }

    /// Sets how many local peers get a dedicated socket and thread. The default is 0. This is intended for
    /// servers with few peers. Once it is enabled, outgoing connections use a different port from the
    /// listening port.
    ///
    /// This has no effect on an endpoint that was not created by `bind`, or on systems other than Linux.
    /// Quinn specifies the destination of every datagram, which macOS and the BSDs reject on a connected
    /// socket (`EISCONN`).
    pub fn set_peer_sockets_max(&self, limit: usize) {
        if cfg!(target_os = "linux")
            && let Some(peer_sockets) = &self.peer_sockets
        {
            peer_sockets.set_limit(limit);
        }
    }

    /// Lets this endpoint accept lanes, and [open](Self::open_lanes) them by this policy. Only the first call has an effect.
    pub fn enable_lanes(&self, policy: LanePolicy) {
        self.lane_dialer.get_or_init(|| LaneDialer::new(policy, &self.identity, &self.limits));
    }

    /// Spreads the large payloads of a connection that this endpoint has opened over several threads, if the policy
    /// calls for that and the connection has no shared memory. This applies to streams that are opened afterward.
    /// Emulated links do not apply to lanes.
    pub async fn open_lanes(&self, connection: &Connection) {
        if let Some(dialer) = self.lane_dialer.get() {
            Box::pin(connection.open_lanes(dialer)).await;
        }
    }

    /// The bound address, including the port that the OS chose.
    ///
    /// # Errors
    /// If the OS cannot report the address.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    /// Waits for the next incoming handshake, or returns `None` once the endpoint is shut down. This method
    /// has no timeout, and is cancel safe.
    ///
    /// Finish each [`Incoming`] in a separate task ([`Incoming::spawn`]), so that a slow handshake does not
    /// block the others.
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
            if let Some(ticket) = LaneTicket::of(&incoming) {
                self.accept_lane(incoming, ticket, open);
                continue;
            }
            if open >= limit {
                tracing::warn!(%address, limit, "rejected a connection: the connection limit is reached");
                incoming.refuse();
                continue;
            }
            if open >= ADDRESS_VALIDATION_THRESHOLD.min(limit / 2 + 1) && incoming.may_retry() {
                // A genuine peer retries automatically, with the token.
                let _ = incoming.retry();
                continue;
            }
            if is_local(address) && incoming.may_retry() && self.open_peer_socket(&incoming, PeerKind::Local)
            {
                let _ = incoming.retry();
                continue;
            }
            self.pin_to_main_socket(address);
            // The handshake now counts as an open connection. If it has already failed, `Incoming::finish`
            // reports the error.
            let inner = match is_local(address) {
                true => incoming.accept(),
                false => incoming.accept_with(Arc::clone(&self.remote_configs.1)),
            };
            return Some(self.incoming(address, Handshake::Started(inner)));
        }
    }

    /// Lanes are optional, so they leave most of the connections to others.
    fn accept_lane(&self, incoming: quinn::Incoming, ticket: LaneTicket, open: usize) {
        let is_welcome = self.lane_dialer.get().is_some() && open < self.limits.connections / 4;
        if !is_welcome || self.lane_registry.find(ticket).is_none() {
            incoming.refuse();
        } else if incoming.may_retry() && self.open_peer_socket(&incoming, PeerKind::Lane) {
            let _ = incoming.retry();
        } else {
            self.peer_sockets
                .iter()
                .for_each(|sockets| sockets.pin_to_main_socket(incoming.remote_address()));
            self.lane_registry.accept(incoming, ticket, &self.remote_configs.1, &self.limits);
        }
    }

    fn incoming(&self, address: SocketAddr, inner: Handshake) -> Incoming {
        let (limits, link) = (self.limits.clone(), Arc::clone(&self.link));
        Incoming {
            inner,
            address,
            limits,
            link,
            runtime: Handle::current(),
            has_peer_socket: false,
            lanes: Arc::clone(&self.lane_registry),
        }
    }

    fn open_peer_socket(&self, incoming: &quinn::Incoming, kind: PeerKind) -> bool {
        let Some(peer_sockets) = &self.peer_sockets else { return false };
        let Ok(mut own) = self.inner.local_addr() else { return false };
        // A peer socket is bound to the specific local address that the peer sends to.
        if let Some(ip) = incoming.local_ip() {
            own.set_ip(ip);
        }
        !own.ip().is_unspecified() && peer_sockets.open(incoming.remote_address(), own, kind)
    }

    /// Records that this peer has a connection on the main socket, so that it never gets a dedicated socket.
    fn pin_to_main_socket(&self, peer: SocketAddr) {
        if let Some(peer_sockets) = self.peer_sockets.as_ref().filter(|_| is_local(peer)) {
            peer_sockets.pin_to_main_socket(peer);
        }
    }

    /// Returns the endpoint for connecting to this address. If that endpoint uses the main socket, the peer
    /// is pinned to the main socket.
    fn outgoing(&self, address: SocketAddr) -> Result<&quinn::Endpoint, TransportError> {
        if let Some(outgoing) = self.outgoing.get() {
            return Ok(outgoing);
        }
        if !self.peer_sockets.as_ref().is_some_and(|peer_sockets| peer_sockets.is_enabled()) {
            self.pin_to_main_socket(address);
            return Ok(&self.inner);
        }
        let (endpoint, _) = quic_config::bind_ephemeral_endpoint(&self.identity, &self.limits)?;
        // If another thread has created an endpoint in the meantime, that endpoint is used instead.
        Ok(self.outgoing.get_or_init(|| endpoint))
    }

    /// Closes every connection, and waits for up to `within` until the peers have been notified.
    ///
    /// Unacknowledged data is lost, so finish streams and wait for replies first.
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
            tracing::debug!(?within, "timed out waiting for connections to close");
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

    /// The connecting side cannot detect the rejection from TLS alone, because in TLS 1.3 its handshake
    /// completes before its certificate is verified.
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
