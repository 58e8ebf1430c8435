//! Represents a connection to one authenticated peer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quinn::crypto::rustls::HandshakeData;
use rustls::pki_types::CertificateDer;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::address::{canonical, is_local};
use crate::error::{ConnectionLost, DENIED};
use crate::frame::{FrameReceiver, FrameSender, OrderedStream};
use crate::identity::{IdentityError, key_fingerprint, role_of};
use crate::limits::Limits;
use crate::meter::{ConnectionStats, FrameCounters};
use crate::pacing::EmulatedLink;
use crate::priority::Priority;
use crate::role::Role;
use crate::shared_memory::{self, WindowSlot};
use crate::tls::Service;
use crate::write_queue::WriteQueue;

/// How long a worker waits for the shared memory that a server offers.
const SHARED_MEMORY_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to one authenticated peer. Clones share it; it closes when the last clone and stream are
/// dropped.
#[derive(Clone, Debug)]
pub struct Connection {
    inner: quinn::Connection,
    peer: Role,
    peer_key: Arc<str>,
    counters: Arc<FrameCounters>,
    link: Arc<EmulatedLink>,
    write_queue: Arc<WriteQueue>,
    window: WindowSlot,
    has_answered_offer: Arc<AtomicBool>,
    /// Bytes that its socket holds until they are read.
    socket_buffer_bytes: u32,
    /// Whether its peer has a socket and a thread of its own here.
    has_peer_socket: bool,
    is_local: bool,
}

impl Connection {
    /// Translates an address that the peer has announced. A loopback address there means the peer's own node.
    pub fn translate_address(&self, announced: &str) -> String {
        match announced.parse::<SocketAddr>() {
            Ok(address) if address.ip().is_loopback() && !self.is_local => {
                SocketAddr::new(self.remote_address().ip(), address.port()).to_string()
            }
            _ => announced.to_owned(),
        }
    }

    /// `limits` are those of the socket: its `socket_buffer` is what the kernel has granted.
    pub(crate) fn new(
        inner: quinn::Connection,
        link: Arc<EmulatedLink>,
        limits: &Limits,
    ) -> Result<Self, IdentityError> {
        let certificates =
            inner.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
        let certificate = certificates.as_deref().and_then(|chain| chain.first());
        let certificate = certificate.ok_or(IdentityError::NoCertificate)?;
        let (peer, peer_key) = (role_of(certificate)?, key_fingerprint(certificate)?.into());
        let socket_buffer_bytes = u32::try_from(limits.socket_buffer).unwrap_or(u32::MAX);
        let (counters, write_queue, window, has_answered_offer) = Default::default();
        let (is_local, link) = (is_local(inner.remote_address()), link.for_peer(peer));
        Ok(Self {
            inner,
            peer,
            peer_key,
            counters,
            link,
            write_queue,
            window,
            has_answered_offer,
            socket_buffer_bytes,
            has_peer_socket: false,
            is_local,
        })
    }

    /// Notes whether the peer has a socket and a thread of its own here.
    pub(crate) fn with_peer_socket(self, has_peer_socket: bool) -> Self {
        Self { has_peer_socket, ..self }
    }

    /// Tells the connecting side that its certificate has been accepted, and waits until it knows. Otherwise
    /// a program that closes the connection at once would look like a peer that cannot be reached.
    pub(crate) async fn welcome(&self) -> Result<(), ConnectionLost> {
        let mut stream = self.inner.open_uni().await?;
        stream.finish().map_err(|error| ConnectionLost::Failed(error.to_string()))?;
        match stream.stopped().await {
            Err(quinn::StoppedError::ConnectionLost(lost)) => Err(lost.into()),
            _ => Ok(()),
        }
    }

    /// Offers the peer shared memory for large payloads, and waits until it has [answered](Self::accept_shared_memory)
    /// or the connection has ended. The memory holds one of the permits. Emulated links do not apply to it.
    pub async fn offer_shared_memory(self, permits: Arc<Semaphore>) {
        let Ok(mut stream) = self.inner.open_uni().await else { return };
        tokio::select! {
            offered = shared_memory::offer(&mut stream, &self.window, permits) => if let Err(error) = offered {
                tracing::debug!(peer = %self.peer, %error, "could not offer shared memory");
            },
            _ = self.inner.closed() => {}
        }
    }

    /// Accepts the peer's offer if the peer is on this node. Streams that are opened afterward use the shared memory.
    /// After any failure, they use only QUIC.
    pub async fn accept_shared_memory(&self) {
        if self.has_answered_offer.swap(true, Ordering::Relaxed) {
            return;
        }
        let accepted = timeout(SHARED_MEMORY_TIMEOUT, shared_memory::accept(&self.inner, &self.window)).await;
        if let Err(error) = accepted.unwrap_or_else(|elapsed| Err(elapsed.into()))
            && self.is_local
        {
            tracing::info!(peer = %self.peer, %error, "using QUIC instead of shared memory");
        }
    }

    /// The peer's role, by its verified certificate.
    pub fn peer(&self) -> Role {
        self.peer
    }

    /// The fingerprint of the key in the peer's certificate: a SHA-256 hash, in hexadecimal.
    pub fn peer_key(&self) -> &str {
        &self.peer_key
    }

    /// Whether the peer has connected [to the registry](crate::Endpoint::for_registry) of a study.
    pub fn is_for_registry(&self) -> bool {
        let data = self.inner.handshake_data().and_then(|any| any.downcast::<HandshakeData>().ok());
        data.is_some_and(|data| data.protocol == Some(Service::Registry.alpn()))
    }

