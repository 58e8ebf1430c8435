//! Tests frame delivery, the errors for malformed frames, and connection statistics.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use windlass_transport::quic_config::{self, quinn};
use windlass_transport::{FrameError, FramePart, FrameReceiver, Limits, Pool, Priority, bytes_of};

use crate::support::{
    LONG_TIMEOUT, Run, SERVER, accept_all, bounded, loopback, manually_driven_runtime, pair,
};

/// The maximum frame header length that the receivers in these tests accept, in bytes.
const HEADER_LIMIT: usize = 1000;

pub(crate) async fn header(receiver: &mut FrameReceiver) -> Result<Option<Vec<u8>>, FrameError> {
    let mut buffer = AlignedVec::new();
    Ok(receiver.header(HEADER_LIMIT, &mut buffer).await?.map(<[u8]>::to_vec))
}

#[tokio::test]
async fn frames_of_every_size_arrive_as_sent_and_are_counted() {
    bounded(async {
        let pair = pair(Limits::default()).await;
        let pool = Pool::new(16 << 20);
        let mut floats = pool.take(1_250_000);
        floats.iter_mut().enumerate().for_each(|(i, value)| *value = i as f32);
        let floats = Arc::new(floats);
        let big = bytes_of(Arc::clone(&floats));

        let answering = tokio::spawn({
            let connection = pair.accepted.clone();
            async move {
                let (mut sender, mut receiver) = connection.accept_stream().await.unwrap();
                let mut buffer = AlignedVec::new();
                let mut values = vec![0f32; 1_250_000];
                while let Some(head) = receiver.header(HEADER_LIMIT, &mut buffer).await.unwrap() {
                    let length = u32::from_le_bytes(head[..4].try_into().unwrap()) as usize;
                    let payload = &mut bytemuck::cast_slice_mut::<f32, u8>(&mut values)[..length];
                    // The header's bytes stay readable while the payload is read.
                    receiver.payload(payload).await.unwrap();
                    sender.send(head, [Bytes::copy_from_slice(payload)]).await.unwrap();
                }
                sender.finish().unwrap();
            }
        });

        let (mut sender, mut receiver) = pair.opened.open_stream(Priority::High).await.unwrap();
        let sizes = [0usize, 1, 5_000_000, 0, 4096, 123_457];
        for size in sizes {
            // Send the payload in several chunks, including empty ones.
            let (front, back) = (big.slice(..size / 3), big.slice(size / 3..size));
            let head = [&(size as u32).to_le_bytes()[..], &[0xab; 17]].concat();
            sender.send(&head, [front, Bytes::new(), back]).await.unwrap();
            assert_eq!(header(&mut receiver).await.unwrap().unwrap(), head);
            let mut back = vec![0; size];
            receiver.payload(&mut back).await.unwrap();
            assert!(back == big[..size], "{size} bytes came back changed");
        }
        sender.finish().unwrap();
        assert_eq!(sender.send(&[], []).await.unwrap_err(), FrameError::Finished);
        assert_eq!(header(&mut receiver).await.unwrap(), None);
        sender.received(LONG_TIMEOUT).await.unwrap();
        answering.await.unwrap();

        let total: u64 = sizes.iter().map(|size| *size as u64).sum();
        let (here, there) = (pair.opened.stats(), pair.accepted.stats());
        for meter in [here, there] {
            assert_eq!((meter.payload_sent, meter.payload_received), (total, total));
            assert_eq!((meter.frames_sent, meter.frames_received), (6, 6));
            assert!(meter.wire_sent > total && meter.wire_received > total, "{meter:?}");
            assert!(meter.wire_sent < total * 5 / 4, "{meter:?}");
            let expected_mtu = if cfg!(target_os = "linux") { 65_400 } else { 16_336 };
            assert_eq!(meter.mtu, expected_mtu, "MTU discovery must reach its bound on loopback");
            assert!(meter.packets_sent > 0 && meter.packets_lost < meter.packets_sent);
        }
        // The buffer returns to the pool once the peer has received all of it and the test has dropped its
        // references.
        drop((big, floats));
        assert_eq!(pool.retained_bytes() / 5_000_000, 1);
    })
    .await;
}

