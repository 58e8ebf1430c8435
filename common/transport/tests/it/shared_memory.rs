//! Tests that streams behave the same when their payloads go through shared memory.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use windlass_transport::{FrameError, Limits};

use super::payloads::{MIB, payload, stream, transfer, transfer_frames_of_any_form};
use super::support::{Pair, bounded, pair};

/// The size of the shared memory for one direction, in bytes.
const WINDOW: usize = 2 * MIB;

pub(super) async fn connected(windows: usize) -> Pair {
    let pair = pair(Limits::default()).await;
    let offer = pair.accepted.clone().offer_shared_memory(Arc::new(Semaphore::new(windows)));
    tokio::join!(offer, pair.opened.accept_shared_memory());
    pair
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_of_any_form_arrive_on_concurrent_streams() {
    let pair = connected(1).await;
    transfer_frames_of_any_form(&pair).await;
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
async fn a_lent_payload_keeps_its_pages_until_it_is_dropped() {
    let pair = connected(1).await;
    let [(mut sender, mut receiver), _] = stream(&pair).await;
    let (mut lent, mut header) = (Vec::new(), AlignedVec::new());
    for byte in 0..4 {
        sender.send(b"frame", [Bytes::from(vec![byte; WINDOW / 4])]).await.unwrap();
        receiver.header(5, &mut header).await.unwrap();
        lent.push(receiver.lend_payload(WINDOW / 4, 4).await.unwrap().unwrap());
    }
    let mut sending = pin!(sender.send(b"frame", [payload(WINDOW / 4)]));
    assert!(timeout(Duration::from_millis(50), &mut sending).await.is_err());
    lent.pop();
    bounded(sending).await.unwrap();
    assert!((0..).zip(lent).all(|(byte, bytes)| bytes == vec![byte; WINDOW / 4]));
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

#[tokio::test]
async fn a_delayed_payload_survives_the_end_of_its_stream() {
    let pair = connected(1).await;
    let ([_, (mut first, mut reader)], [_, (mut second, _unread)]) =
        (stream(&pair).await, stream(&pair).await);
    pair.client.set_link_latency(Some("20ms".parse().unwrap()));
    first.send(b"frame", [Bytes::from(vec![1; 20_000])]).await.unwrap();
    first.finish().unwrap();
    first.received(Duration::from_secs(60)).await.unwrap();
    // The delay reads ahead, to the end of the stream.
    reader.header(5, &mut AlignedVec::new()).await.unwrap();
    second.send(b"frame", [Bytes::from(vec![2; 20_000])]).await.unwrap();
    assert_eq!(reader.with_payload(20_000, &mut Vec::new(), |bytes| bytes[0]).await.unwrap(), 1);
}
