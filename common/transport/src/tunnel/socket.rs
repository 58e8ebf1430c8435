//! Presents the queues of tunnels to quinn as a UDP socket.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{QUEUE_MAX, QueuedDatagram, ReceivedDatagram};

/// A socket with one tunnel to each peer. Like a network, it drops what it cannot deliver.
#[derive(Debug)]
pub(super) struct TunnelSocket {
    /// The queue of outgoing datagrams for each tunnel, keyed by the peer's synthetic address.
    routes: Mutex<HashMap<SocketAddr, mpsc::Sender<QueuedDatagram>>>,
    /// The datagrams received from all tunnels, each with its sender's address.
    incoming: Mutex<mpsc::Receiver<ReceivedDatagram>>,
}

impl TunnelSocket {
    /// Returns the socket, and the queue for the datagrams that it receives.
    pub(super) fn new() -> (Arc<Self>, mpsc::Sender<ReceivedDatagram>) {
        let (sender, incoming) = mpsc::channel(QUEUE_MAX);
        (Arc::new(Self { routes: Mutex::default(), incoming: incoming.into() }), sender)
    }

    /// Creates the queue of outgoing datagrams for this peer, and closes the peer's previous queue.
    pub(super) fn route(&self, peer: SocketAddr) -> mpsc::Receiver<QueuedDatagram> {
        let (sender, outgoing) = mpsc::channel(QUEUE_MAX);
        let mut routes = self.routes.lock();
        routes.retain(|_, sender| !sender.is_closed());
        routes.insert(peer, sender);
        outgoing
    }
}

impl AsyncUdpSocket for TunnelSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if let Some(Ok(permit)) = self.routes.lock().get(&transmit.destination).map(mpsc::Sender::try_reserve)
        {
            permit.send((Instant::now(), Bytes::copy_from_slice(transmit.contents)));
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Some((addr, datagram)) = ready!(self.incoming.lock().poll_recv(cx)) else { return Poll::Pending };
        let len = datagram.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&datagram[..len]);
        meta[0] = RecvMeta { addr, len, stride: len.max(1), ecn: None, dst_ip: None };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv6Addr::UNSPECIFIED, 0).into())
    }
}

/// A poller that is always ready, since a tunnel socket drops datagrams instead of blocking.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