#[tokio::test]
async fn small_windows_slow_the_sender_and_lose_nothing() {
    bounded(async {
        let limits = Limits {
            stream_window: 65_536,
            receive_window: 65_536,
            send_window: 65_536,
            ..Limits::default()
        };
        let pair = pair(limits).await;
        let payload = Bytes::from((0..2_000_000u32).map(|i| (i % 251) as u8).collect::<Vec<u8>>());
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        let sending = tokio::spawn({
            let payload = payload.clone();
            async move {
                sender.send(b"one", [payload.clone()]).await.unwrap();
                sender.send(b"two", [payload]).await.unwrap();
                sender
            }
        });
        let (_forth, mut receiver) = pair.accepted.accept_stream().await.unwrap();
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"one");
        receiver.skip_payload(1_999_999).await.unwrap();
        let mut last = [0];
        receiver.payload(&mut last).await.unwrap();
        assert_eq!(last[0], payload[1_999_999]);
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"two");
        let mut second = vec![0; payload.len()];
        let (front, back) = second.split_at_mut(1_000_001);
        receiver.payload(front).await.unwrap();
        receiver.payload(back).await.unwrap();
        assert!(second == payload);
        sending.await.unwrap();
        assert_eq!(pair.accepted.stats().payload_received, 4_000_000);
    })
    .await;
}

/// Without this limit, hundreds of peers that connect at once would overflow the socket buffer before the
/// server could shrink their windows.
#[tokio::test]
async fn initial_receive_window_limits_new_peer() {
    const BYTES: u64 = 1_000_000;
    bounded(async {
        let pair = pair(Limits { initial_receive_window: 10_000, ..Limits::default() }).await;
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        let payload = Bytes::from(vec![7; BYTES as usize]);
        let sending = tokio::spawn(async move { sender.send(b"head", [payload]).await.map(|()| sender) });
        let (_forth, mut receiver) = pair.accepted.accept_stream().await.unwrap();
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"head");
        let received = || pair.accepted.stats().wire_received;
        tokio::time::sleep(Duration::from_millis(300)).await;
        // Most of these bytes are path MTU probes.
        assert!(received() < BYTES / 4, "{}", received());
        pair.accepted.set_receive_window(2 * BYTES as u32);
        while received() < BYTES {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        receiver.skip_payload(BYTES as usize).await.unwrap();
        sending.await.unwrap().unwrap();
    })
    .await;
}

pub(crate) fn frame(head: &[u8]) -> Vec<u8> {
    [b"WNDL\x02\0\0\0", &(head.len() as u32).to_le_bytes()[..], &[0; 4], head].concat()
}

/// Sends raw bytes on a stream and finishes it. Returns the peer's receiver, and guards that keep the
/// connection open.
pub(crate) async fn raw(bytes: &[u8]) -> (FrameReceiver, impl Sized + use<>) {
    let run = Run::new();
    let (server, address) = run.listen();
    let mut accepted = accept_all(&server);
    let plain = quic_config::endpoint(loopback(), &run.worker, &run.limits).unwrap();
    let connection = plain.connect(address, "server-0.windlass").unwrap().await.unwrap();
    let (mut send, receive) = connection.open_bi().await.unwrap();
    send.write_all(bytes).await.unwrap();
    send.finish().unwrap();
    let accepted = accepted.recv().await.unwrap().unwrap();
    let (sender, receiver) = accepted.accept_stream().await.unwrap();
    (receiver, (server, plain, connection, receive, accepted, sender))
}

