//! Tests that streams behave the same when their payloads go over lanes.

use std::time::Duration;

use rkyv::util::AlignedVec;
use windlass_transport::{FrameError, LanePolicy, Limits, Priority};

use super::payloads::{MIB, payload, read, stream, transfer, transfer_frames_of_any_form};
use super::support::{Pair, bounded, pair};

/// Each of four lanes gets windows that are smaller than a piece.
fn small_windows() -> Limits {
    let mib = MIB as u64;
    Limits { stream_window: mib, receive_window: 2 * mib, send_window: 2 * mib, ..Limits::default() }
}

async fn open_lanes(pair: &Pair) {
    pair.client.enable_lanes(LanePolicy::fixed(4));
    tokio::select! {
        () = pair.client.open_lanes(&pair.opened) => {}
        _ = pair.server.accept() => panic!("a lane was accepted as a connection"),
    }
}

async fn connected(limits: Limits) -> Pair {
    let pair = pair(limits).await;
    pair.server.enable_lanes(LanePolicy::fixed(1));
    open_lanes(&pair).await;
    pair
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_of_any_form_arrive_on_concurrent_streams() {
    for limits in [Limits::default(), small_windows()] {
        let pair = connected(limits).await;
        transfer_frames_of_any_form(&pair).await;
        for stats in [pair.opened.stats(), pair.accepted.stats()] {
            let wire = stats.wire_sent + stats.wire_received;
            assert!(wire * 9 / 10 < stats.lanes && stats.lanes < wire, "{stats:?}");
        }
    }
}

#[tokio::test]
async fn a_connection_works_without_the_lanes_that_its_server_refuses() {
    let pair = pair(Limits::default()).await;
    open_lanes(&pair).await;
    for mut direction in stream(&pair).await {
        bounded(transfer(&mut direction, 3 * MIB)).await;
    }
    assert_eq!(pair.opened.stats().lanes, 0);
}

#[tokio::test]
async fn pieces_wait_for_a_stream_that_has_not_been_accepted() {
    let pair = connected(Limits::default()).await;
    let (mut sender, _replies) = pair.opened.open_stream(Priority::Normal).await.unwrap();
    sender.send(b"frame", [payload(6 * MIB)]).await.unwrap();
    sender.finish().unwrap();
    sender.received(Duration::from_secs(60)).await.unwrap();
    bounded(read(&mut pair.accepted.accept_stream().await.unwrap().1, &payload(6 * MIB))).await;
}

#[tokio::test]
async fn an_unread_stream_stops_only_its_sender_and_frees_the_lanes_when_dropped() {
    let (pair, large) = (connected(small_windows()).await, payload(16 * MIB));
    for _ in 0..3 {
        let ([(mut stalled, _unread), _], [mut other, _]) = (stream(&pair).await, stream(&pair).await);
        stalled.set_stall_timeout(Duration::from_millis(300));
        let sent = bounded(stalled.send(b"frame", [large.clone()])).await;
        assert!(matches!(sent, Err(FrameError::WriteStalled { .. })), "{sent:?}");
        bounded(transfer(&mut other, 4 * MIB)).await;
    }
}

#[tokio::test]
async fn closing_the_connection_ends_both_sides_of_a_transfer() {
    let pair = connected(small_windows()).await;
    let [_, (mut sender, mut receiver)] = stream(&pair).await;
    let reading = async {
        receiver.header(5, &mut AlignedVec::new()).await.unwrap();
        pair.accepted.close(0, "rolled back");
        receiver.skip_payload(16 * MIB).await
    };
    let (sent, read) =
        bounded(async { tokio::join!(sender.send(b"frame", [payload(16 * MIB)]), reading) }).await;
    assert!(
        matches!((&sent, &read), (Err(FrameError::Lost(_)), Err(FrameError::Lost(_)))),
        "{sent:?}, {read:?}"
    );
}

#[tokio::test]
async fn lanes_do_not_keep_a_dropped_connection_open() {
    let pair = connected(Limits::default()).await;
    drop(pair.opened);
    bounded(pair.accepted.closed()).await;
}

#[tokio::test]
async fn opening_lanes_ends_although_the_server_does_not_answer() {
    let pair = pair(Limits::default()).await;
    pair.client.enable_lanes(LanePolicy::fixed(2));
    bounded(pair.client.open_lanes(&pair.opened)).await;
    bounded(transfer(&mut stream(&pair).await[0], MIB)).await;
}
