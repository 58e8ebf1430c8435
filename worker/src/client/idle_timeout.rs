//! Distinguishes a shard that has stopped responding from one behind a slow link.

use std::time::Duration;

use rkyv::util::AlignedVec;
use windlass_common::ids::ShardId;
use windlass_common::wire::{Body, Header};
use windlass_transport::{Connection, FrameReceiver};

use super::control_stream::receive_header;
use super::error::ClientError;

/// The number of bytes that a connection must carry during an idle timeout for its shard to count as active,
/// since a request or reply may still be crossing a slow link. Heartbeats and keep-alives stay well below
/// this threshold.
const TRANSFER_BYTES_MIN: u64 = 256 << 10;

/// Reads the next message from a shard, skipping keep-alives.
pub(super) async fn next_message(
    (connection, shard): (&Connection, ShardId),
    receiver: &mut FrameReceiver,
    buffer: &mut AlignedVec<16>,
    idle_timeout: Duration,
) -> Result<Body, ClientError> {
    let mut transferred_bytes = None;
    loop {
        // Reading a connection's statistics takes a lock, so they are first read after a tenth of the
        // timeout.
        let timeout =
            if transferred_bytes.is_none() { idle_timeout / 10 } else { idle_timeout - idle_timeout / 10 };
        match receive_header(receiver, buffer, shard, timeout).await {
            Err(ClientError::Silent { after, .. }) if after == timeout => {}
            Ok(Header { body: Body::Alive, .. }) => {
                transferred_bytes = None;
                continue;
            }
            other => return other.map(|header| header.body),
        }
        let meter = connection.stats();
        let now = meter.wire_sent + meter.wire_received;
        if transferred_bytes.replace(now).is_some_and(|before| now - before < TRANSFER_BYTES_MIN) {
            return Err(ClientError::silent(shard, idle_timeout));
        }
    }
}
