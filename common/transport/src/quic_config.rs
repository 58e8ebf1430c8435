//! Creates and tunes QUIC endpoints and their sockets, with separate settings for local, remote and tunneled
//! peers.
//!
//! [`Endpoint`](crate::Endpoint) is built on this module. The benchmark of bare quinn and the simulated
//! network also use it directly, because they need quinn's own types. All other code uses
//! [`Endpoint`](crate::Endpoint).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

pub use quinn;

use quinn::congestion::CubicConfig;
use quinn::{
    AckFrequencyConfig, AsyncUdpSocket, ClientConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    Runtime, ServerConfig, TransportConfig, VarInt,
};
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};

use crate::address::loopback_payload_max;
use crate::error::TransportError;
use crate::identity::Identity;
use crate::limits::{Limits, MTU_MIN, WINDOW_MIN};
use crate::local::one_datagram;
use crate::resets::ResetKeys;
use crate::tls::{self, Service};

/// The round-trip time assumed before the first measurement. With this value, the first packet to a peer that
/// is still starting is retransmitted after 0.1 s. With quinn's default of a third of a second, that would
/// take a whole second.
const INITIAL_RTT: Duration = Duration::from_millis(33);
/// The idle time after which the connecting side sends a keep-alive. A restarted peer responds by resetting
/// the connection. With a quarter of this interval, a thousand waiting workers on one machine kept its cores
/// busy.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of packets that are acknowledged together on local connections. A reply usually follows within
/// [`LOCAL_ACK_DELAY`] and carries the acknowledgment, which avoids a needless wakeup. The initial congestion
/// window is one packet larger than this, so that a sender never waits for that delay.
const LOCAL_ACK_THRESHOLD: u32 = 20;
/// The maximum acknowledgment delay on local connections, which equals QUIC's default (RFC 9000, section
/// 18.2). A delay of 2 ms set a timer and woke a thread in every step, which cost 2% more CPU time.
const LOCAL_ACK_DELAY: Duration = Duration::from_millis(25);
/// The maximum number of bytes buffered for a handshake that is waiting to be accepted. Without 0-RTT, a
/// handshake needs only a few packets.
const INCOMING_BUFFER: u64 = 64 * 1024;
/// The number of unidirectional streams that a peer may open: one for the accepting side's welcome, and one
/// for its offer of shared memory.
const ONE_WAY_STREAMS: u32 = 2;
/// The number of streams that can use a lane at once. Further streams send their payloads on the main connection.
const LANE_STREAMS: u32 = 256;

/// The close reason that peers receive when an endpoint shuts down.
pub(crate) const SHUTTING_DOWN: &[u8] = b"the process is shutting down";

/// The kind of network path to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathKind {
    /// The peer is on this node.
    Local,
    /// The peer is on another node, and is reached directly.
    Remote,
    /// The peer is reached through a tunnel.
    Tunnel,
    /// The connection is one of `count` lanes, which divide the windows of a remote peer.
    Lane { count: u8 },
}

/// Binds a socket and creates a bare quinn endpoint. The endpoint has the settings that Windlass uses for
/// local peers, but no roles, retries, framing or traffic counters.
///
/// # Errors
/// If the limits are invalid, the address cannot be bound, or there is no tokio runtime.
pub fn endpoint(
    address: SocketAddr,
    identity: &Identity,
    limits: &Limits,
) -> Result<quinn::Endpoint, TransportError> {
    bind_endpoint(address, identity, limits).map(|(endpoint, _)| endpoint)
}

/// Like [`endpoint`], but also returns the limits, with `socket_buffer` set to the size that the kernel
/// granted.
fn bind_endpoint(
    address: SocketAddr,
    identity: &Identity,
    limits: &Limits,
) -> Result<(quinn::Endpoint, Limits), TransportError> {
    let (socket, limits) = bind_socket(address, limits)?;
    let (config, server) = (endpoint_config(&limits)?, server_config(identity, &limits, PathKind::Local)?);
    let socket = one_datagram::wrap_socket(&*runtime()?, socket, None)
        .map_err(|source| TransportError::Bind { address, source })?;
    Ok((assemble(socket, config, server, identity, &limits)?, limits))
}

