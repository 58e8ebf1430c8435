//! Tests congestion control over a link with limited bandwidth, high latency, a finite queue and random loss.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use rkyv::util::AlignedVec;
use tokio::time::{Instant, sleep, timeout};
use windlass_transport::CongestionControl::{self, Bbr, Cubic, Tolerant};
use windlass_transport::{Connection, FrameReceiver, FrameSender, Limits, Priority};

use crate::virtual_time::endpoints::{SERVER, address, endpoint_with, worker};
use crate::virtual_time::network::{Bottleneck, Conditions, DeliveryOutcome, Network};

/// The payload size of each test frame, in bytes.
const CHUNK: usize = 1 << 19;
static DATA: [u8; CHUNK] = [1; CHUNK];

/// A simulated network path. `queue` is the maximum queuing delay as a fraction of the round-trip time.
#[derive(Clone, Copy, Debug)]
struct Path {
    /// The bottleneck bandwidth, in Mbit/s.
    mbit: f64,
    round_trip_ms: u64,
    /// The maximum queueing delay at the bottleneck, as a fraction of the round-trip time.
    queue: f64,
    /// The probability that a packet is dropped at random.
    loss: f64,
}

/// The baseline wide-area network path, whose settings the tests vary.
const WAN: Path = Path { mbit: 100.0, round_trip_ms: 80, queue: 1.0, loss: 0.0 };

impl Path {
    fn simulate<T>(self, test: impl AsyncFnOnce(Arc<Network>) -> T) -> T {
        let round_trip = Duration::from_millis(self.round_trip_ms);
        let conditions = Conditions {
            loss: self.loss,
            delay: (round_trip / 2, round_trip / 2),
            bottleneck: Some(Bottleneck {
                bits_per_s: self.mbit * 1e6,
                queue: round_trip.mul_f64(self.queue),
            }),
            ..Conditions::fault_free()
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async { test(Network::start(1, conditions)).await })
    }

    fn bytes_per_s(self) -> f64 {
        self.mbit * 1e6 / 8.0
    }
}

/// Connects one worker for each controller to a server that uses the first. Returns both ends of each connection.
async fn connect(network: &Arc<Network>, controllers: &[CongestionControl]) -> Vec<(Connection, Connection)> {
    let endpoint = |role, congestion_control| {
        endpoint_with(network, 1, role, Limits { congestion_control, ..Limits::default() })
    };
    let (server, mut pairs) = (endpoint(SERVER, controllers[0]), Vec::new());
    for (number, &controller) in (0..).zip(controllers) {
        let client = endpoint(worker(number), controller);
        let opening =
            async { client.connect(address(SERVER), SERVER, Duration::from_secs(60)).await.unwrap() };
        pairs.push(join(opening, async { server.accept().await.unwrap().finish().await.unwrap() }).await);
    }
    pairs
}

async fn send_chunk(sender: &mut FrameSender) {
    sender.send(b"chunk", [Bytes::from_static(&DATA)]).await.unwrap();
}

async fn receive_chunk(receiver: &mut FrameReceiver) {
    receiver.header(64, &mut AlignedVec::new()).await.unwrap().unwrap();
    receiver.skip_payload(CHUNK).await.unwrap();
}

/// Sends chunks forever on a new stream, and counts the bytes that arrive.
async fn flood((opened, accepted): &(Connection, Connection), received: &AtomicU64) {
    let (mut sender, _replies) = opened.open_stream(Priority::Normal).await.unwrap();
    let sending = async {
        loop {
            send_chunk(&mut sender).await;
        }
    };
    let receiving = async {
        let (_replies, mut receiver) = accepted.accept_stream().await.unwrap();
        loop {
            receive_chunk(&mut receiver).await;
            received.fetch_add(CHUNK as u64, Ordering::Relaxed);
        }
    };
    join(sending, receiving).await;
}

/// Runs one flow per controller, and returns the fraction of the bandwidth that each gets after `warm_up_s`
/// seconds.
fn link_fractions(
    path: Path,
    controllers: &[CongestionControl],
    warm_up_s: u64,
    measured_s: u64,
) -> Vec<f64> {
    path.simulate(async |network| {
        let pairs = connect(&network, controllers).await;
        let received = Vec::from_iter(pairs.iter().map(|_| AtomicU64::new(0)));
        let flows = join_all(pairs.iter().zip(&received).map(|(pair, received)| flood(pair, received)));
        let warm_up = async {
            sleep(Duration::from_secs(warm_up_s)).await;
            received.iter().for_each(|bytes| bytes.store(0, Ordering::Relaxed));
        };
        timeout(Duration::from_secs(warm_up_s + measured_s), join(flows, warm_up)).await.unwrap_err();
        let capacity = path.bytes_per_s() * measured_s as f64;
        received.iter().map(|bytes| bytes.load(Ordering::Relaxed) as f64 / capacity).collect()
    })
}

