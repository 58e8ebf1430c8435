//! An in-memory network with seeded loss, duplication, reordering and outages, driven by tokio's clock.
//!
//! A link preserves the order of its datagrams unless it reorders one deliberately. Independent random delays
//! would reorder them constantly, which QUIC would mistake for loss.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_transport::quic_config::quinn::udp::{RecvMeta, Transmit};
use windlass_transport::quic_config::quinn::{AsyncUdpSocket, UdpPoller};

/// The maximum number of datagrams that quinn may send in one call, as on Linux.
const SEGMENTS_MAX: usize = 10;
/// The size of a socket's receive buffer, in bytes. Datagrams that do not fit are dropped.
const INBOX_BYTES: usize = 4 << 20;

/// The faults and delays of the simulated links. Probabilities range from 0 to 1.
#[derive(Clone, Debug)]
pub(crate) struct Conditions {
    /// The probability that a datagram is dropped.
    pub(crate) loss: f64,
    /// The probability that a datagram is delivered twice.
    pub(crate) duplication: f64,
    /// The probability that a datagram is delayed, so that later ones overtake it.
    pub(crate) reordering: f64,
    pub(crate) reorder_delay: Duration,
    /// The minimum and maximum one-way latency.
    pub(crate) delay: (Duration, Duration),
    /// The intervals in which all datagrams are dropped, as start and end times since the network started.
    pub(crate) outages: Vec<(Duration, Duration)>,
    /// A shared link that limits bandwidth, or `None` for unlimited bandwidth.
    pub(crate) bottleneck: Option<Bottleneck>,
}

/// An Ethernet link that all datagrams to port 1 share, and another for those from it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bottleneck {
    pub(crate) bits_per_s: f64,
    /// A datagram that would wait longer than this is dropped.
    pub(crate) queue: Duration,
}

impl Bottleneck {
    const PAYLOAD_MAX: usize = 1472;
    const HEADERS: usize = 28;

    /// Returns a datagram's queuing and transmission delay, or `None` if it is dropped. The link is busy
    /// until `free_at`.
    fn pass(self, bytes: usize, now: Instant, free_at: &mut Instant) -> Option<Duration> {
        if bytes > Self::PAYLOAD_MAX || *free_at > now + self.queue {
            return None;
        }
        let sending = Duration::from_secs_f64(8.0 * (bytes + Self::HEADERS) as f64 / self.bits_per_s);
        *free_at = now.max(*free_at) + sending;
        Some(*free_at - now)
    }
}

impl Conditions {
    pub(crate) fn fault_free() -> Self {
        let delay = Duration::from_millis(5);
        Self {
            loss: 0.0,
            duplication: 0.0,
            reordering: 0.0,
            reorder_delay: Duration::ZERO,
            delay: (delay, delay),
            outages: Vec::new(),
            bottleneck: None,
        }
    }
}

/// The outcome that the network chose for a datagram when it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeliveryOutcome {
    Delivered,
    Lost,
    Duplicated,
    Delayed,
    LostInOutage,
}

/// The record of a sent datagram: the microseconds since the network started, the source and destination
/// ports, and the size of the UDP payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SentDatagram {
    pub(crate) at_us: u128,
    pub(crate) from: u16,
    pub(crate) to: u16,
    pub(crate) bytes: usize,
    pub(crate) outcome: DeliveryOutcome,
}

/// The simulated network, with all its links and sockets. Each pair of addresses has a link in each
/// direction, created on first use.
pub(crate) struct Network {
    seed: u64,
    conditions: Conditions,
    started_at: Instant,
    state: Mutex<State>,
    /// Wakes the delivery task when a datagram is sent.
    posted: Notify,
}

/// The mutable state of the simulated network.
#[derive(Default)]
struct State {
    /// The links, keyed by source and destination address.
    links: BTreeMap<(SocketAddr, SocketAddr), Link>,
    /// The receive buffer of each socket, by address.
    inboxes: BTreeMap<SocketAddr, Inbox>,
    /// The undelivered datagrams, ordered by delivery time and then by the order in which they were sent.
    in_flight: BTreeMap<(Instant, u64), Datagram>,
    /// The number of datagrams scheduled so far, which breaks ties in `in_flight`.
    posted: u64,
    /// A record of every datagram sent, including lost ones.
    sent: Vec<SentDatagram>,
    /// The number of times that a datagram overtook a delayed one.
    reordered: u64,
    /// When each direction of the bottleneck becomes free. The key is true for the direction toward port 1.
    free_at: BTreeMap<bool, Instant>,
}

/// One direction of the path between two addresses.
struct Link {
    rng: Rng,
    /// The delivery time of the last datagram that was not delayed for reordering.
    last: Instant,
    /// The delivery time of the last delayed datagram, until another one overtakes it.
    held_until: Option<Instant>,
}

#[derive(Clone)]
struct Datagram {
    from: SocketAddr,
    to: SocketAddr,
    bytes: Vec<u8>,
}

/// The receive buffer of a simulated socket.
#[derive(Default)]
struct Inbox {
    datagrams: VecDeque<Datagram>,
    /// The total size of the queued datagrams.
    bytes: usize,
    /// Wakes the task that is waiting for a datagram.
    reader: Option<Waker>,
}

impl Network {
    /// Starts the network's clock, and spawns the delivery task on the current runtime.
    pub(crate) fn start(seed: u64, conditions: Conditions) -> Arc<Self> {
        let network = Arc::new(Self {
            seed,
            conditions,
            started_at: Instant::now(),
            state: Mutex::default(),
            posted: Notify::new(),
        });
        tokio::spawn(deliver(Arc::clone(&network)));
        network
    }