    /// Closes the connection because its peer is not welcome. If the peer is still connecting, it does not try again.
    pub fn deny(&self, reason: &str) {
        self.inner.close(DENIED, reason.as_bytes());
    }

    /// The peer's present address.
    pub fn remote_address(&self) -> SocketAddr {
        canonical(self.inner.remote_address())
    }

    /// Whether the peer is on this machine, where datagrams are large.
    pub fn is_local(&self) -> bool {
        self.is_local
    }

    /// Bytes that the socket of this connection holds until they are read: what the kernel has granted of
    /// [`Limits::socket_buffer`](crate::Limits::socket_buffer). Other connections of this endpoint may share
    /// the socket. What does not fit is lost and sent again.
    pub fn socket_buffer_bytes(&self) -> u32 {
        self.socket_buffer_bytes
    }

    /// Whether the peer has a socket and a thread of its own here
    /// ([`Endpoint::set_peer_sockets_max`](crate::Endpoint::set_peer_sockets_max)).
    pub fn has_peer_socket(&self) -> bool {
        self.has_peer_socket
    }

    /// Sets how many bytes the peer may send ahead of this connection's readers. It may still send what it
    /// was allowed before. At first the [`Limits`](crate::Limits) say it.
    pub fn set_receive_window(&self, bytes: u32) {
        self.inner.set_receive_window(bytes.into());
    }

    /// Sets how many bytes may be written before the peer has acknowledged them. At first the
    /// [`Limits`](crate::Limits) say it.
    pub fn set_send_window(&self, bytes: u64) {
        self.inner.set_send_window(bytes);
    }

    /// Sets how many streams the peer may have open at once. At first the [`Limits`](crate::Limits) say it.
    pub fn set_streams_max(&self, count: u32) {
        self.inner.set_max_concurrent_bi_streams(count.into());
    }

    /// Opens a stream in both directions. The peer sees it with the first frame sent on it.
    ///
    /// If the peer allows no further stream ([`Limits::streams`](crate::Limits::streams)), this waits until
    /// it does or the connection ends, so put a deadline around it. The future may be dropped.
    ///
    /// # Errors
    /// When the connection has ended.
    pub async fn open_stream(
        &self,
        priority: Priority,
    ) -> Result<(FrameSender, FrameReceiver), ConnectionLost> {
        let (send, receive) = self.inner.open_bi().await?;
        let (sender, receiver) = self.framed(send, receive);
        sender.set_priority(priority);
        Ok((sender, receiver))
    }

    /// The next stream that the peer has opened and sent something on. What is sent back has normal priority.
    ///
    /// This waits until there is one or the connection ends, which takes
    /// [`Limits::idle_timeout`](crate::Limits::idle_timeout) if the peer is gone. The future may be dropped, and the method
    /// called again.
    ///
    /// # Errors
    /// When the connection has ended.
    pub async fn accept_stream(&self) -> Result<(FrameSender, FrameReceiver), ConnectionLost> {
        let (send, receive) = self.inner.accept_bi().await?;
        Ok(self.framed(send, receive))
    }

    fn framed(&self, send: quinn::SendStream, receive: quinn::RecvStream) -> (FrameSender, FrameReceiver) {
        let turns = Arc::clone(&self.write_queue);
        let sender =
            FrameSender::new(send, Arc::clone(&self.counters), Arc::clone(&self.link), turns, &self.window);
        let receive = OrderedStream::new(receive, self.is_local, &self.window);
        (sender, FrameReceiver::new(receive, Arc::clone(&self.counters), Arc::clone(&self.link)))
    }

    /// Whether the connection has ended.
    pub fn is_closed(&self) -> bool {
        self.inner.close_reason().is_some()
    }

    /// Waits for the connection's end, however long the peer lives, and says why it ended. That the peer is
    /// gone is noticed after [`Limits::idle_timeout`](crate::Limits::idle_timeout) at the latest. The future may be dropped,
    /// and the method called again.
    pub async fn closed(&self) -> ConnectionLost {
        self.inner.closed().await.into()
    }

    /// Closes the connection at once and tells the peer why. Only the first 1,000 bytes or so of the reason
    /// are sent. What the peer has not read is lost, so the side that *receives* the last frame should be the
    /// one that closes.
    pub fn close(&self, code: u32, reason: &str) {
        self.inner.close(code.into(), reason.as_bytes());
    }

    /// What the connection has carried so far. It can be read after its end, too.
    pub fn stats(&self) -> ConnectionStats {
        let stats = self.inner.stats();
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (shared_sent, shared_received) =
            self.window.get().map(|window| window.traffic()).unwrap_or_default();
        ConnectionStats {
            wire_sent: stats.udp_tx.bytes + shared_sent,
            wire_received: stats.udp_rx.bytes + shared_received,
            shared_memory: shared_sent + shared_received,
            payload_sent: read(&self.counters.payload_sent),
            payload_received: read(&self.counters.payload_received),
            frames_sent: read(&self.counters.frames_sent),
            frames_received: read(&self.counters.frames_received),
            packets_lost: stats.path.lost_packets,
            packets_sent: stats.path.sent_packets,
            mtu: stats.path.current_mtu,
            round_trip: stats.path.rtt,
            round_trip_min: stats.path.min_rtt,
        }
    }
}
