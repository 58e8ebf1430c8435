//! Tells a shard that has stopped responding from one behind a slow link.

use std::time::Duration;

use rkyv::util::AlignedVec;
use windlass_common::ids::ShardId;
use windlass_common::wire::{Body, Header};
use windlass_transport::{Connection, FrameReceiver};

use super::control_stream::next;
use super::error::ClientError;

/// A shard is not silent while its connection has carried this many bytes, since the request or the reply may still be
/// on a slow link. Heartbeats and keep-alives stay well below it.
const TRANSFER_BYTES_MIN: u64 = 256 << 10;

/// Reads the next message of a shard, other than a keep-alive.
pub(super) async fn next_message(
    (connection, shard): (&Connection, ShardId),
    receiver: &mut FrameReceiver,
    buffer: &mut AlignedVec<16>,
    silence: Duration,
) -> Result<Body, ClientError> {
    let mut carried = None;
    loop {
        // Reading a connection's statistics takes a lock, so the first part of the timeout does without.
        let within = if carried.is_none() { silence / 10 } else { silence - silence / 10 };
        match next(receiver, buffer, shard, within).await {
            Err(ClientError::Silent { after, .. }) if after == within => {}
            Ok(Header { body: Body::Alive, .. }) => {
                carried = None;
                continue;
            }
            other => return other.map(|header| header.body),
        }
        let meter = connection.stats();
        let now = meter.wire_sent + meter.wire_received;
        if carried.replace(now).is_some_and(|before| now - before < TRANSFER_BYTES_MIN) {
            return Err(ClientError::silent(shard, silence));
        }
    }
}
