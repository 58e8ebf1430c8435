//! Tests that sparse payloads, which omit long runs of zeros or unchanged bytes, arrive intact, and that
//! invalid runs are rejected.

use bytes::Bytes;
use windlass_transport::{FrameError, FramePart, Limits, Priority, SparsePayload, sparse_wire_bytes};

use crate::frames::{frame, header, raw};
use crate::support::{bounded, pair};

/// Returns `len` bytes that are nonzero except in the `(offset, count)` ranges of `zeros`.
fn payload(len: usize, zeros: &[(usize, usize)]) -> Vec<u8> {
    let mut bytes: Vec<u8> = (0..len).map(|i| 1 + (i % 255) as u8).collect();
    zeros.iter().for_each(|&(at, count)| bytes[at..at + count].fill(0));
    bytes
}

#[tokio::test]
async fn omitted_zeros_are_restored() {
    bounded(async {
        let pair = pair(Limits::default()).await;
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        sender.omit_zeros();
        sender.send(b"first", []).await.unwrap();
        let (_forth, mut receiver) = pair.accepted.accept_stream().await.unwrap();
        header(&mut receiver).await.unwrap().unwrap();
        let many: Vec<_> = (0..1000).map(|i| (i * 2000, 1400)).collect();
        for (len, zeros, wire_bytes_max) in [
            (1, vec![], 1),
            (100_000, vec![], 100_000),
            (100_000, vec![(0, 100_000)], 4 * 256),
            (100_000, vec![(0, 60_000)], 40_000 + 512),
            (100_000, vec![(40_000, 60_000)], 40_000 + 5 * 512),
            (100_000, vec![(1, 50_000), (50_002, 49_998)], 5 * 512),
            // These runs are too short to be worth omitting.
            (100_000, vec![(3000, 900), (5000, 500)], 100_000),
            // There are more runs than fit in one list of runs.
            (2_000_000, many, 2_000_000 - 500 * 1024),
        ] {
            let bytes = Bytes::from(payload(len, &zeros));
            for cuts in [vec![0, len], vec![0, len / 3, len / 3, len / 2, len]] {
                let chunks = cuts.windows(2).map(|cut| bytes.slice(cut[0]..cut[1]));
                let mut found = vec![0xaa; len];
                assert!(
                    sparse_wire_bytes(&bytes) <= wire_bytes_max,
                    "{} of {len}, {zeros:?}",
                    sparse_wire_bytes(&bytes)
                );
                // Send the payload whole and in chunks. Read it whole, read it in pieces, and skip it.
                let sending = async {
                    sender.send(b"whole", chunks.clone()).await.unwrap();
                    sender.begin(b"pieces", []).await.unwrap();
                    for chunk in chunks.clone() {
                        sender.chunk(chunk).await.unwrap();
                    }
                    sender.end().unwrap();
                    sender.send(b"skipped", chunks).await.unwrap();
                };
                let reading = async {
                    assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"whole");
                    receiver.payload(&mut found).await.unwrap();
                    assert!(found == bytes, "{len}, {zeros:?}");
                    assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"pieces");
                    found.fill(0xaa);
                    for part in found.chunks_mut(7001) {
                        receiver.payload(part).await.unwrap();
                    }
                    assert!(found == bytes, "{len}, {zeros:?}, in pieces");
                    assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"skipped");
                    receiver.skip_payload(len / 2).await.unwrap();
                    receiver.skip_payload(len - len / 2).await.unwrap();
                };
                tokio::join!(sending, reading);
            }
        }
        sender.send(b"nothing", []).await.unwrap();
        sender.finish().unwrap();
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"nothing");
        assert_eq!(header(&mut receiver).await.unwrap(), None);
        let (here, there) = (pair.opened.stats(), pair.accepted.stats());
        assert_eq!(here.payload_sent, there.payload_received);
        assert!(here.wire_sent < here.payload_sent / 10 * 7, "{here:?}");
    })
    .await;
}

