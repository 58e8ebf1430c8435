//! Reads large datagrams one at a time, so that each stays in a core's caches until its bytes are in place.
//!
//! Quinn reads 32 datagrams at once and copies each. Only then are they decrypted, and only then does the
//! program read their bytes. So a payload of large datagrams passes through memory several times. Read one at
//! a time, each datagram goes all the way before the next one is read over the same buffers.
//!
//! On a peer socket this also drops what anybody but the peer has sent.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, UdpPoller};

use crate::address::canonical;

/// Datagrams of at least this many bytes are read one at a time. Smaller ones cost more by the number than by
/// the byte.
const LARGE_DATAGRAM_BYTES: usize = 16 << 10;
/// After this many reads without a large datagram, all that have come are read at once.
const SMALL_READS_MAX: u32 = 64;

/// Bytes of a page of memory.
const PAGE_BYTES: usize = 4096;
/// Buffers that begin at least this many bytes into a page are fast. Processors of AMD (Zen 3 and 4) take
/// eight times as long to copy bytes to memory that begins up to 32 bytes further into a page than the
/// source. The kernel holds large datagrams from the beginning of a page on, and smaller ones from up to 64
/// bytes behind it.
const FAST_PAGE_OFFSET_MIN: usize = 128;

/// A socket whose large datagrams are read one at a time.
#[derive(Debug)]
struct UnbatchedSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    /// The only peer that is heard; `None` is all.
    peer: Option<SocketAddr>,
    /// Reads since the last large datagram.
    small_reads: AtomicU32,
    /// A large datagram has been read, and another task must take its bytes before the next read.
    should_yield: AtomicBool,
}

impl UnbatchedSocket {
    fn new(socket: Arc<dyn AsyncUdpSocket>, peer: Option<SocketAddr>) -> Arc<Self> {
        Arc::new(Self {
            socket,
            peer,
            small_reads: SMALL_READS_MAX.into(),
            should_yield: AtomicBool::new(false),
        })
    }
}

/// Prepares a socket for an endpoint that has few peers. The task that drives it lets other tasks go on after
/// each large datagram.
///
/// # Errors
/// If the system refuses what quinn asks of it.
pub(crate) fn wrap_socket(runtime: &dyn Runtime, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    Ok(UnbatchedSocket::new(runtime.wrap_udp_socket(socket)?, None))
}

/// The same for a socket that has been connected to this peer. The kernel may still put packets there that
/// other peers had sent just before. They are dropped: the endpoint does not know their connections and would
/// end them.
///
/// # Errors
/// If the system refuses what quinn asks of it.
pub(crate) fn wrap_peer_socket(
    runtime: &dyn Runtime,
    socket: UdpSocket,
    peer: SocketAddr,
) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    Ok(UnbatchedSocket::new(runtime.wrap_udp_socket(socket)?, Some(canonical(peer))))
}

/// Puts a buffer first into which the kernel copies fast, if there is one. Allocators let large blocks begin
/// 16 bytes into a page.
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
        // The kernel may have joined several datagrams. `stride` is the length of each.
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

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::Ipv4Addr;

    use quinn::TokioRuntime;
    use quinn::udp::BATCH_SIZE;

    use super::*;

    /// Reads once. Returns the datagrams, and how often other tasks had their turn before.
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
        let socket = wrap_socket(&TokioRuntime, own).unwrap();
        let send = |len, count| {
            (0..count).for_each(|i| assert_eq!(peer.send_to(&vec![i; len], place).unwrap(), len))
        };
        // Small ones first: all that are there.
        send(100, 3);
        let (all, yields) = read(&*socket).await;
        // The one turn is the wait until the system says that there is something to read.
        assert!(all == [vec![0; 100], vec![1; 100], vec![2; 100]] && yields <= 1);
        send(LARGE_DATAGRAM_BYTES, 1);
        assert_eq!(read(&*socket).await.0.len(), 1);
        send(LARGE_DATAGRAM_BYTES, 3);
        for i in 0..3 {
            let (one, yields) = read(&*socket).await;
            assert!(one == [vec![i; LARGE_DATAGRAM_BYTES]] && yields >= 1, "{i} after {yields}");
        }
        // Small datagrams that come next are read one at a time, too, but other tasks have no turn after
        // each.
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
        // The socket is not connected, as for a moment when one is made.
        let socket = wrap_peer_socket(&TokioRuntime, own, peer.local_addr().unwrap()).unwrap();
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