    pub(crate) fn socket(self: &Arc<Self>, address: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
        self.state().inboxes.insert(address, Inbox::default());
        Arc::new(Socket { network: Arc::clone(self), address })
    }

    /// Returns the microseconds since the network started.
    pub(crate) fn now_us(&self) -> u128 {
        self.started_at.elapsed().as_micros()
    }

    /// Returns the record of every datagram sent so far.
    pub(crate) fn sent(&self) -> Vec<SentDatagram> {
        self.state().sent.clone()
    }

    /// Returns how many times a datagram overtook an earlier one.
    pub(crate) fn reordered(&self) -> u64 {
        self.state().reordered
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn is_down(&self, at: Instant) -> bool {
        let at = at - self.started_at;
        self.conditions.outages.iter().any(|(from, to)| (*from..*to).contains(&at))
    }

    /// Chooses a datagram's outcome and schedules its delivery. Every datagram consumes the same number of
    /// random draws, regardless of its outcome.
    fn send(&self, datagram: Datagram) {
        let now = Instant::now();
        let conditions = &self.conditions;
        let (from, to, bytes) = (datagram.from.port(), datagram.to.port(), datagram.bytes.len());
        let mut state = self.state();
        let queued = conditions.bottleneck.map_or(Some(Duration::ZERO), |bottleneck| {
            bottleneck.pass(bytes, now, state.free_at.entry(to == 1).or_insert(now))
        });
        let link = state.links.entry((datagram.from, datagram.to)).or_insert_with(|| {
            let link = u64::from(from) << 16 | u64::from(to);
            Link { rng: Rng::new(self.seed, RngPurpose::Link { link }), last: now, held_until: None }
        });
        let draw: [f64; 4] = std::array::from_fn(|_| link.rng.unit());
        let (delay_min, delay_max) = conditions.delay;
        let mut due =
            (now + queued.unwrap_or_default() + delay_min + (delay_max - delay_min).mul_f64(draw[3]))
                .max(link.last);
        let mut overtakes = false;
        let outcome = if self.is_down(now) {
            DeliveryOutcome::LostInOutage
        } else if draw[0] < conditions.loss || queued.is_none() {
            DeliveryOutcome::Lost
        } else if draw[1] < conditions.reordering {
            due += conditions.reorder_delay;
            link.held_until = Some(due);
            DeliveryOutcome::Delayed
        } else {
            link.last = due;
            overtakes = link.held_until.take_if(|held| due < *held).is_some();
            if draw[2] < conditions.duplication {
                DeliveryOutcome::Duplicated
            } else {
                DeliveryOutcome::Delivered
            }
        };
        state.reordered += u64::from(overtakes);
        state.sent.push(SentDatagram {
            at_us: (now - self.started_at).as_micros(),
            from,
            to,
            bytes,
            outcome,
        });
        let copies = match outcome {
            DeliveryOutcome::LostInOutage | DeliveryOutcome::Lost => 0,
            DeliveryOutcome::Delivered | DeliveryOutcome::Delayed => 1,
            DeliveryOutcome::Duplicated => 2,
        };
        for _ in 0..copies {
            state.posted += 1;
            let number = state.posted;
            state.in_flight.insert((due, number), datagram.clone());
        }
        self.posted.notify_one();
    }

    /// Delivers the datagrams that are due, and returns when the next one is due.
    fn deliver_due(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut state = self.state();
        while let Some(next) = state.in_flight.first_entry() {
            if next.key().0 > now {
                return Some(next.key().0);
            }
            let datagram = next.remove();
            let Some(inbox) = state.inboxes.get_mut(&datagram.to) else { continue };
            if self.is_down(now) || inbox.bytes + datagram.bytes.len() > INBOX_BYTES {
                continue;
            }
            inbox.bytes += datagram.bytes.len();
            inbox.datagrams.push_back(datagram);
            if let Some(reader) = inbox.reader.take() {
                reader.wake();
            }
        }
        None
    }
}

/// Delivers datagrams until the runtime shuts down. The `select!` is biased to keep the polling order
/// deterministic.
async fn deliver(network: Arc<Network>) {
    loop {
        match network.deliver_due() {
            Some(next) => {
                tokio::select! {
                    biased;
                    () = network.posted.notified() => {}
                    () = sleep_until(next) => {}
                }
            }
            None => network.posted.notified().await,
        }
    }
}

/// A socket on the simulated network that implements quinn's UDP interface.
struct Socket {
    network: Arc<Network>,
    address: SocketAddr,
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Socket({})", self.address)
    }
}

/// A poller that is always ready, because sending on the simulated network never blocks.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let size = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for bytes in transmit.contents.chunks(size) {
            let (from, to) = (self.address, transmit.destination);
            self.network.send(Datagram { from, to, bytes: bytes.to_vec() });
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.network.state();
        let inbox = state.inboxes.get_mut(&self.address).unwrap();
        let mut filled = 0;
        for (buffer, meta) in buffers.iter_mut().zip(meta) {
            let Some(datagram) = inbox.datagrams.pop_front() else { break };
            let len = datagram.bytes.len();
            inbox.bytes -= len;
            buffer[..len].copy_from_slice(&datagram.bytes);
            *meta = RecvMeta {
                addr: datagram.from,
                len,
                stride: len,
                ecn: None,
                dst_ip: Some(self.address.ip()),
            };
            filled += 1;
        }
        if filled == 0 {
            inbox.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(filled))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        SEGMENTS_MAX
    }

    /// Returns false, because quinn would otherwise disable MTU discovery.
    fn may_fragment(&self) -> bool {
        false
    }
}
