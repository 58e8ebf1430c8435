//! Reads large datagrams one at a time, which saves about 10 MB of memory in each process.
//!
//! Quinn normally reads and copies a batch of 32 datagrams, then decrypts them, and only then lets the
//! application read them. Large datagrams therefore occupy 32 buffers, and a copy of each.
//! `UnbatchedSocket` lets each datagram be fully processed before the next one is read into the same buffers.
//!
//! On a peer socket, it also drops datagrams from any other sender.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, UdpPoller};

use crate::address::canonical;

/// The minimum size of a datagram that is read individually. For smaller datagrams, the cost per datagram
/// outweighs the cost per byte.
const LARGE_DATAGRAM_BYTES: usize = 16 << 10;
/// The number of consecutive reads without a large datagram after which batched reading resumes.
const SMALL_READS_MAX: u32 = 64;

/// The size of a memory page.
const PAGE_BYTES: usize = 4096;
/// The smallest offset within a page at which a receive buffer is fast to copy into.
///
/// AMD CPUs (Zen 3 and 4) take eight times as long to copy if the destination's page offset is up to 32 bytes
/// greater than the source's. The kernel stores large datagrams at the start of a page, and smaller ones at
/// an offset of up to 64 bytes.
const FAST_PAGE_OFFSET_MIN: usize = 128;

/// A socket whose large datagrams are read one at a time.
#[derive(Debug)]
struct UnbatchedSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    /// The only sender whose datagrams are accepted; `None` accepts all senders.
    peer: Option<SocketAddr>,
    /// Reads since the last large datagram.
    small_reads: AtomicU32,
    /// Set after reading a large datagram, so that another task can consume it before the next read.
    should_yield: AtomicBool,
}

/// Wraps the socket of an endpoint that has few peers. The task that drives the socket yields after each
/// large datagram.
///
/// If the socket is connected to a `peer`, the kernel may still deliver packets that other peers sent just before
/// the socket was connected. These are dropped, because the endpoint does not know their connections and would
/// reset them.
///
/// # Errors
/// If the OS rejects the socket options that quinn needs.
pub(crate) fn wrap_socket(
    runtime: &dyn Runtime,
    socket: UdpSocket,
    peer: Option<SocketAddr>,
) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    Ok(Arc::new(UnbatchedSocket {
        socket: runtime.wrap_udp_socket(socket)?,
        peer: peer.map(canonical),
        small_reads: SMALL_READS_MAX.into(),
        should_yield: AtomicBool::new(false),
    }))
}

