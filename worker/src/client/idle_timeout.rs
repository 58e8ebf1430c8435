//! Tells a shard that has stopped responding from one behind a slow link.

use std::time::Duration;

use rkyv::util::AlignedVec;
use windlass_common::ids::ShardId;
use windlass_common::wire::{Body, Header};
use windlass_transport::{Connection, FrameReceiver};

use super::control_stream::receive_header;
use super::error::ClientError;

/// A shard is not silent while its connection has carried this many bytes, since the request or the reply may still be
/// on a slow link. Heartbeats and keep-alives stay well below it.
const TRANSFER_BYTES_MIN: u64 = 256 << 10;

/// Reads the next message of a shard, other than a keep-alive.
pub(super) async fn next_message(
    (connection, shard): (&Connection, ShardId),
    receiver: &mut FrameReceiver,
    buffer: &mut AlignedVec<16>,
    idle_timeout: Duration,
) -> Result<Body, ClientError> {
    let mut transferred_bytes = None;
    loop {
        // Reading a connection's statistics takes a lock, so the first part of the timeout does without.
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