/// Like [`endpoint`], but binds an ephemeral port and also returns the granted limits. The endpoint supports
/// IPv4 and, if available, IPv6.
pub(crate) fn bind_ephemeral_endpoint(
    identity: &Identity,
    limits: &Limits,
) -> Result<(quinn::Endpoint, Limits), TransportError> {
    match bind_endpoint((Ipv6Addr::UNSPECIFIED, 0).into(), identity, limits) {
        Err(TransportError::Bind { .. }) => {
            bind_endpoint((Ipv4Addr::UNSPECIFIED, 0).into(), identity, limits)
        }
        done => done,
    }
}

/// Binds a socket to this address. Also returns the limits, with `socket_buffer` set to the size that the
/// kernel granted.
pub(crate) fn bind_socket(
    address: SocketAddr,
    limits: &Limits,
) -> Result<(UdpSocket, Limits), TransportError> {
    let bind = || -> io::Result<(UdpSocket, Limits)> {
        let (socket, socket_buffer) = new_socket(address, limits)?;
        socket.bind(&SockAddr::from(address))?;
        Ok((socket.into(), Limits { socket_buffer, ..limits.clone() }))
    };
    bind().map_err(|source| TransportError::Bind { address, source })
}

/// Like [`endpoint`], but on any kind of socket, such as one end of a simulated network. `config` should come
/// from [`endpoint_config`], optionally with a different source of randomness. The endpoint uses tokio's
/// clock, even if a test has paused it.
///
/// # Errors
/// If the limits are invalid, the socket has no address, or there is no tokio runtime.
pub fn with_abstract_socket(
    socket: Arc<dyn AsyncUdpSocket>,
    config: EndpointConfig,
    identity: &Identity,
    limits: &Limits,
) -> Result<quinn::Endpoint, TransportError> {
    limits.check()?;
    assemble(socket, config, server_config(identity, limits, PathKind::Local)?, identity, limits)
}

pub(crate) fn assemble(
    socket: Arc<dyn AsyncUdpSocket>,
    config: EndpointConfig,
    server: ServerConfig,
    identity: &Identity,
    limits: &Limits,
) -> Result<quinn::Endpoint, TransportError> {
    let mut endpoint = quinn::Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime()?)
        .map_err(TransportError::Socket)?;
    endpoint.set_default_client_config(client_config(identity, limits, PathKind::Local, Service::Training)?);
    Ok(endpoint)
}

pub(crate) fn runtime() -> Result<Arc<dyn Runtime>, TransportError> {
    quinn::default_runtime().ok_or(TransportError::NoRuntime)
}

/// The endpoint configuration for these limits, excluding TLS and per-connection settings.
///
/// # Errors
/// If the limits are invalid.
pub fn endpoint_config(limits: &Limits) -> Result<EndpointConfig, TransportError> {
    limits.check()?;
    let mut config = EndpointConfig::default();
    // This setting of the *receiver* limits what a peer's MTU discovery can find.
    config.max_udp_payload_size(limits.mtu.max(limits.local_mtu)).map_err(TransportError::tls)?;
    Ok(config)
}

/// Like [`endpoint_config`], for the server side of tunnels. After a restart, the endpoint resets the
/// previous process's connections.
pub(crate) fn resetting_config(
    identity: &Identity,
    limits: &Limits,
) -> Result<EndpointConfig, TransportError> {
    // No UDP socket has port 0, so these keys are unique to tunnels.
    Ok(ResetKeys::new(identity, 0).configure(endpoint_config(limits)?))
}

