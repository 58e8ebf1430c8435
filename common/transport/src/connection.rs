//! Represents a QUIC connection to one authenticated peer.
//!
//! A `Connection` opens and accepts streams of frames, which share its traffic counters, emulated link and
//! optional shared memory or lanes. The peer's role always comes from its verified certificate.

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
use crate::identity::{IdentityError, key_fingerprint, role_of, run_of};
use crate::lanes::{LaneDialer, Lanes};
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
    /// The underlying QUIC connection.
    inner: quinn::Connection,
    /// The peer's role, according to its verified certificate.
    peer: Role,
    /// The SHA-256 fingerprint of the peer's public key, in hexadecimal.
    peer_key: Arc<str>,
    /// The run of a study that the peer's certificate names.
    peer_run: Option<u32>,
    /// The frame and payload byte counts of all streams of this connection.
    counters: Arc<FrameCounters>,
    /// The emulated bandwidth limit and latency for this peer.
    link: Arc<EmulatedLink>,
    /// The streams that are waiting for flow-control credit, in the order in which they get it.
    write_queue: Arc<WriteQueue>,
    /// The memory shared with a peer on the same node, once it has been set up.
    window: WindowSlot,
    /// The further connections that carry large payloads on other threads.
    pub(crate) lanes: Arc<Lanes>,
    /// Whether `accept_shared_memory` has already been called.
    has_answered_offer: Arc<AtomicBool>,
    /// The size of the socket's receive buffer.
    socket_buffer_bytes: u32,
    /// Whether this process has a dedicated socket and thread for the peer.
    has_peer_socket: bool,
    /// Whether the peer is on the same node.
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

    /// Wraps an established connection. `limits.socket_buffer` must be the size that the kernel granted for
    /// its socket.
    pub(crate) fn new(
        inner: quinn::Connection,
        link: Arc<EmulatedLink>,
        limits: &Limits,
        has_peer_socket: bool,
    ) -> Result<Self, IdentityError> {
        let certificates =
            inner.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
        let certificate = certificates.as_deref().and_then(|chain| chain.first());
        let certificate = certificate.ok_or(IdentityError::NoCertificate)?;
        let (peer, peer_key) = (role_of(certificate)?, key_fingerprint(certificate)?.into());
        let socket_buffer_bytes = u32::try_from(limits.socket_buffer).unwrap_or(u32::MAX);
        let (write_queue, window, has_answered_offer) = Default::default();
        let counters = Arc::<FrameCounters>::default();
        let (is_local, link) = (is_local(inner.remote_address()), link.for_peer(peer));
        Ok(Self {
            lanes: Lanes::new(&inner, &counters, limits),
            inner,
            peer,
            peer_key,
            peer_run: run_of(certificate),
            counters,
            link,
            write_queue,
            window,
            has_answered_offer,
            socket_buffer_bytes,
            has_peer_socket,
            is_local,
        })
    }

    /// Notifies the connecting side that its certificate was accepted, and waits for the acknowledgment.
    /// Without the wait, a program that closes the connection immediately would appear to be unreachable.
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

    /// Whether the connection has shared memory.
    pub fn has_shared_memory(&self) -> bool {
        self.window.get().is_some()
    }

    pub(crate) async fn open_lanes(&self, dialer: &LaneDialer) {
        if self.window.get().is_none() {
            let count = dialer.policy.lanes(self.is_local, self.stats().round_trip_min);
            dialer.open(&self.lanes, self.peer, count).await;
        }
    }

    /// The peer's role, according to its verified certificate.
    pub fn peer(&self) -> Role {
        self.peer
    }

    /// The fingerprint of the key in the peer's certificate: a SHA-256 hash, in hexadecimal.
    pub fn peer_key(&self) -> &str {
        &self.peer_key
    }

    /// The number of the study's run in which the peer's certificate allows it to train.
    pub fn peer_run(&self) -> Option<u32> {
        self.peer_run
    }

    /// Whether the peer has connected [to the registry](crate::Endpoint::for_registry) of a study.
    pub fn is_for_registry(&self) -> bool {
        let data = self.inner.handshake_data().and_then(|any| any.downcast::<HandshakeData>().ok());
        data.is_some_and(|data| data.protocol == Some(Service::Registry.alpn()))
    }

    /// Closes the connection because the peer is denied access. A peer that is still connecting does not
    /// retry.
    pub fn deny(&self, reason: &str) {
        self.inner.close(DENIED, reason.as_bytes());
    }

    /// The peer's current address.
    pub fn remote_address(&self) -> SocketAddr {
        canonical(self.inner.remote_address())
    }

    /// Whether the peer is on this machine, where datagrams are large.
    pub fn is_local(&self) -> bool {
        self.is_local
    }

    /// The size of the socket's receive buffer, which is as much of
    /// [`Limits::socket_buffer`](crate::Limits::socket_buffer) as the kernel granted. Other connections of
    /// this endpoint may share the socket. Packets that do not fit are dropped and retransmitted.
    pub fn socket_buffer_bytes(&self) -> u32 {
        self.socket_buffer_bytes
    }

    /// Whether this process has a dedicated socket and thread for the peer (see
    /// [`Endpoint::set_peer_sockets_max`](crate::Endpoint::set_peer_sockets_max)).
    pub fn has_peer_socket(&self) -> bool {
        self.has_peer_socket
    }

    /// Sets how many bytes the peer may send ahead of this connection's readers. Credit that was already
    /// granted remains valid. The initial value comes from [`Limits`](crate::Limits).
    pub fn set_receive_window(&self, bytes: u32) {
        self.inner.set_receive_window(bytes.into());
        self.lanes.set_receive_window(bytes);
    }

    /// Sets how many bytes may be written before the peer has acknowledged them. The initial value comes from
    /// [`Limits`](crate::Limits).
    pub fn set_send_window(&self, bytes: u64) {
        self.inner.set_send_window(bytes);
        self.lanes.set_send_window(bytes);
    }

    /// Sets how many streams the peer may have open concurrently. The initial value comes from
    /// [`Limits`](crate::Limits).
    pub fn set_streams_max(&self, count: u32) {
        self.inner.set_max_concurrent_bi_streams(count.into());
    }

    /// Opens a bidirectional stream. The peer learns of the stream when the first frame is sent on it.
    ///
    /// If the peer's stream limit ([`Limits::streams`](crate::Limits::streams)) is reached, this waits until
    /// a stream is available or the connection closes, so callers should apply a timeout. This method is
    /// cancel safe.
    ///
    /// # Errors
    /// If the connection is closed.
    pub async fn open_stream(
        &self,
        priority: Priority,
    ) -> Result<(FrameSender, FrameReceiver), ConnectionLost> {
        let (send, receive) = self.inner.open_bi().await?;
        let (sender, receiver) = self.framed(send, receive);
        sender.set_priority(priority);
        Ok((sender, receiver))
    }

    /// Accepts the next stream that the peer has opened and written to. Replies on the stream have normal
    /// priority.
    ///
    /// This waits until a stream arrives or the connection closes, which takes
    /// [`Limits::idle_timeout`](crate::Limits::idle_timeout) if the peer has died. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// If the connection is closed.
    pub async fn accept_stream(&self) -> Result<(FrameSender, FrameReceiver), ConnectionLost> {
        let (send, receive) = self.inner.accept_bi().await?;
        Ok(self.framed(send, receive))
    }

    fn framed(&self, send: quinn::SendStream, receive: quinn::RecvStream) -> (FrameSender, FrameReceiver) {
        let turns = Arc::clone(&self.write_queue);
        let sender = FrameSender::new(
            send,
            Arc::clone(&self.counters),
            Arc::clone(&self.link),
            turns,
            &self.window,
            &self.lanes,
        );
        let receive = OrderedStream::new(receive, self.is_local, &self.window, &self.lanes);
        (
            sender,
            FrameReceiver::new(receive, Arc::clone(&self.counters), Arc::clone(&self.link), &self.window),
        )
    }

    /// Whether the connection has ended.
    pub fn is_closed(&self) -> bool {
        self.inner.close_reason().is_some()
    }

    /// Waits until the connection closes, and returns the reason. There is no timeout while the peer is
    /// alive, and a dead peer is detected within [`Limits::idle_timeout`](crate::Limits::idle_timeout). This
    /// method is cancel safe.
    pub async fn closed(&self) -> ConnectionLost {
        self.inner.closed().await.into()
    }

    /// Closes the connection immediately, and sends the peer the reason, truncated to about 1,000 bytes. Data
    /// that the peer has not read is lost, so the side that *receives* the last frame should be the one to
    /// close.
    pub fn close(&self, code: u32, reason: &str) {
        self.inner.close(code.into(), reason.as_bytes());
    }

    /// The connection's traffic statistics, which remain available after it closes.
    pub fn stats(&self) -> ConnectionStats {
        let (mut stats, mut lanes) = (self.inner.stats(), 0);
        for lane in self.lanes.connections().map(quinn::Connection::stats) {
            lanes += lane.udp_tx.bytes + lane.udp_rx.bytes;
            stats.udp_tx.bytes += lane.udp_tx.bytes;
            stats.udp_rx.bytes += lane.udp_rx.bytes;
            stats.path.lost_packets += lane.path.lost_packets;
            stats.path.sent_packets += lane.path.sent_packets;
        }
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (shared_sent, shared_received) =
            self.window.get().map(|window| window.traffic()).unwrap_or_default();
        ConnectionStats {
            wire_sent: stats.udp_tx.bytes + shared_sent,
            wire_received: stats.udp_rx.bytes + shared_received,
            shared_memory: shared_sent + shared_received,
            lanes,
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