/// Simulates ten training steps, in each of which the server echoes 8 MiB chunk by chunk. Returns the
/// throughput as a fraction of the bandwidth, and the fraction of all bytes that were dropped.
fn train(path: Path, controller: CongestionControl) -> (f64, f64) {
    const STEPS: usize = 10;
    const CHUNKS: usize = 16;
    path.simulate(async |network| {
        let (opened, accepted) = connect(&network, &[controller]).await.remove(0);
        let (mut sender, mut receiver) = opened.open_stream(Priority::Normal).await.unwrap();
        let serving = async {
            let (mut sender, mut receiver) = accepted.accept_stream().await.unwrap();
            for _ in 0..STEPS * CHUNKS {
                receive_chunk(&mut receiver).await;
                send_chunk(&mut sender).await;
            }
        };
        let training = async {
            for _ in 0..STEPS {
                for _ in 0..CHUNKS {
                    send_chunk(&mut sender).await;
                }
                for _ in 0..CHUNKS {
                    receive_chunk(&mut receiver).await;
                }
            }
        };
        let began = Instant::now();
        join(serving, training).await;
        let sent = network.sent();
        let dropped: usize =
            sent.iter().filter(|sent| sent.outcome == DeliveryOutcome::Lost).map(|sent| sent.bytes).sum();
        (
            (STEPS * CHUNKS * CHUNK) as f64 / began.elapsed().as_secs_f64() / path.bytes_per_s(),
            dropped as f64 / sent.iter().map(|sent| sent.bytes).sum::<usize>() as f64,
        )
    })
}

#[test]
fn random_loss_barely_slows_training() {
    for mbit in [10.0, 100.0] {
        for loss in [0.0, 0.001, 0.01] {
            let (speed, dropped) = train(Path { mbit, loss, ..WAN }, Tolerant);
            // In the hardest case, retransmitting the last losses of a step takes so much of its time that even the
            // best constant window reaches only 0.63.
            let least = if (mbit, loss) == (100.0, 0.01) { 0.57 } else { 0.6 };
            assert!(speed > least && dropped < 0.1, "{mbit} Mbit/s, {loss} loss: {speed} {dropped}");
        }
    }
}

#[test]
fn retransmissions_are_rare_on_very_slow_links() {
    for (mbit, queue) in [(1.0, 1.0), (2.0, 1.0), (10.0, 0.25)] {
        let (_, dropped) = train(Path { mbit, queue, ..WAN }, Tolerant);
        assert!(dropped < 0.1, "{mbit} Mbit/s, queue {queue}: {dropped}");
    }
}

#[test]
fn the_other_controllers_can_be_selected() {
    let [cubic, bbr] =
        [Cubic, Bbr].map(|controller| link_fractions(Path { loss: 0.01, ..WAN }, &[controller], 5, 5)[0]);
    assert!(cubic < 0.1 && bbr > 0.5, "{cubic} {bbr}");
}

#[test]
fn a_cubic_flow_keeps_a_quarter_of_the_link() {
    for (mbit, queue) in [(10.0, 1.0), (10.0, 0.25), (100.0, 1.0), (100.0, 0.25)] {
        let shares = link_fractions(Path { mbit, queue, ..WAN }, &[Tolerant, Cubic], 10, 20);
        assert!(shares.iter().all(|&share| share > 0.25), "{mbit} Mbit/s, queue {queue}: {shares:?}");
    }
}

#[test]
fn the_windows_fill_a_gigabit_link_with_a_round_trip_of_150_ms() {
    let share = link_fractions(Path { mbit: 1000.0, round_trip_ms: 150, ..WAN }, &[Tolerant], 4, 2)[0];
    assert!(share > 0.85, "{share}");
}

#[test]
fn a_burst_of_loss_that_leaves_thousands_of_gaps_does_not_end_the_connection() {
    let share =
        link_fractions(Path { mbit: 1000.0, round_trip_ms: 150, queue: 0.1, ..WAN }, &[Tolerant], 4, 2)[0];
    assert!(share > 0.6, "{share}");
}

#[test]
fn streams_share_a_full_connection_evenly_and_a_stream_that_is_not_read_delays_no_other() {
    Path { mbit: 10.0, ..WAN }.simulate(async |network| {
        let limits = Limits { stream_window: 1 << 20, send_window: 1 << 18, ..Limits::default() };
        let [server, client] =
            [SERVER, worker(0)].map(|role| endpoint_with(&network, 1, role, limits.clone()));
        let opening =
            async { client.connect(address(SERVER), SERVER, Duration::from_secs(60)).await.unwrap() };
        let pair = join(opening, async { server.accept().await.unwrap().finish().await.unwrap() }).await;
        let (mut unread, _replies) = pair.0.open_stream(Priority::High).await.unwrap();
        send_chunk(&mut unread).await;
        let _ignored = pair.1.accept_stream().await.unwrap();
        let received = [(); 4].map(|()| AtomicU64::new(0));
        // One task polls all flows, always in the same order.
        let flows = join_all(received.iter().map(|received| flood(&pair, received)));
        timeout(Duration::from_secs(20), join(send_chunk(&mut unread), flows)).await.unwrap_err();
        let chunks = received.map(|bytes| bytes.into_inner() / CHUNK as u64);
        assert!(chunks.iter().all(|&chunks| chunks >= 7), "{chunks:?} of 45");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "prints the table in docs/internals/optimization-notes.md"]
    fn compare_the_controllers() {
        for (mbit, loss) in [(10.0, 0.0), (10.0, 0.01), (100.0, 0.0), (100.0, 0.001), (100.0, 0.01)] {
            let results =
                [Tolerant, Cubic, Bbr].map(|controller| train(Path { mbit, loss, ..WAN }, controller));
            println!(
                "{mbit} Mbit/s, loss {loss}: speed and dropped bytes of tolerant, cubic, bbr: {results:.3?}"
            );
        }
        for (mbit, queue) in [(10.0, 1.0), (10.0, 0.25), (100.0, 1.0), (100.0, 0.25)] {
            let path = Path { mbit, queue, ..WAN };
            let left = [Tolerant, Cubic, Bbr]
                .map(|controller| link_fractions(path, &[controller, Cubic], 10, 20)[1]);
            println!(
                "{mbit} Mbit/s, queue {queue}: share of a CUBIC flow beside tolerant, cubic, bbr: {left:.2?}"
            );
        }
    }
}