/// Moves a buffer that the kernel can copy into quickly to the front, if there is one. Allocators start large
/// blocks 16 bytes into a page, which is a slow offset.
fn move_fast_buffer_first(buffers: &mut [IoSliceMut<'_>]) {
    let is_fast = |buffer: &IoSliceMut<'_>| buffer.as_ptr().addr() % PAGE_BYTES >= FAST_PAGE_OFFSET_MIN;
    if let Some(fast) = buffers.iter().position(is_fast) {
        buffers.swap(0, fast);
    }
}

impl AsyncUdpSocket for UnbatchedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if self.should_yield.swap(false, Ordering::Relaxed) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let small = self.small_reads.load(Ordering::Relaxed);
        let batch_size = if small < SMALL_READS_MAX { 1 } else { buffers.len() };
        move_fast_buffer_first(buffers);
        let received =
            ready!(self.socket.poll_recv(context, &mut buffers[..batch_size], &mut metas[..batch_size]))?;
        let metas = &mut metas[..received];
        // The kernel may have coalesced several datagrams, each of length `stride`.
        let is_large = metas.iter().any(|meta| meta.stride.min(meta.len) >= LARGE_DATAGRAM_BYTES);
        self.small_reads.store(if is_large { 0 } else { small.saturating_add(1) }, Ordering::Relaxed);
        self.should_yield.store(is_large, Ordering::Relaxed);
        if let Some(peer) = self.peer {
            let foreign = metas.iter_mut().filter(|meta| canonical(meta.addr) != peer);
            // Quinn ignores an empty datagram.
            foreign.for_each(|meta| meta.len = 0);
        }
        Poll::Ready(Ok(received))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

// Only Linux reads datagrams in batches.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::future::poll_fn;
    use std::net::Ipv4Addr;

    use quinn::TokioRuntime;
    use quinn::udp::BATCH_SIZE;

    use super::*;

    /// Reads once, and returns the datagrams and the number of times that the read yielded first.
    async fn read(socket: &dyn AsyncUdpSocket) -> (Vec<Vec<u8>>, u32) {
        let mut memory = vec![vec![0; 20_000]; BATCH_SIZE];
        let mut buffers: Vec<_> = memory.iter_mut().map(|buffer| IoSliceMut::new(buffer)).collect();
        let mut metas = [RecvMeta::default(); BATCH_SIZE];
        let mut yields = 0;
        let read = |context: &mut Context<'_>| {
            let read = socket.poll_recv(context, &mut buffers, &mut metas);
            yields += u32::from(read.is_pending());
            read
        };
        let count = poll_fn(read).await.unwrap();
        let lengths = metas[..count].iter().map(|meta| meta.len);
        (lengths.zip(&memory).map(|(len, bytes)| bytes[..len].to_vec()).collect(), yields)
    }

    #[tokio::test]
    async fn large_datagrams_are_read_singly_with_yields() {
        let [own, peer] = [0, 1].map(|_| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        let place = own.local_addr().unwrap();
        own.set_nonblocking(true).unwrap();
        let socket = wrap_socket(&TokioRuntime, own, None).unwrap();
        let send = |len, count| {
            (0..count).for_each(|i| assert_eq!(peer.send_to(&vec![i; len], place).unwrap(), len))
        };
        // Initially, all available small datagrams are read in one batch.
        send(100, 3);
        let (all, yields) = read(&*socket).await;
        // The read may yield once, to wait until the OS reports the socket as readable.
        assert!(all == [vec![0; 100], vec![1; 100], vec![2; 100]] && yields <= 1);
        send(LARGE_DATAGRAM_BYTES, 1);
        assert_eq!(read(&*socket).await.0.len(), 1);
        send(LARGE_DATAGRAM_BYTES, 3);
        for i in 0..3 {
            let (one, yields) = read(&*socket).await;
            assert!(one == [vec![i; LARGE_DATAGRAM_BYTES]] && yields >= 1, "{i} after {yields}");
        }
        // Small datagrams that follow large ones are also read one at a time, but without a forced yield
        // after each.
        for i in 0..SMALL_READS_MAX {
            send(100, 1);
            let (one, yields) = read(&*socket).await;
            assert!(one.len() == 1 && yields <= 2, "{i} after {yields}");
        }
        send(100, 3);
        assert_eq!(read(&*socket).await.0.len(), 3);
    }

    #[test]
    fn buffer_away_from_page_start_is_filled_first() {
        let mut memory = vec![0; 6 * PAGE_BYTES];
        let page = memory.as_ptr().align_offset(PAGE_BYTES);
        let begins = |first: &[IoSliceMut<'_>]| first[0].as_ptr().addr() % PAGE_BYTES;
        let begin_at = |memory: &mut [u8], offsets: [usize; 3]| {
            let mut rest = &mut memory[page..];
            let mut buffers = Vec::new();
            for place in offsets {
                let (one, behind) = rest.split_at_mut(PAGE_BYTES);
                buffers.push(IoSliceMut::new(&mut one[place..]));
                rest = behind;
            }
            move_fast_buffer_first(&mut buffers);
            begins(&buffers)
        };
        for (offsets, first) in
            [([16, 0, 700], 700), ([16, 700, 900], 700), ([900, 700, 16], 900), ([16, 0, 32], 16)]
        {
            assert_eq!(begin_at(&mut memory, offsets), first, "{offsets:?}");
        }
    }

    #[tokio::test]
    async fn peer_socket_drops_datagrams_from_other_senders() {
        let bound = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let (own, peer, stranger) = (bound(), bound(), bound());
        let place = own.local_addr().unwrap();
        own.set_nonblocking(true).unwrap();
        // The socket is unconnected, as a peer socket briefly is while it is being created.
        let socket = wrap_socket(&TokioRuntime, own, Some(peer.local_addr().unwrap())).unwrap();
        for (sender, bytes) in [(&peer, "one"), (&stranger, "lies"), (&peer, "two"), (&stranger, "more lies")]
        {
            sender.send_to(bytes.as_bytes(), place).unwrap();
        }
        let mut received = Vec::new();
        while received.len() < 4 {
            received.extend(read(&*socket).await.0);
        }
        received.retain(|bytes| !bytes.is_empty());
        assert_eq!(received, [b"one", b"two"]);
    }
}
