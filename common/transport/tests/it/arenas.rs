//! Tests that a server reads and writes the memory that a worker lends it, and no other.

#![allow(unsafe_code, reason = "an arena is reached only through a raw pointer")]

use std::sync::Arc;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use windlass_transport::{Arena, ArenaRange, FrameError, FrameReceiver, Loan};

use super::payloads::stream;
use super::shared_memory::connected;

fn bytes_of(arena: &Arc<Arena>) -> &[u8] {
    // SAFETY: The memory is initialized, and a test drops the slice before anything writes to it.
    unsafe { arena.memory().as_ref() }
}

fn fill(arena: &Arc<Arena>, byte: u8) {
    // SAFETY: No slice of the memory exists meanwhile.
    unsafe { arena.memory().as_mut() }.fill(byte);
}

async fn next_header(receiver: &mut FrameReceiver) -> Result<Vec<u8>, FrameError> {
    Ok(receiver.header(16, &mut AlignedVec::new()).await?.unwrap().to_vec())
}

#[tokio::test]
async fn a_request_and_its_reply_are_not_copied() {
    let (pair, arena) = (connected(1).await, Arena::new(100).unwrap());
    let [(mut requests, mut received), (mut replies, mut answers)] = stream(&pair).await;
    let mut loan = Loan::default();
    assert!(!requests.lend_sources([&bytes_of(&arena)[..10], &[1, 2][..]]), "one part is elsewhere");
    assert!(requests.lend_sources([&bytes_of(&arena)[..10], &bytes_of(&arena)[20..25]]));
    requests.lend_targets(&[None, ArenaRange::of(&bytes_of(&arena)[50..53])], &mut loan);
    requests.send(b"lent", []).await.unwrap();
    requests.send(b"next", [Bytes::from("abc")]).await.unwrap();

    assert_eq!(next_header(&mut received).await.unwrap(), b"lent");
    fill(&arena, 7);
    let (mut payload, targets) = ([0; 15], received.take_targets());
    received.payload(&mut payload).await.unwrap();
    assert_eq!(payload, [7; 15], "the server reads the worker's own memory");
    assert_eq!(next_header(&mut received).await.unwrap(), b"next");
    received.payload(&mut payload[..3]).await.unwrap();
    assert_eq!(&payload[..3], b"abc");

    let [None, Some(target)] = &targets[..] else { panic!("{targets:?}") };
    target.write(b"xyz");
    replies.send_in_targets(b"done", 3).await.unwrap();
    next_header(&mut answers).await.unwrap();
    assert!(answers.is_in_targets());
    answers.skip_payload(3).await.unwrap();
    loan.settle();
    drop(loan);
    assert_eq!((&bytes_of(&arena)[49..54], arena.moves()), (&b"\x07xyz\x07"[..], 0));
    assert_eq!([pair.opened.stats().shared_memory, pair.accepted.stats().shared_memory], [18; 2]);
}

#[tokio::test]
async fn a_server_that_has_not_replied_loses_its_access() {
    let (pair, arena) = (connected(1).await, Arena::new(10_000).unwrap());
    let [(mut requests, mut received), _] = stream(&pair).await;
    // This is more than a server maps at a time, so it has to forget the memory that was taken away.
    for round in 1..100 {
        let mut loan = Loan::default();
        fill(&arena, round);
        requests.lend_targets(&[ArenaRange::of(&bytes_of(&arena)[..1])], &mut loan);
        requests.send(b"", []).await.unwrap();
        next_header(&mut received).await.unwrap();
        let target = received.take_targets().remove(0).unwrap();
        target.write(&[200]);
        drop(loan);
        target.write(&[201]);
        assert_eq!((&bytes_of(&arena)[..2], arena.moves()), (&[200, round][..], round.into()));
    }
}

#[tokio::test]
async fn a_source_outlives_its_worker() {
    let (pair, arena) = (connected(1).await, Arena::new(10_000).unwrap());
    let [(mut requests, mut received), _] = stream(&pair).await;
    fill(&arena, 3);
    assert!(requests.lend_sources([bytes_of(&arena)]));
    requests.send(b"", []).await.unwrap();
    next_header(&mut received).await.unwrap();
    let lent = received.lend_payload(10_000, 4).await.unwrap().unwrap();
    drop((arena, requests, received, pair));
    assert_eq!(lent, vec![3; 10_000]);
}

#[tokio::test]
async fn a_payload_must_be_as_long_as_its_sources() {
    for bytes in [9, 11] {
        let (pair, arena) = (connected(1).await, Arena::new(10).unwrap());
        let [(mut requests, mut received), _] = stream(&pair).await;
        assert!(requests.lend_sources([bytes_of(&arena)]));
        requests.send(b"", []).await.unwrap();
        next_header(&mut received).await.unwrap();
        match received.skip_payload(bytes).await {
            Ok(()) => assert_eq!(next_header(&mut received).await, Err(FrameError::PayloadTooLong)),
            Err(error) => assert!(bytes == 11 && matches!(error, FrameError::Truncated { .. }), "{error}"),
        }
    }
}

#[tokio::test]
async fn nothing_is_lent_without_shared_memory() {
    let (pair, arena) = (connected(0).await, Arena::new(10).unwrap());
    let [(mut requests, _), _] = stream(&pair).await;
    assert!(!requests.lend_sources([bytes_of(&arena)]));
}