#[tokio::test]
async fn each_malformed_frame_has_distinct_error() {
    let changed = |offset: usize, to: u8| {
        let mut bytes = frame(b"head");
        bytes[offset] = to;
        bytes
    };
    let truncated = |part, found, expected| FrameError::Truncated { part, found, expected };
    let cases = [
        (changed(0, b'w'), FrameError::Magic { found: *b"wNDL" }, "begins with the bytes [77, 4e, 44, 4c]"),
        (
            changed(4, 1),
            FrameError::Version { found: 1 },
            "frames of version 1, but this process reads version 2",
        ),
        (changed(5, 1), FrameError::Version { found: 258 }, "frames of version 258"),
        (
            changed(7, 1),
            FrameError::Reserved { found: (256, 0) },
            "reserved fields are (256, 0) instead of 0",
        ),
        (changed(6, 3), FrameError::Reserved { found: (3, 0) }, "reserved fields are (3, 0) instead of 0"),
        (changed(12, 9), FrameError::Reserved { found: (0, 9) }, "reserved fields are (0, 9) instead of 0"),
        (
            frame(&[0; HEADER_LIMIT + 1]),
            FrameError::HeaderTooLong { found: 1001, limit: 1000 },
            "1001 bytes, over the limit of 1000",
        ),
        (
            changed(11, 0xff),
            FrameError::HeaderTooLong { found: 0xff00_0004, limit: 1000 },
            "over the limit of 1000",
        ),
        (
            frame(b"")[..1].to_vec(),
            truncated(FramePart::Prefix, 1, 16),
            "inside the prefix of a frame, after 1 of 16",
        ),
        (frame(b"")[..15].to_vec(), truncated(FramePart::Prefix, 15, 16), "after 15 of 16 bytes"),
        (
            frame(b"head")[..16].to_vec(),
            truncated(FramePart::Header, 0, 4),
            "inside the header of a frame, after 0 of 4",
        ),
        (frame(b"head")[..19].to_vec(), truncated(FramePart::Header, 3, 4), "after 3 of 4 bytes"),
    ];
    bounded(async {
        for (bytes, expected, message) in cases {
            let (mut receiver, _guards) = raw(&bytes).await;
            let error = header(&mut receiver).await.unwrap_err();
            assert_eq!(error, expected);
            assert!(error.to_string().contains(message), "\"{error}\" does not say \"{message}\"");
            assert_eq!(
                header(&mut receiver).await.unwrap_err(),
                expected,
                "a poisoned stream must keep returning the same error"
            );
        }
        let (mut receiver, _guards) = raw(&frame(&[7; HEADER_LIMIT])).await;
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), vec![7; HEADER_LIMIT]);
        assert_eq!(header(&mut receiver).await.unwrap(), None);
    })
    .await;
}

#[tokio::test]
async fn truncated_payload_poisons_stream() {
    bounded(async {
        let bytes = [frame(b"head"), vec![1; 10]].concat();
        let (mut receiver, _guards) = raw(&bytes).await;
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"head");
        let cut = FrameError::Truncated { part: FramePart::Payload, found: 10, expected: 11 };
        assert_eq!(receiver.payload(&mut [0; 11]).await.unwrap_err(), cut);
        // The truncation must not look like a clean end of the stream.
        assert_eq!(header(&mut receiver).await.unwrap_err(), FrameError::Interrupted);

        let (mut receiver, _guards) = raw(&bytes).await;
        header(&mut receiver).await.unwrap();
        assert_eq!(receiver.skip_payload(11).await.unwrap_err(), cut);
        assert_eq!(receiver.payload(&mut [0; 1]).await.unwrap_err(), FrameError::Interrupted);
    })
    .await;
}

#[tokio::test]
async fn header_read_is_cancel_safe() {
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        let mut accepted = accept_all(&server);
        let plain = quic_config::endpoint(loopback(), &run.worker, &run.limits).unwrap();
        let connection = plain.connect(address, "server-0.windlass").unwrap().await.unwrap();
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        let bytes = [frame(b"a header"), frame(b"another")].concat();
        send.write_all(&bytes[..1]).await.unwrap();
        let accepted = accepted.recv().await.unwrap().unwrap();
        let (_sender, mut receiver) = accepted.accept_stream().await.unwrap();

        let mut found = Vec::new();
        let mut rest = bytes[1..].iter();
        while found.len() < 2 {
            // The read is canceled after a millisecond, whether or not the last byte has arrived.
            if let Ok(head) = tokio::time::timeout(Duration::from_millis(1), header(&mut receiver)).await {
                found.push(head.unwrap().unwrap());
            }
            if let Some(byte) = rest.next() {
                send.write_all(&[*byte]).await.unwrap();
            }
        }
        assert_eq!(found, [&b"a header"[..], b"another"]);
    })
    .await;
}

#[tokio::test]
async fn canceled_operations_poison_stream() {
    bounded(async {
        let limits = Limits { stream_window: 65_536, receive_window: 65_536, ..Limits::default() };
        let pair = pair(Limits { send_window: 65_536, ..limits }).await;
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        let payload = Bytes::from(vec![0; 1_000_000]);
        // The peer does not read, so the flow-control windows fill and the send cannot complete.
        let sending = sender.send(b"head", [payload]);
        assert!(tokio::time::timeout(Duration::from_millis(100), sending).await.is_err());
        assert_eq!(sender.send(b"head", []).await.unwrap_err(), FrameError::Interrupted);
        assert_eq!(sender.finish().unwrap_err(), FrameError::Interrupted);

        let (_forth, mut receiver) = pair.accepted.accept_stream().await.unwrap();
        header(&mut receiver).await.unwrap();
        let mut into = vec![0; 1_000_000];
        assert!(tokio::time::timeout(Duration::from_millis(100), receiver.payload(&mut into)).await.is_err());
        assert_eq!(header(&mut receiver).await.unwrap_err(), FrameError::Interrupted);
    })
    .await;
}