/// The configuration for accepting connections over this kind of path.
pub(crate) fn server_config(
    identity: &Identity,
    limits: &Limits,
    path: PathKind,
) -> Result<ServerConfig, TransportError> {
    let mut config = ServerConfig::with_crypto(Arc::new(tls::server(identity)?));
    config
        .max_incoming(limits.incoming)
        .incoming_buffer_size(INCOMING_BUFFER)
        .incoming_buffer_size_total(INCOMING_BUFFER.saturating_mul(limits.incoming as u64));
    with_path(&config, limits, path)
}

/// Adapts a configuration for accepting connections to this kind of path.
pub(crate) fn with_path(
    config: &ServerConfig,
    limits: &Limits,
    path: PathKind,
) -> Result<ServerConfig, TransportError> {
    let mut config = config.clone();
    config.transport_config(Arc::new(transport_config(limits, limits.idle_timeout / 3, path)?));
    Ok(config)
}

/// The configuration for opening connections over this kind of path.
pub(crate) fn client_config(
    identity: &Identity,
    limits: &Limits,
    path: PathKind,
    service: Service,
) -> Result<ClientConfig, TransportError> {
    let mut config = ClientConfig::new(Arc::new(tls::client(identity, service)?));
    let keep_alive = KEEP_ALIVE_INTERVAL.min(limits.idle_timeout / 3);
    config.transport_config(Arc::new(transport_config(limits, keep_alive, path)?));
    Ok(config)
}

fn transport_config(
    limits: &Limits,
    keep_alive: Duration,
    path: PathKind,
) -> Result<TransportConfig, TransportError> {
    // Quinn sends batches of 10 datagrams, so 10 times the MTU must stay below 65,507 bytes, which `Limits`
    // checks. Within a node, a single datagram can be as large as a whole batch, and is sent individually.
    // That costs the kernel no more work, and leaves quinn a ninth as many packets to build, encrypt and
    // acknowledge. The *initial* MTU stays at 1,200, because a larger one fails silently on a path that
    // cannot carry it.
    let mut mtu = MtuDiscoveryConfig::default();
    let local_mtu = limits.local_mtu.min(loopback_payload_max()).max(MTU_MIN);
    match path {
        // Within a node, the largest MTU almost always works, so it is probed first. Quinn does that if half
        // of the remaining range is below the minimum change. Otherwise, its search would take a dozen
        // probes, each with tens of thousands of padding bytes that the peer parses one at a time.
        PathKind::Local => mtu.upper_bound(local_mtu).minimum_change((local_mtu - MTU_MIN) / 2 + 1),
        PathKind::Remote | PathKind::Tunnel | PathKind::Lane { .. } => mtu.upper_bound(limits.mtu),
    };
    // Within a node, packets are lost only when a socket buffer overflows, so the receive windows are capped
    // at the buffer size.
    let (window_max, stream_window) = match path {
        PathKind::Local => (
            (limits.socket_buffer as u64).max(WINDOW_MIN),
            limits.stream_window.min(limits.local_stream_window),
        ),
        PathKind::Remote | PathKind::Tunnel | PathKind::Lane { .. } => (u64::MAX, limits.stream_window),
    };
    let mut config = TransportConfig::default();
    config
        .enable_segmentation_offload(matches!(path, PathKind::Remote | PathKind::Lane { .. }))
        .mtu_discovery_config(Some(mtu))
        .stream_receive_window(varint(stream_window.min(window_max))?)
        .receive_window(varint(limits.receive_window.min(window_max))?)
        .send_window(limits.send_window)
        .max_concurrent_bidi_streams(limits.streams.into())
        .max_concurrent_uni_streams(ONE_WAY_STREAMS.into())
        .datagram_receive_buffer_size(None)
        .max_idle_timeout(Some(IdleTimeout::try_from(limits.idle_timeout).map_err(TransportError::tls)?))
        .keep_alive_interval(Some(keep_alive))
        .initial_rtt(INITIAL_RTT);
    config.congestion_controller_factory(limits.congestion_control.factory());
    if let PathKind::Lane { count } = path {
        let count = u64::from(count);
        config
            .stream_receive_window(varint(limits.stream_window / count)?)
            .receive_window(varint(limits.receive_window / count)?)
            .max_concurrent_bidi_streams(1u32.into())
            .max_concurrent_uni_streams(LANE_STREAMS.into());
    }
    if path == PathKind::Tunnel {
        // A tunnel carries datagrams of any size.
        config.initial_mtu(limits.mtu).min_mtu(limits.mtu).mtu_discovery_config(None);
    }
    if path == PathKind::Local {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(u64::from(local_mtu) * u64::from(LOCAL_ACK_THRESHOLD + 1));
        let mut ack_frequency = AckFrequencyConfig::default();
        ack_frequency
            .ack_eliciting_threshold(LOCAL_ACK_THRESHOLD.into())
            .max_ack_delay(Some(LOCAL_ACK_DELAY));
        config.ack_frequency_config(Some(ack_frequency)).congestion_controller_factory(Arc::new(cubic));
    }
    Ok(config)
}

