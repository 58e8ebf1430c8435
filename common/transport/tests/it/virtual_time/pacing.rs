//! Tests that an emulated link limits connections to its bandwidth, and that all connections of a process
//! share it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use tokio::time::Instant;
use windlass_common::plan::LinkRate;
use windlass_transport::{Connection, Endpoint, FrameReceiver, FrameSender, Priority};

use super::endpoints::{SERVER, address, endpoint, worker};
use super::network::{Conditions, Network};

/// The bandwidth of the emulated link, 100 Mbit/s.
const RATE: Option<LinkRate> = Some(LinkRate(100_000_000));
const MB: usize = 1_000_000;

/// Runs a test on a network without faults or delay, and fails it after a minute of virtual time.
async fn on_network(test: impl AsyncFnOnce(Arc<Network>)) {
    let network =
        Network::start(1, Conditions { delay: (Duration::ZERO, Duration::ZERO), ..Conditions::fault_free() });
    tokio::time::timeout(Duration::from_secs(60), test(network))
        .await
        .expect("the test must end within a minute of virtual time");
}

/// A client and a server, with both ends of a connection between them.
struct Pair {
    client: Endpoint,
    server: Endpoint,
    /// The client's end of the connection.
    opened: Connection,
    /// The server's end of the connection.
    accepted: Connection,
}

async fn pair(network: &Arc<Network>) -> Pair {
    let (server, client) = (endpoint(network, 1, SERVER), endpoint(network, 1, worker(0)));
    let (opened, accepted) = connect(&client, &server).await;
    Pair { client, server, opened, accepted }
}

async fn connect(client: &Endpoint, server: &Endpoint) -> (Connection, Connection) {
    tokio::join!(
        async { client.connect(address(SERVER), SERVER, Duration::from_secs(10)).await.unwrap() },
        async { server.accept().await.unwrap().finish().await.unwrap() },
    )
}

/// Asserts that `work` takes about 0.16 s, the time for 2 MB at 100 Mbit/s. The tolerance allows for bursts
/// and the last piece in flight.
async fn assert_time_of_two_megabytes(what: &str, work: impl AsyncFnOnce()) {
    let start = Instant::now();
    work().await;
    let time = start.elapsed().as_secs_f64();
    assert!((0.15..0.18).contains(&time), "{what}: {time} s instead of 0.16 s");
}

fn payload(bytes: usize) -> Bytes {
    (0..bytes).map(|i| (i / 256) as u8).collect::<Vec<u8>>().into()
}

async fn send(sender: &mut FrameSender, bytes: usize) {
    let payload = payload(bytes);
    // Send two chunks, neither of which is a multiple of the size of a paced piece.
    let (front, back) = (payload.slice(..bytes / 3), payload.slice(bytes / 3..));
    sender.send(&(bytes as u32).to_le_bytes(), [front, back]).await.unwrap();
}

async fn read(receiver: &mut FrameReceiver) {
    let mut buffer = AlignedVec::new();
    let head = receiver.header(4, &mut buffer).await.unwrap().unwrap();
    let bytes = u32::from_le_bytes(head.try_into().unwrap()) as usize;
    let mut found = vec![0; bytes];
    receiver.payload(&mut found).await.unwrap();
    assert!(found == payload(bytes), "the payload changed");
}

/// The two ends of a stream, the opener's first.
struct Stream {
    client: (FrameSender, FrameReceiver),
    server: (FrameSender, FrameReceiver),
}

impl Stream {
    /// Opens a stream and warms it up in both directions, so that the connection's MTU and sending rate have
    /// settled.
    async fn open(from: &Connection, to: &Connection) -> Self {
        let mut client = from.open_stream(Priority::Normal).await.unwrap();
        let (server, ()) = tokio::join!(async { to.accept_stream().await.unwrap() }, send(&mut client.0, MB));
        let mut stream = Self { client, server };
        read(&mut stream.server.1).await;
        stream.down(MB).await;
        stream
    }

    async fn up(&mut self, bytes: usize) {
        tokio::join!(send(&mut self.client.0, bytes), read(&mut self.server.1));
    }

    async fn down(&mut self, bytes: usize) {
        tokio::join!(send(&mut self.server.0, bytes), read(&mut self.client.1));
    }
}

