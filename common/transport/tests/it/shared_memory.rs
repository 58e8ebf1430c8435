//! Tests that streams behave the same when their payloads go through shared memory.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use rkyv::util::AlignedVec;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use windlass_common::rng::{Rng, RngPurpose};
use windlass_transport::{FrameError, FrameReceiver, FrameSender, Limits, Priority};

use super::support::{Pair, bounded, pair};

const MIB: usize = 1 << 20;
/// The size of the shared memory for one direction, in bytes.
const WINDOW: usize = 2 * MIB;

async fn connected(windows: usize) -> Pair {
    let pair = pair(Limits::default()).await;
    let offer = pair.accepted.clone().offer_shared_memory(Arc::new(Semaphore::new(windows)));
    tokio::join!(offer, pair.opened.accept_shared_memory());
    pair
}

/// Opens a stream, and returns the sender and receiver of each direction: first to the server, then to the
/// worker.
async fn stream(pair: &Pair) -> [(FrameSender, FrameReceiver); 2] {
    let (mut up, down) = pair.opened.open_stream(Priority::Normal).await.unwrap();
    up.send(b"frame", []).await.unwrap();
    let (reply, mut request) = pair.accepted.accept_stream().await.unwrap();
    read(&mut request, &[]).await;
    [(up, request), (reply, down)]
}

/// Bytes with long runs of zeros.
fn payload(len: usize) -> Bytes {
    (0..len).map(|at| if at / 5000 % 3 == 1 { 0 } else { ((at + len) % 251) as u8 }).collect()
}

async fn read(receiver: &mut FrameReceiver, expected: &[u8]) {
    assert_eq!(receiver.header(5, &mut AlignedVec::new()).await.unwrap().unwrap(), b"frame");
    assert!(receiver.with_payload(expected.len(), &mut Vec::new(), |found| found == expected).await.unwrap());
}

async fn transfer((sender, receiver): &mut (FrameSender, FrameReceiver), len: usize) {
    let payload = payload(len);
    tokio::join!(sender.send(b"frame", [payload.clone()]), read(receiver, &payload)).0.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_of_any_form_arrive_on_concurrent_streams() {
    let (pair, mut tasks) = (connected(1).await, Vec::new());
    for seed in 0..4 {
        for (mut sender, mut receiver) in stream(&pair).await {
            let mut rng = Rng::new(seed, RngPurpose::Simulation(0));
            let payloads =
                Vec::from_iter((0..46).map(|index| payload(rng.below(1 << (index % 23)) as usize)));
            let expected = payloads.clone();
            if seed == 0 {
                sender.omit_zeros();
            }
            tasks.push(tokio::spawn(async move {
                for mut back in payloads {
                    let front = back.split_to(back.len() / 3);
                    if rng.below(2) == 0 {
                        let staged = sender.stage(&[&front, &back]);
                        sender.send(b"frame", [staged]).await.unwrap();
                    } else {
                        sender.begin(b"frame", [front]).await.unwrap();
                        sender.chunk(back).await.unwrap();
                        sender.end().unwrap();
                    }
                }
            }));
            tasks.push(tokio::spawn(async move {
                for payload in expected {
                    read(&mut receiver, &payload).await;
                }
            }));
        }
    }
    bounded(join_all(tasks)).await.into_iter().for_each(Result::unwrap);
    let (worker, server) = (pair.opened.stats(), pair.accepted.stats());
    assert!(worker.shared_memory > WINDOW as u64);
    assert_eq!((worker.shared_memory, worker.payload_sent), (server.shared_memory, server.payload_received));
}

#[tokio::test]
async fn a_server_without_memory_to_offer_uses_quic() {
    for windows in [0, 1] {
        let pair = connected(windows).await;
        for mut direction in stream(&pair).await {
            bounded(transfer(&mut direction, 10 * WINDOW)).await;
        }
        assert_eq!(pair.opened.stats().shared_memory as usize, windows * 20 * WINDOW);
    }
}

#[tokio::test]
async fn an_unread_stream_blocks_no_other_and_returns_its_pages_when_dropped() {
    let pair = connected(1).await;
    let ([(mut stalled, unread), _], [mut other, _]) = (stream(&pair).await, stream(&pair).await);
    stalled.send(b"frame", [payload(WINDOW)]).await.unwrap();
    bounded(transfer(&mut other, MIB)).await;
    assert_eq!(pair.accepted.stats().shared_memory, 0);
    drop(unread);
    // The sender does not know yet that the receiver was dropped.
    stalled.send(b"frame", [payload(WINDOW)]).await.unwrap();
    let [mut next, _] = stream(&pair).await;
    bounded(transfer(&mut next, MIB)).await;
    assert_eq!(pair.accepted.stats().shared_memory, MIB as u64);
}

#[tokio::test]
async fn a_sender_sleeps_on_a_full_window_until_its_connection_ends() {
    let pair = connected(1).await;
    let [(mut sender, _unread), _] = stream(&pair).await;
    let (mut sending, mut polls) = (pin!(sender.send(b"frame", [payload(2 * WINDOW)])), 0);
    let counted = poll_fn(|context| {
        polls += 1;
        sending.as_mut().poll(context)
    });
    assert!(timeout(Duration::from_millis(300), counted).await.is_err());
    assert!(polls < 10, "it was woken {polls} times");
    pair.accepted.close(0, "gone");
    assert!(matches!(bounded(sending).await, Err(FrameError::Lost(_))));
}

#[tokio::test]
async fn a_reader_that_frees_no_pages_times_the_sender_out() {
    let pair = connected(1).await;
    let [(mut sender, _unread), _] = stream(&pair).await;
    sender.set_stall_timeout(Duration::from_millis(100));
    let sent = bounded(sender.send(b"frame", [payload(2 * WINDOW)])).await;
    assert!(matches!(sent, Err(FrameError::WriteStalled { .. })));
}

#[tokio::test]
async fn neither_side_waits_forever_for_the_other_half_of_the_offer() {
    let pair = pair(Limits::default()).await;
    bounded(pair.opened.accept_shared_memory()).await;
    let offer = tokio::spawn(pair.accepted.clone().offer_shared_memory(Arc::new(Semaphore::new(1))));
    bounded(transfer(&mut stream(&pair).await[1], MIB)).await;
    pair.opened.close(0, "gone");
    bounded(offer).await.unwrap();
    assert_eq!(pair.opened.stats().shared_memory, 0);
}