fn varint(value: u64) -> Result<VarInt, TransportError> {
    VarInt::from_u64(value).map_err(TransportError::tls)
}

/// Creates a second socket on the main socket's address, which receives this peer's packets. The kernel
/// allows that only if both sockets set `SO_REUSEADDR`. The main socket sets it only for a few microseconds
/// during this call.
pub(crate) fn connect_peer_socket(
    main_socket: &UdpSocket,
    own: SocketAddr,
    peer: SocketAddr,
    limits: &Limits,
) -> io::Result<UdpSocket> {
    let ((socket, _), main_socket) = (new_socket(own, limits)?, SockRef::from(main_socket));
    main_socket.set_reuse_address(true)?;
    let bound = socket.set_reuse_address(true).and_then(|()| socket.bind(&SockAddr::from(own)));
    main_socket.set_reuse_address(false)?;
    bound?;
    socket.connect(&SockAddr::from(peer))?;
    let socket = UdpSocket::from(socket);
    // Discard the packets that arrived before the socket was connected, which may be from other peers and
    // will be retransmitted. Stray packets that arrive later are dropped when they are read.
    while socket.recv(&mut [0]).is_ok() {}
    Ok(socket)
}

/// Stops a socket from [`connect_peer_socket`] from receiving, so that the peer's packets go to the main
/// socket again. This works by connecting the socket to its own address, from which it receives no packets.
pub(crate) fn disconnect_peer_socket(socket: &UdpSocket) -> io::Result<()> {
    socket.connect(socket.local_addr()?)
}

/// Creates a UDP socket for the address family of `address`. Also returns the size of its receive buffer in
/// bytes, since the kernel may grant less than requested.
fn new_socket(address: SocketAddr, limits: &Limits) -> io::Result<(Socket, usize)> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() && (address.ip().is_unspecified() || address.ip().to_canonical().is_ipv4()) {
        // `[::]` should cover every address of the machine, including IPv4 addresses.
        socket.set_only_v6(false)?;
    }
    let asked = limits.socket_buffer;
    let buffers = socket.set_recv_buffer_size(asked).and_then(|()| socket.set_send_buffer_size(asked));
    // Linux reports twice the granted size. The other half is for its per-datagram bookkeeping (socket(7)).
    let report_factor = if cfg!(target_os = "linux") { 2 } else { 1 };
    let granted = |size: io::Result<usize>| size.map_or(asked, |size| size / report_factor);
    let (receive, send) = (granted(socket.recv_buffer_size()), granted(socket.send_buffer_size()));
    if buffers.is_err() || receive.min(send) < asked {
        tracing::debug!(%address, asked, receive, send, "the kernel gave smaller socket buffers than asked for");
    }
    socket.set_nonblocking(true)?;
    Ok((socket, receive))
}