#[tokio::test(start_paused = true)]
async fn sends_and_reads_are_limited_by_link_rate() {
    on_network(async |network| {
        let pair = pair(&network).await;
        // The rate limit also applies to streams that were opened before it was set.
        let mut stream = Stream::open(&pair.opened, &pair.accepted).await;
        pair.client.set_link_rate(RATE);
        assert_time_of_two_megabytes("sent", async || stream.up(2 * MB).await).await;
        assert_time_of_two_megabytes("read", async || stream.down(2 * MB).await).await;
        assert_time_of_two_megabytes("sent in pieces", async || {
            let Stream { client: (sender, _), server: (_, receiver) } = &mut stream;
            let sending = async {
                let payload = payload(2 * MB);
                sender.begin(&(2 * MB as u32).to_le_bytes(), []).await.unwrap();
                for piece in [0..10, 10..MB, MB..2 * MB] {
                    sender.chunk(payload.slice(piece)).await.unwrap();
                }
                sender.end().unwrap();
            };
            tokio::join!(sending, read(receiver));
        })
        .await;
        assert_time_of_two_megabytes("sent and answered", async || {
            stream.up(MB).await;
            stream.down(MB).await;
        })
        .await;
        assert_time_of_two_megabytes("skipped", async || {
            let Stream { client: (_, receiver), server: (sender, _) } = &mut stream;
            tokio::join!(send(sender, 2 * MB), async {
                receiver.header(4, &mut AlignedVec::new()).await.unwrap().unwrap();
                receiver.skip_payload(2 * MB).await.unwrap();
            });
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn links_are_pipelined_and_full_duplex() {
    on_network(async |network| {
        let pair = pair(&network).await;
        pair.client.set_link_rate(RATE);
        pair.server.set_link_rate(RATE);
        let mut stream = Stream::open(&pair.opened, &pair.accepted).await;
        assert_time_of_two_megabytes("over two links", async || stream.up(2 * MB).await).await;
        assert_time_of_two_megabytes("both ways at once", async || {
            let Stream { client: (up, down), server: (answer, request) } = &mut stream;
            tokio::join!(send(up, 2 * MB), read(request), send(answer, 2 * MB), read(down));
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_short_frame_crosses_two_links_in_the_time_of_one() {
    on_network(async |network| {
        let pair = pair(&network).await;
        let mut stream = Stream::open(&pair.opened, &pair.accepted).await;
        pair.client.set_link_rate(Some(LinkRate(1_000_000)));
        pair.server.set_link_rate(Some(LinkRate(1_000_000)));
        // A hundredth of the bytes, at a hundredth of the rate.
        assert_time_of_two_megabytes("a short frame", async || stream.up(20_000).await).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn all_connections_of_an_endpoint_share_its_link() {
    on_network(async |network| {
        let server = endpoint(&network, 1, SERVER);
        let clients = [0, 1].map(|number| endpoint(&network, 1, worker(number)));
        let mut streams = Vec::new();
        for client in &clients {
            let (opened, accepted) = connect(client, &server).await;
            streams.push(Stream::open(&opened, &accepted).await);
            // A second stream does not get additional bandwidth either.
            streams.push(Stream::open(&opened, &accepted).await);
            // Set the rate after the first connection and before the second, through a clone of the endpoint.
            server.clone().set_link_rate(RATE);
        }
        let [a, b, c, d] = &mut streams[..] else { panic!("two streams on each of two connections") };
        assert_time_of_two_megabytes("read from two clients", async || {
            tokio::join!(a.up(MB / 2), b.up(MB / 2), c.up(MB / 2), d.up(MB / 2));
        })
        .await;
        assert_time_of_two_megabytes("sent to two clients", async || {
            tokio::join!(a.down(MB / 2), b.down(MB / 2), c.down(MB / 2), d.down(MB / 2));
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn repeatedly_canceled_header_read_is_still_paced() {
    on_network(async |network| {
        let pair = pair(&network).await;
        let mut stream = Stream::open(&pair.opened, &pair.accepted).await;
        pair.server.set_link_rate(Some(LinkRate(100_000)));
        let (sender, receiver) = (&mut stream.client.0, &mut stream.server.1);
        let header: Vec<u8> = (0..4_000).map(|i| i as u8).collect();
        sender.send(&header, []).await.unwrap();
        let (mut buffer, mut cancellations, start) = (AlignedVec::new(), 0, Instant::now());
        loop {
            let reading = receiver.header(4_000, &mut buffer);
            match tokio::time::timeout(Duration::from_millis(20), reading).await {
                Ok(done) => break assert_eq!(done.unwrap().unwrap(), header),
                Err(_) => cancellations += 1,
            }
        }
        // 4,016 bytes take 0.32 s.
        assert!(cancellations > 0 && start.elapsed() >= Duration::from_millis(310), "{:?}", start.elapsed());
        // If the limit were not removed, the next 5 MB would take 400 s and the test would time out.
        pair.server.set_link_rate(None);
        stream.up(5 * MB).await;
    })
    .await;
}