#[tokio::test]
async fn unchanged_bytes_are_preserved_and_not_sent() {
    bounded(async {
        let pair = pair(Limits::default()).await;
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        let (old, new) = (payload(100_000, &[]), Bytes::from(payload(100_000, &[(0, 100_000)])));
        let sparse = |cuts: &[usize]| {
            let (mut sparse, mut at) = (SparsePayload::default(), 0);
            // Two pieces, each with some gaps.
            for piece in [0..30_000, 30_000..100_000] {
                let gaps = cuts.chunks(2).map(|cut| cut[0]..cut[1]);
                let within = gaps.filter(|gap| piece.contains(&gap.start));
                let gaps: Vec<_> = within.map(|gap| gap.start - at..gap.end - at).collect();
                sparse.push(&new.slice(piece.clone()), gaps);
                at = piece.end;
            }
            sparse
        };
        let all: &[&[usize]] = &[
            &[],
            &[0, 1024],
            &[0, 30_000, 30_000, 100_000],
            &[5, 2000, 9001, 30_000, 98_000, 100_000],
            &[40_000, 50_000],
        ];
        let sending = async {
            for &cuts in all {
                sender.send_changes(b"changes", sparse(cuts)).await.unwrap();
                sender.send_changes(b"changes", sparse(cuts)).await.unwrap();
            }
            sender.send(b"whole", [new.clone()]).await.unwrap();
            sender.send_changes(b"nothing", SparsePayload::default()).await.unwrap();
            sender.finish().unwrap();
        };
        let reading = async {
            let (_forth, mut receiver) = pair.accepted.accept_stream().await.unwrap();
            for &cuts in all {
                let mut expected = vec![0; 100_000];
                cuts.chunks(2).for_each(|cut| expected[cut[0]..cut[1]].copy_from_slice(&old[cut[0]..cut[1]]));
                let mut found = old.clone();
                assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"changes");
                receiver.changes(&mut found[..20_000]).await.unwrap();
                receiver.changes(&mut found[20_000..]).await.unwrap();
                assert!(found == expected, "{cuts:?}");
                assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"changes");
                receiver.skip_payload(100_000).await.unwrap();
            }
            let mut found = old.clone();
            assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"whole");
            receiver.changes(&mut found).await.unwrap();
            assert!(found == new);
            assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"nothing");
            assert_eq!(header(&mut receiver).await.unwrap(), None);
        };
        tokio::join!(sending, reading);
        for &cuts in all {
            let gaps: usize = cuts.chunks(2).map(|cut| cut[1] - cut[0]).sum();
            assert_eq!(sparse(cuts).wire_bytes(), 100_000 - gaps);
        }
        assert_eq!(pair.opened.stats().payload_sent as usize, (2 * all.len() + 1) * 100_000);
    })
    .await;
}

#[tokio::test]
async fn changes_without_base_are_rejected() {
    bounded(async {
        let (mut receiver, _guards) = raw(&sparse_frame(2, 1, &[[1, 8]], b"1")).await;
        header(&mut receiver).await.unwrap().unwrap();
        assert_eq!(receiver.payload(&mut [0; 9]).await.unwrap_err(), FrameError::MissingBase);
        assert_eq!(header(&mut receiver).await.unwrap_err(), FrameError::Interrupted);
    })
    .await;
}

/// Builds a frame with the payload encoding `form`, whose payload is `count`, then `runs`, then `bytes`.
fn sparse_frame(form: u8, count: u32, runs: &[[u64; 2]], bytes: &[u8]) -> Vec<u8> {
    let mut frame = frame(b"head");
    frame[6] = form;
    frame.extend(count.to_le_bytes());
    frame.extend(runs.iter().flatten().flat_map(|run| run.to_le_bytes()));
    frame.extend(bytes);
    frame
}

#[tokio::test]
async fn invalid_runs_are_rejected() {
    bounded(async {
        for found in [0, 513, u32::MAX] {
            let (mut receiver, _guards) = raw(&sparse_frame(1, found, &[], &[])).await;
            header(&mut receiver).await.unwrap().unwrap();
            let error = receiver.payload(&mut [0; 9]).await.unwrap_err();
            assert_eq!(error, FrameError::InvalidRunCount { found, limit: 512 });
            assert!(error.to_string().contains(&format!("has {found} runs")), "{error}");
            assert_eq!(header(&mut receiver).await.unwrap_err(), FrameError::Interrupted);
        }
        // The runs describe more than the expected payload length: extra bytes, extra zeros, or an extra run.
        for runs in [&[[5, 0]][..], &[[4, u64::MAX]], &[[4, 0], [0, 1]]] {
            let (mut receiver, _guards) = raw(&sparse_frame(1, runs.len() as u32, runs, b"12345")).await;
            header(&mut receiver).await.unwrap().unwrap();
            receiver.payload(&mut [0; 4]).await.unwrap();
            for _ in 0..2 {
                assert_eq!(header(&mut receiver).await.unwrap_err(), FrameError::PayloadTooLong, "{runs:?}");
            }
        }
        // The runs describe too little: the stream ends before the next list of runs, or inside a list.
        for (bytes, found) in
            [(sparse_frame(1, 1, &[[2, 3]], b"12"), 5), (sparse_frame(1, 2, &[[2, 3]], &[]), 0)]
        {
            let (mut receiver, _guards) = raw(&bytes).await;
            header(&mut receiver).await.unwrap().unwrap();
            let cut = FrameError::Truncated { part: FramePart::Payload, found, expected: 9 };
            assert_eq!(receiver.payload(&mut [0; 9]).await.unwrap_err(), cut);
        }
        // Empty runs are skipped.
        let (mut receiver, _guards) = raw(&sparse_frame(1, 3, &[[0, 0], [1, 0], [0, 2]], b"1")).await;
        header(&mut receiver).await.unwrap().unwrap();
        let mut found = [7; 3];
        receiver.payload(&mut found).await.unwrap();
        assert_eq!(found, [b'1', 0, 0]);
        assert_eq!(header(&mut receiver).await.unwrap(), None);
    })
    .await;
}