#[tokio::test]
async fn chunked_frame_equals_whole_frame() {
    bounded(async {
        let pair = pair(Limits::default()).await;
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        let payload: Bytes = (0..300_000_u32).map(|i| (i % 251) as u8).collect::<Vec<u8>>().into();
        let interrupted = Err(FrameError::Interrupted);
        assert_eq!(sender.chunk(payload.slice(..1)).await, interrupted, "no frame is in progress");
        assert_eq!(sender.end(), interrupted);
        // Send one frame whole, the next in chunks, and a third whole.
        sender.send(b"one", [payload.clone()]).await.unwrap();
        sender.begin(b"two", []).await.unwrap();
        let (_forth, mut receiver) = pair.accepted.accept_stream().await.unwrap();
        let mut found = vec![0; payload.len()];
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"one");
        receiver.payload(&mut found).await.unwrap();
        assert!(found == payload);
        // The start of a frame arrives even though the rest has not been sent yet.
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"two");
        for piece in [0..0, 0..1, 1..200_000] {
            sender.chunk(payload.slice(piece.clone())).await.unwrap();
            assert_eq!(sender.send(b"between", []).await, interrupted);
            assert_eq!(sender.begin(b"between", []).await, interrupted);
            assert_eq!(sender.finish(), interrupted);
            receiver.payload(&mut found[piece.clone()]).await.unwrap();
            assert!(found[piece.clone()] == payload[piece]);
        }
        sender.chunk(payload.slice(200_000..)).await.unwrap();
        sender.end().unwrap();
        assert_eq!(sender.end(), interrupted);
        receiver.payload(&mut found[200_000..]).await.unwrap();
        assert!(found == payload);
        sender.send(b"three", []).await.unwrap();
        sender.finish().unwrap();
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"three");
        assert_eq!(header(&mut receiver).await.unwrap(), None);
        let (here, there) = (pair.opened.stats(), pair.accepted.stats());
        assert_eq!((here.frames_sent, here.payload_sent), (3, 600_000));
        assert_eq!((there.frames_received, there.payload_received), (3, 600_000));
    })
    .await;
}

#[tokio::test]
async fn canceled_chunk_poisons_stream() {
    bounded(async {
        let limits = Limits { stream_window: 65_536, receive_window: 65_536, ..Limits::default() };
        let pair = pair(Limits { send_window: 65_536, ..limits }).await;
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        sender.begin(b"head", []).await.unwrap();
        // The peer does not read, so the flow-control windows fill and the send cannot complete.
        let sending = sender.chunk(Bytes::from(vec![0; 1_000_000]));
        assert!(tokio::time::timeout(Duration::from_millis(100), sending).await.is_err());
        let interrupted = Err(FrameError::Interrupted);
        assert_eq!(sender.chunk(Bytes::new()).await, interrupted);
        assert_eq!(sender.end(), interrupted);
        assert_eq!(sender.send(b"head", []).await, interrupted);
    })
    .await;
}

#[tokio::test]
async fn dropped_stream_is_reported_to_peer() {
    bounded(async {
        let pair = pair(Limits::default()).await;
        let (mut sender, receiver) = pair.opened.open_stream(Priority::Low(0)).await.unwrap();
        sender.send(b"hello", []).await.unwrap();
        let (mut forth, mut back) = pair.accepted.accept_stream().await.unwrap();
        assert_eq!(header(&mut back).await.unwrap().unwrap(), b"hello");
        drop((back, receiver));
        for given_up in [&mut sender, &mut forth] {
            let reported = loop {
                // Sends keep succeeding until the peer's notification arrives.
                if let Err(error) = given_up.send(b"anybody?", []).await {
                    break error;
                }
                tokio::task::yield_now().await;
            };
            assert_eq!(reported, FrameError::Reset { code: 0 });
            assert_eq!(given_up.received(LONG_TIMEOUT).await.unwrap_err(), reported);
        }
    })
    .await;
}

