//! Configures QUIC: endpoints, sockets and their tuning, in one place.
//!
//! [`Endpoint`](crate::Endpoint) is built from this. So are the benchmark of quinn without Windlass and the
//! simulated network, which need quinn's own types. Everything else uses [`Endpoint`](crate::Endpoint).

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

use crate::error::TransportError;
use crate::identity::Identity;
use crate::limits::{Limits, MTU_MIN, WINDOW_MIN};
use crate::local::one_datagram;
use crate::resets::ResetKeys;
use crate::tls::{self, Service};

/// The round-trip time assumed before the first measurement. With quinn's default, a third of a second, the
/// second packet to a peer that is just starting would go out after a whole second. With this it goes out
/// after 0.1 s.
const INITIAL_RTT: Duration = Duration::from_millis(33);
/// A connecting process that has heard nothing for this long sends a packet. A peer that has been restarted
/// answers then that it does not know the connection. With a quarter of this time a thousand workers that wait
/// on one machine kept its cores busy.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Packets within this machine that are acknowledged together. Within [`LOCAL_ACK_DELAY`] there mostly is an
/// answer that acknowledges them by the way, and nobody is woken for nothing. One packet more than this may
/// be sent at once from the beginning, so that no sender waits for that delay.
const LOCAL_ACK_THRESHOLD: u32 = 20;
/// How long an acknowledgement within this machine may be late. QUIC's default is the same (RFC 9000, section
/// 18.2). 2 ms set a timer and woke a thread in each step, and took 2 % more processor time.
const LOCAL_ACK_DELAY: Duration = Duration::from_millis(25);
/// Bytes kept of one handshake that waits to be accepted. Without 0-RTT it needs a few packets.
const INCOMING_BUFFER: u64 = 64 * 1024;
/// One-way streams that a peer may open: the accepting side's welcome, and its offer of shared memory.
const ONE_WAY_STREAMS: u32 = 2;

/// What peers are told when an endpoint is shut down.
pub(crate) const SHUTTING_DOWN: &[u8] = b"the process is shutting down";

/// Where a peer is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathKind {
    /// On this machine.
    Local,
    /// Anywhere else.
    Remote,
    /// At the other end of a tunnel.
    Tunnel,
}

/// Binds a socket and makes a quinn endpoint. It accepts and connects just as Windlass does with peers on
/// this machine, but without roles, retries, frames and meters.
///
/// # Errors
/// When the limits contradict each other, the address cannot be bound, or there is no tokio runtime.
pub fn endpoint(
    address: SocketAddr,
    identity: &Identity,
    limits: &Limits,
) -> Result<quinn::Endpoint, TransportError> {
    bind_endpoint(address, identity, limits).map(|(endpoint, _)| endpoint)
}

/// As [`endpoint`]. Also returns the limits with the socket buffer that the kernel has granted.
fn bind_endpoint(
    address: SocketAddr,
    identity: &Identity,
    limits: &Limits,
) -> Result<(quinn::Endpoint, Limits), TransportError> {
    let (socket, limits) = bind_socket(address, limits)?;
    let (config, server) = (endpoint_config(&limits)?, server_config(identity, &limits, PathKind::Local)?);
    let socket = one_datagram::wrap_socket(&*runtime()?, socket)
        .map_err(|source| TransportError::Bind { address, source })?;
    Ok((assemble(socket, config, server, identity, &limits)?, limits))
}

/// As [`endpoint`], at any free port, with the limits that were granted. It reaches peers over IPv4 and, if
/// this machine has it, IPv6.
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

/// Binds a socket to this address. Returns it with the limits, in which the socket buffer is what the kernel
/// has granted.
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

/// Makes an endpoint for many peers over a socket that was bound to this address.
pub(crate) fn with_socket(
    socket: UdpSocket,
    address: SocketAddr,
    config: EndpointConfig,
    server: ServerConfig,
    identity: &Identity,
    limits: &Limits,
) -> Result<quinn::Endpoint, TransportError> {
    let wrapped = runtime()?.wrap_udp_socket(socket);
    let socket = wrapped.map_err(|source| TransportError::Bind { address, source })?;
    assemble(socket, config, server, identity, limits)
}

/// As [`endpoint`], over any socket, such as one end of a simulated network. The configuration is that of
/// [`endpoint_config`], or one that draws its random numbers elsewhere. Time is tokio's, also if a test has
/// paused it.
///
/// # Errors
/// When the limits contradict each other, the socket has no address, or there is no tokio runtime.
pub fn with_abstract_socket(
    socket: Arc<dyn AsyncUdpSocket>,
    config: EndpointConfig,
    identity: &Identity,
    limits: &Limits,
) -> Result<quinn::Endpoint, TransportError> {
    limits.check()?;
    assemble(socket, config, server_config(identity, limits, PathKind::Local)?, identity, limits)
}

