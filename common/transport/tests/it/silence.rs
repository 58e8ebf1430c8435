//! Tests that every wait ends if the peer dies, and that waits with a stall timeout also end if the peer
//! stops making progress.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use windlass_transport::quic_config;
use windlass_transport::{
    ConnectionLost, FrameError, FramePart, FrameReceiver, Limits, Priority, SparsePayload,
};

use crate::support::{
    LONG_TIMEOUT, Run, SERVER, accept_all, bounded, loopback, manually_driven_runtime, pair,
};

/// How long a frame may make no progress before its read or write fails.
const STALL_TIMEOUT: Duration = Duration::from_millis(400);
/// The per-stream flow-control window in bytes, which is small so that senders block quickly.
const WINDOW: u64 = 65_536;

fn small_window_limits() -> Limits {
    Limits { stream_window: WINDOW, ..Limits::default() }
}

async fn header(receiver: &mut FrameReceiver) -> Result<Option<Vec<u8>>, FrameError> {
    let mut buffer = AlignedVec::new();
    Ok(receiver.header(1000, &mut buffer).await?.map(<[u8]>::to_vec))
}

#[test]
fn every_wait_ends_after_the_idle_timeout_of_a_peer_that_is_dead() {
    let run = Run::with_limits(Limits {
        idle_timeout: Duration::from_secs(1),
        streams: 2,
        ..small_window_limits()
    });
    let (here, there) = (manually_driven_runtime(), manually_driven_runtime());
    let (server, address) = here.block_on(async { run.listen() });
    let client = there.block_on(async { run.client() });
    let (accepted, until_accepted) = tokio::sync::oneshot::channel::<()>();
    let (stands, until_it_stands) = tokio::sync::oneshot::channel::<()>();
    // The client's runtime is suspended in the middle of a frame.
    let peer = std::thread::spawn(move || {
        let guards = there.block_on(bounded(async {
            let connection = client.connect(address, SERVER, LONG_TIMEOUT).await.unwrap();
            let (mut sender, receiver) = connection.open_stream(Priority::Normal).await.unwrap();
            sender.send(b"head", [Bytes::from_static(&[0; 10])]).await.unwrap();
            until_accepted.await.unwrap();
            (connection, sender, receiver)
        }));
        stands.send(()).unwrap();
        (there, client, guards)
    });
    let ends = here.block_on(bounded(async {
        let connection = server.accept().await.unwrap().finish().await.unwrap();
        let (mut sender, mut receiver) = connection.accept_stream().await.unwrap();
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"head");
        accepted.send(()).unwrap();
        // Data sent before the client is suspended would still be acknowledged.
        until_it_stands.await.unwrap();
        let (mut last, mut silent) = connection.open_stream(Priority::Normal).await.unwrap();
        last.send(b"head", []).await.unwrap();
        last.finish().unwrap();
        let (_other, mut skipped) = connection.open_stream(Priority::Normal).await.unwrap();
        let mut into = [0; 20];
        let payload = Bytes::from(vec![0; 1_000_000]);
        let ends = tokio::join!(
            connection.closed(),
            async { connection.accept_stream().await.map(drop).unwrap_err() },
            async { connection.open_stream(Priority::Normal).await.map(drop).unwrap_err() },
            async { lost(header(&mut silent).await) },
            async { lost(receiver.payload(&mut into).await) },
            async { lost(skipped.skip_payload(1).await) },
            async { lost(sender.send(b"head", [payload]).await) },
            async { lost(last.received(LONG_TIMEOUT).await) },
        );
        [ends.0, ends.1, ends.2, ends.3, ends.4, ends.5, ends.6, ends.7]
    }));
    assert!(ends.iter().all(|end| *end == ConnectionLost::TimedOut), "{ends:?}");
    drop(peer.join().unwrap());
}