#[test]
fn waiting_for_stream_end_times_out() {
    let run = Run::new();
    let (here, there) = (manually_driven_runtime(), manually_driven_runtime());
    let (server, address) = there.block_on(async { run.listen() });
    let (connected, until_connected) = tokio::sync::oneshot::channel::<()>();
    let (stand_still, until_still) = tokio::sync::oneshot::channel();
    // The peer's runtime runs until both sides are connected, and is then suspended.
    std::thread::spawn(move || {
        let guards = there.block_on(bounded(async {
            let connection = server.accept().await.unwrap().finish().await.unwrap();
            until_connected.await.unwrap();
            (server, connection)
        }));
        stand_still.send((there, guards)).unwrap();
    });
    here.block_on(bounded(async {
        let client = run.client();
        let connection = client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
        connected.send(()).unwrap();
        let guards = until_still.await.unwrap();
        let (mut sender, _receiver) = connection.open_stream(Priority::Normal).await.unwrap();
        sender.send(b"head", [Bytes::from(vec![0; 1000])]).await.unwrap();
        sender.finish().unwrap();
        let error = sender.received(Duration::from_millis(100)).await.unwrap_err();
        assert_eq!(error.to_string(), "the peer did not confirm the end of the stream within 0.1 s");
        // A runtime may not be dropped inside another one.
        std::thread::spawn(move || drop(guards)).join().unwrap();
    }));
}

#[tokio::test]
async fn received_data_is_readable_after_close() {
    bounded(async {
        let pair = pair(Limits::default()).await;
        let (mut sender, _receiver) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        sender.send(b"last words", [Bytes::from(vec![5; 1_000_000])]).await.unwrap();
        sender.finish().unwrap();
        sender.received(LONG_TIMEOUT).await.unwrap();
        pair.opened.close(0, "done");
        pair.accepted.closed().await;
        let (_forth, mut receiver) = pair.accepted.accept_stream().await.unwrap();
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"last words");
        let mut payload = vec![0; 1_000_000];
        receiver.payload(&mut payload).await.unwrap();
        assert!(payload.iter().all(|byte| *byte == 5));
        assert_eq!(header(&mut receiver).await.unwrap(), None);
    })
    .await;
}

#[tokio::test]
async fn closing_after_the_answers_delivers_all() {
    bounded(async {
        let pair = pair(Limits::default()).await;
        let serving = tokio::spawn({
            let connection = pair.accepted.clone();
            async move {
                let (mut sender, mut receiver) = connection.accept_stream().await.unwrap();
                let mut sum = 0u64;
                while let Some(head) = header(&mut receiver).await.unwrap() {
                    let mut payload = vec![0; 300_000];
                    receiver.payload(&mut payload).await.unwrap();
                    sum += payload.iter().map(|byte| u64::from(*byte)).sum::<u64>();
                    sender.send(&head, []).await.unwrap();
                }
                // The server finishes its side only after reading everything, which signals that the peer can
                // safely close.
                sender.finish().unwrap();
                (sum, connection.closed().await)
            }
        });
        let (mut sender, mut receiver) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        for number in 0..10u8 {
            sender.send(&[number], [Bytes::from(vec![1; 300_000])]).await.unwrap();
        }
        sender.finish().unwrap();
        let mut answered = Vec::new();
        while let Some(head) = header(&mut receiver).await.unwrap() {
            answered.extend(head);
        }
        assert_eq!(answered, (0..10).collect::<Vec<u8>>());
        pair.opened.close(3, "done");
        pair.client.shutdown(Duration::from_secs(10)).await;
        let (sum, lost) = serving.await.unwrap();
        assert_eq!(sum, 3_000_000);
        assert_eq!(lost.to_string(), "the peer closed the connection: done (code 3)");
    })
    .await;
}

#[tokio::test]
async fn reset_stream_is_an_error() {
    bounded(async {
        let run = Run::new();
        let (server, address) = run.listen();
        let mut accepted = accept_all(&server);
        let plain = quic_config::endpoint(loopback(), &run.worker, &run.limits).unwrap();
        let connection = plain.connect(address, "server-0.windlass").unwrap().await.unwrap();
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        send.write_all(&frame(b"head")).await.unwrap();
        let accepted = accepted.recv().await.unwrap().unwrap();
        let (_sender, mut receiver) = accepted.accept_stream().await.unwrap();
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"head");
        send.reset(quinn::VarInt::from_u32(9)).unwrap();
        assert_eq!(header(&mut receiver).await.unwrap_err(), FrameError::Reset { code: 9 });
    })
    .await;
}