fn assemble(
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

fn runtime() -> Result<Arc<dyn Runtime>, TransportError> {
    quinn::default_runtime().ok_or(TransportError::NoRuntime)
}

/// The endpoint configuration for these limits, apart from TLS and what concerns single connections.
///
/// # Errors
/// When the limits contradict each other.
pub fn endpoint_config(limits: &Limits) -> Result<EndpointConfig, TransportError> {
    limits.check()?;
    let mut config = EndpointConfig::default();
    // This setting of the *receiver* limits what a peer's MTU discovery can find.
    config.max_udp_payload_size(limits.mtu.max(limits.local_mtu)).map_err(TransportError::tls)?;
    Ok(config)
}

/// As [`endpoint_config`], for the server's end of tunnels. After a restart, it resets the earlier connections.
pub(crate) fn resetting_config(
    identity: &Identity,
    limits: &Limits,
) -> Result<EndpointConfig, TransportError> {
    // No UDP socket has port 0, so these keys are the tunnels' own.
    Ok(ResetKeys::new(identity, 0).configure(endpoint_config(limits)?))
}

/// The configuration that accepts connections over such paths.
pub(crate) fn server_config(
    identity: &Identity,
    limits: &Limits,
    path: PathKind,
) -> Result<ServerConfig, TransportError> {
    let mut config = ServerConfig::with_crypto(Arc::new(tls::server(identity)?));
    config
        .transport_config(Arc::new(transport_config(limits, limits.idle_timeout / 3, path)?))
        .max_incoming(limits.incoming)
        .incoming_buffer_size(INCOMING_BUFFER)
        .incoming_buffer_size_total(INCOMING_BUFFER.saturating_mul(limits.incoming as u64));
    Ok(config)
}

/// The configuration that opens connections over such paths.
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
    // Quinn sends batches of 10 datagrams, and 10 times the MTU must stay below 65,507 bytes (`Limits` checks
    // it). Within a machine one datagram may be as large as such a batch, and each is sent by itself. That is
    // as little work for the kernel, and quinn has a ninth of the packets to make, encrypt and acknowledge.
    // The *initial* MTU stays at 1,200: a larger one fails silently on a path that cannot carry it.
    let mut mtu = MtuDiscoveryConfig::default();
    match path {
        // Within a machine the largest datagrams hardly ever fail, so they are tried first. Quinn does so if
        // half of the range that is left is below the minimum change. Otherwise it would search in a dozen
        // steps, each with tens of thousands of bytes of padding, which the peer reads one by one.
        PathKind::Local => {
            mtu.upper_bound(limits.local_mtu).minimum_change((limits.local_mtu - MTU_MIN) / 2 + 1)
        }
        PathKind::Remote | PathKind::Tunnel => mtu.upper_bound(limits.mtu),
    };
    // Within a machine packets are lost only if a socket's buffer is full. So no window is larger than that.
    let (window_max, stream_window) = match path {
        PathKind::Local => (
            (limits.socket_buffer as u64).max(WINDOW_MIN),
            limits.stream_window.min(limits.local_stream_window),
        ),
        PathKind::Remote | PathKind::Tunnel => (u64::MAX, limits.stream_window),
    };
    let mut config = TransportConfig::default();
    config
        .enable_segmentation_offload(path == PathKind::Remote)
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
    if path == PathKind::Tunnel {
        // A tunnel carries datagrams of any size.
        config.initial_mtu(limits.mtu).min_mtu(limits.mtu).mtu_discovery_config(None);
    }
    if path == PathKind::Local {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(u64::from(limits.local_mtu) * u64::from(LOCAL_ACK_THRESHOLD + 1));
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

/// Makes a second socket at an address of this process, which gets what this peer sends. The kernel allows
/// that only if both sockets ask for it. The first one asks only while this runs, for some microseconds.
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
    // Until it was connected, the socket got what others sent, too. They send it again. What comes even now
    // is dropped when it is read.
    while socket.recv(&mut [0]).is_ok() {}
    Ok(socket)
}

/// From now on a socket from [`connect_peer_socket`] gets nothing, and the endpoint's own gets what this peer sends.
/// The socket is connected to its own address, from which nobody sends.
pub(crate) fn disconnect_peer_socket(socket: &UdpSocket) -> io::Result<()> {
    socket.connect(socket.local_addr()?)
}

/// Makes a UDP socket for addresses like this one. Also returns how many bytes of received datagrams it
/// holds: the kernel may grant only a part of the buffers asked for.
fn new_socket(address: SocketAddr, limits: &Limits) -> io::Result<(Socket, usize)> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() && (address.ip().is_unspecified() || address.ip().to_canonical().is_ipv4()) {
        // [::] means every address of the machine, also those of IPv4.
        socket.set_only_v6(false)?;
    }
    let asked = limits.socket_buffer;
    let buffers = socket.set_recv_buffer_size(asked).and_then(|()| socket.set_send_buffer_size(asked));
    // Linux reports twice as many bytes as it grants. The other half is for its own notes on each datagram
    // (socket(7)).
    let report_factor = if cfg!(target_os = "linux") { 2 } else { 1 };
    let granted = |size: io::Result<usize>| size.map_or(asked, |size| size / report_factor);
    let (receive, send) = (granted(socket.recv_buffer_size()), granted(socket.send_buffer_size()));
    if buffers.is_err() || receive.min(send) < asked {
        tracing::debug!(%address, asked, receive, send, "the kernel gave smaller socket buffers than asked for");
    }
    socket.set_nonblocking(true)?;
    Ok((socket, receive))
}