fn lost<T: std::fmt::Debug>(result: Result<T, FrameError>) -> ConnectionLost {
    match result.unwrap_err() {
        FrameError::Lost(lost) => lost,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn unread_frame_times_out() {
    bounded(async {
        let pair = pair(small_window_limits()).await;
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        sender.set_stall_timeout(STALL_TIMEOUT);
        let error = sender.send(b"head", [Bytes::from(vec![0; 1_000_000])]).await.unwrap_err();
        assert_eq!(error, FrameError::WriteStalled { time_limit: STALL_TIMEOUT });
        assert_eq!(error.to_string(), "the peer has not read any data for 0.4 s");
        assert_eq!(sender.send(b"head", []).await.unwrap_err(), FrameError::Interrupted);
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        sender.set_stall_timeout(STALL_TIMEOUT);
        let mut changes = SparsePayload::default();
        changes.push(&Bytes::from(vec![0; 1_000_000]), std::iter::once(0..2000));
        let error = sender.send_changes(b"head", changes).await.unwrap_err();
        assert_eq!(error, FrameError::WriteStalled { time_limit: STALL_TIMEOUT });
    })
    .await;
}

#[tokio::test]
async fn unread_chunk_times_out() {
    bounded(async {
        let pair = pair(small_window_limits()).await;
        let write_stalled = Err(FrameError::WriteStalled { time_limit: STALL_TIMEOUT });
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        sender.set_stall_timeout(STALL_TIMEOUT);
        sender.begin(b"head", []).await.unwrap();
        // The stall timeout does not apply between chunks.
        tokio::time::sleep(STALL_TIMEOUT * 2).await;
        sender.chunk(Bytes::from(vec![0; 1000])).await.unwrap();
        assert_eq!(sender.chunk(Bytes::from(vec![0; 1_000_000])).await, write_stalled);
        assert_eq!(sender.end(), Err(FrameError::Interrupted));
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        sender.set_stall_timeout(STALL_TIMEOUT);
        assert_eq!(sender.begin(&vec![0; 1_000_000], []).await, write_stalled);
        assert_eq!(sender.chunk(Bytes::new()).await, Err(FrameError::Interrupted));
    })
    .await;
}

#[tokio::test]
async fn slow_peer_making_progress_does_not_time_out() {
    bounded(async {
        let pair = pair(small_window_limits()).await;
        let (mut sender, _back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
        sender.set_stall_timeout(STALL_TIMEOUT * 2);
        let started = std::time::Instant::now();
        let reading = async {
            let (_forth, mut receiver) = pair.accepted.accept_stream().await.unwrap();
            receiver.set_stall_timeout(STALL_TIMEOUT * 2);
            header(&mut receiver).await.unwrap().unwrap();
            // The whole transfer takes much longer than the stall timeout, but each pause is shorter.
            for _ in 0..20 {
                tokio::time::sleep(STALL_TIMEOUT / 4).await;
                receiver.payload(&mut vec![0; WINDOW as usize]).await.unwrap();
            }
        };
        let payload = Bytes::from(vec![0; 20 * WINDOW as usize]);
        let (sent, ()) = tokio::join!(sender.send(b"head", [payload]), reading);
        sent.unwrap();
        assert!(started.elapsed() > STALL_TIMEOUT * 3);
    })
    .await;
}

#[tokio::test]
async fn a_frame_waits_as_long_as_payload_arrives_on_another_stream() {
    bounded(async {
        let pair = pair(small_window_limits()).await;
        let open = async || {
            let (mut sender, back) = pair.opened.open_stream(Priority::Normal).await.unwrap();
            sender.begin(b"head", []).await.unwrap();
            let (forth, mut receiver) = pair.accepted.accept_stream().await.unwrap();
            header(&mut receiver).await.unwrap().unwrap();
            (sender, receiver, (back, forth))
        };
        let ((_stalled, mut waiting, _ends), (mut sender, mut receiver, _other_ends)) =
            (open().await, open().await);
        waiting.set_stall_timeout(STALL_TIMEOUT * 2);
        let (mut byte, mut other_byte) = ([0], [0]);
        let mut waiting = std::pin::pin!(waiting.payload(&mut byte));
        let other_stream = async {
            for _ in 0..20 {
                tokio::time::sleep(STALL_TIMEOUT / 4).await;
                sender.chunk(Bytes::from_static(b"x")).await.unwrap();
                receiver.payload(&mut other_byte).await.unwrap();
            }
        };
        tokio::select! {
            early = &mut waiting => panic!("{early:?}"),
            () = other_stream => {}
        }
        assert!(matches!(waiting.await, Err(FrameError::ReadStalled { .. })));
    })
    .await;
}

/// Sends raw bytes on a stream that stays open. Returns the peer's receiver, and guards that keep the
/// connection open.
async fn raw(bytes: &[u8]) -> (FrameReceiver, impl Sized + use<>) {
    let run = Run::new();
    let (server, address) = run.listen();
    let mut accepted = accept_all(&server);
    let plain = quic_config::endpoint(loopback(), &run.worker, &run.limits).unwrap();
    let connection = plain.connect(address, "server-0.windlass").unwrap().await.unwrap();
    let (mut send, receive) = connection.open_bi().await.unwrap();
    send.write_all(bytes).await.unwrap();
    let accepted = accepted.recv().await.unwrap().unwrap();
    let (sender, mut receiver) = accepted.accept_stream().await.unwrap();
    receiver.set_stall_timeout(STALL_TIMEOUT);
    (receiver, (server, plain, connection, send, receive, accepted, sender))
}

#[tokio::test]
async fn stalled_frame_times_out_and_reports_position() {
    let read_stalled =
        |part, found, expected| FrameError::ReadStalled { part, found, expected, time_limit: STALL_TIMEOUT };
    let frame = b"WNDL\x02\0\0\0\x04\0\0\0\0\0\0\0head12345";
    bounded(async {
        let (mut receiver, _guards) = raw(&frame[..7]).await;
        let error = header(&mut receiver).await.unwrap_err();
        assert_eq!(error, read_stalled(FramePart::Prefix, 7, 16));
        let message = "the peer stopped inside the prefix of a frame, after 7 of 16 bytes, and sent nothing more for 0.4 s";
        assert_eq!(error.to_string(), message);
        let (mut receiver, _guards) = raw(&frame[..18]).await;
        assert_eq!(header(&mut receiver).await.unwrap_err(), read_stalled(FramePart::Header, 2, 4));
        let (mut receiver, _guards) = raw(frame).await;
        assert_eq!(header(&mut receiver).await.unwrap().unwrap(), b"head");
        assert_eq!(receiver.payload(&mut [0; 9]).await.unwrap_err(), read_stalled(FramePart::Payload, 5, 9));
        let (mut receiver, _guards) = raw(frame).await;
        header(&mut receiver).await.unwrap().unwrap();
        assert_eq!(receiver.changes(&mut [0; 9]).await.unwrap_err(), read_stalled(FramePart::Payload, 5, 9));
        let (mut receiver, _guards) = raw(frame).await;
        header(&mut receiver).await.unwrap().unwrap();
        // A part of the payload is not lent, and stays to be read.
        assert_eq!(receiver.lend_payload(9, 1).await, Ok(None));
        let collected = receiver.with_payload(9, &mut Vec::new(), <[u8]>::len).await;
        assert_eq!(collected.unwrap_err(), read_stalled(FramePart::Payload, 5, 9));
        let (mut receiver, _guards) = raw(frame).await;
        header(&mut receiver).await.unwrap().unwrap();
        assert_eq!(receiver.skip_payload(6).await.unwrap_err(), read_stalled(FramePart::Payload, 5, 6));
        assert_eq!(header(&mut receiver).await.unwrap_err(), FrameError::Interrupted);
    })
    .await;
}

#[tokio::test]
async fn stall_timeout_does_not_apply_between_frames() {
    bounded(async {
        let (mut receiver, _guards) = raw(b"WNDL\x02\0\0\0\x04\0\0\0\0\0\0\0head").await;
        header(&mut receiver).await.unwrap().unwrap();
        // The only way to check that no timeout fires is to wait.
        let waiting = tokio::time::timeout(STALL_TIMEOUT * 3, header(&mut receiver)).await;
        assert!(waiting.is_err(), "{waiting:?}");
    })
    .await;
}

/// Lists what bounds each wait in the transport: a timeout from an argument or from the limits, the stream's
/// stall timeout, or only the lifetime of the connection. A new public async function must be classified here
/// and tested.
#[test]
fn every_public_async_fn_has_known_bound() {
    let sources = [
        include_str!("../../src/address.rs"),
        include_str!("../../src/connection.rs"),
        include_str!("../../src/endpoint.rs"),
        include_str!("../../src/endpoint/connect.rs"),
        include_str!("../../src/frame/receiver.rs"),
        include_str!("../../src/frame/sender.rs"),
        include_str!("../../src/incoming.rs"),
    ];
    let function_name = |line: &str| {
        let rest = line.trim_start().strip_prefix("pub async fn ")?;
        Some(rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>())
    };
    let found: BTreeSet<String> = sources.iter().flat_map(|s| s.lines()).filter_map(function_name).collect();
    let by_deadline = [
        "connect",
        "connect_to",
        "shutdown",
        "finish",
        "finish_if",
        "defer",
        "resolve",
        "resolve_all",
        "received",
        "accept_shared_memory",
        "open_lanes",
    ];
    let by_stall_timeout = [
        "send",
        "send_changes",
        "send_in_targets",
        "begin",
        "chunk",
        "header",
        "payload",
        "changes",
        "skip_payload",
        "payload_pieces",
        "with_payload",
        "lend_payload",
    ];
    let by_connection = ["accept", "accept_stream", "open_stream", "closed", "offer_shared_memory"];
    let known = by_deadline.iter().chain(&by_stall_timeout).chain(&by_connection);
    assert_eq!(found, known.map(|name| (*name).to_owned()).collect());
}
