//! Tests that a local peer never has more data in flight than the socket buffer holds, whatever size the
//! kernel granted. This holds once MTU discovery has ended, about one round trip after the handshake.

use std::thread;
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use windlass_transport::{Limits, Priority};

use crate::support::{LONG_TIMEOUT, Run, SERVER, bounded, manually_driven_runtime};

/// The size of the test payload.
const BYTES: usize = 3 << 20;
/// The size of datagrams until MTU discovery has succeeded.
const INITIAL_MTU: u16 = 1200;

/// Sends a payload to a receiver that pauses before reading it, and returns the number of lost packets.
async fn count_lost_packets(socket_buffer: usize) -> u64 {
    let run = Run::with_limits(Limits { socket_buffer, ..Limits::default() });
    let (address_tx, address_rx) = std::sync::mpsc::channel();
    let reader_run = run.clone();
    let reader = thread::spawn(move || {
        let runtime = manually_driven_runtime();
        let (mut receiver, _open) = runtime.block_on(async {
            let (server, address) = reader_run.listen();
            address_tx.send(address).unwrap();
            let connection = server.accept().await.unwrap().finish().await.unwrap();
            assert!(
                0 < connection.socket_buffer_bytes()
                    && connection.socket_buffer_bytes() as usize <= socket_buffer
            );
            let (sender, mut receiver) = connection.accept_stream().await.unwrap();
            assert!(receiver.header(16, &mut AlignedVec::new()).await.unwrap().is_some());
            (receiver, (sender, connection, server))
        });
        thread::sleep(Duration::from_millis(100));
        let mut payload = vec![0; BYTES];
        runtime.block_on(receiver.payload(&mut payload)).unwrap();
        assert!(payload.iter().all(|byte| *byte == 7));
    });
    let client = run.client();
    let connection = client.connect(address_rx.recv().unwrap(), SERVER, LONG_TIMEOUT).await.unwrap();
    // The kernel charges twice the size of a small datagram, which leaves no room for the large MTU probe.
    while connection.stats().mtu == INITIAL_MTU {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let (mut sender, _receiver) = connection.open_stream(Priority::Normal).await.unwrap();
    sender.send(b"head", [Bytes::from(vec![7; BYTES])]).await.unwrap();
    while !reader.is_finished() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    reader.join().unwrap();
    connection.stats().packets_lost
}

#[tokio::test]
async fn no_packets_are_lost_with_small_socket_buffers() {
    bounded(async {
        for socket_buffer in [200 << 10, 1 << 20, 4 << 20] {
            assert_eq!(count_lost_packets(socket_buffer).await, 0, "{socket_buffer} bytes");
        }
    })
    .await;
}
