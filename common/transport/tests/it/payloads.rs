//! Sends payloads over a connection, whichever way that carries them.

use bytes::Bytes;
use futures_util::future::join_all;
use rkyv::util::AlignedVec;
use windlass_common::rng::{Rng, RngPurpose};
use windlass_transport::{FrameReceiver, FrameSender, Priority};

use super::support::{Pair, bounded};

pub(crate) const MIB: usize = 1 << 20;

/// Opens a stream, and returns the sender and receiver of each direction: first to the server, then to the
/// worker.
pub(crate) async fn stream(pair: &Pair) -> [(FrameSender, FrameReceiver); 2] {
    let (mut up, down) = pair.opened.open_stream(Priority::Normal).await.unwrap();
    up.send(b"frame", []).await.unwrap();
    let (reply, mut request) = pair.accepted.accept_stream().await.unwrap();
    read(&mut request, &[]).await;
    [(up, request), (reply, down)]
}

/// Bytes with long runs of zeros.
pub(crate) fn payload(len: usize) -> Bytes {
    (0..len).map(|at| if at / 5000 % 3 == 1 { 0 } else { ((at + len) % 251) as u8 }).collect()
}

pub(crate) async fn read(receiver: &mut FrameReceiver, expected: &[u8]) {
    assert_eq!(receiver.header(5, &mut AlignedVec::new()).await.unwrap().unwrap(), b"frame");
    assert!(receiver.with_payload(expected.len(), &mut Vec::new(), |found| found == expected).await.unwrap());
}

pub(crate) async fn transfer((sender, receiver): &mut (FrameSender, FrameReceiver), len: usize) {
    let payload = payload(len);
    tokio::join!(sender.send(b"frame", [payload.clone()]), read(receiver, &payload)).0.unwrap();
}

/// Checks frames of every size and form, on several streams at once and in both directions.
pub(crate) async fn transfer_frames_of_any_form(pair: &Pair) {
    let mut tasks = Vec::new();
    for seed in 0..4 {
        for (mut sender, mut receiver) in stream(pair).await {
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
}
