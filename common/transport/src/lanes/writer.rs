//! Sends the payloads of a stream over the lanes in turn.
//!
//! On each lane, the stream has a unidirectional one, which starts with the main stream's id in 8 bytes. Each piece
//! follows its length in 4 bytes.

use std::collections::hash_map::{Entry, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;

use super::Lanes;
use super::inboxes::PIECE_BYTES_MAX;
use crate::frame::records::{Record, take_front};
use crate::frame::{FrameError, write};
use crate::write_queue::WriteQueue;

/// A smaller payload is not worth waking another thread.
const PIECE_BYTES_MIN: usize = 32 << 10;

/// The sending side of one stream's lanes.
#[derive(Debug)]
pub(crate) struct LaneWriter {
    lanes: Arc<Lanes>,
    /// The streams that have been opened so far, by lane.
    pub(crate) streams: HashMap<usize, quinn::SendStream>,
}

impl LaneWriter {
    /// Returns `None` if the connection has no lane.
    pub(crate) fn new(lanes: &Arc<Lanes>) -> Option<Self> {
        lanes.connections().next().map(|_| Self { lanes: Arc::clone(lanes), streams: HashMap::new() })
    }

    /// Writes the chunks, of which the first holds the prefix and the header.
    ///
    /// A piece waits until quinn has accepted the previous one. If it could overtake that, it might fill a window with
    /// bytes that cannot be read yet, and two streams could block each other.
    pub(crate) async fn write(
        &mut self,
        main: &mut quinn::SendStream,
        turn @ (_, is_urgent): (&WriteQueue, bool),
        stall_timeout: Option<Duration>,
        mut chunks: &mut [Bytes],
    ) -> Result<(), FrameError> {
        let mut records = Vec::new();
        put_inline(&mut records, chunks.split_off_first_mut().map(std::mem::take).into_iter().collect());
        while !chunks.is_empty() {
            let mut piece = Vec::new();
            let bytes = take_front(&mut chunks, PIECE_BYTES_MAX, &mut piece);
            let mut prefix = Vec::new();
            let lane = (bytes >= PIECE_BYTES_MIN).then(|| self.next_stream(main.id(), &mut prefix)).flatten();
            let Some((index, stream, write_queue)) = lane else {
                put_inline(&mut records, piece);
                continue;
            };
            records.push(Bytes::copy_from_slice(&Record::OnLane { lane: index }.encode()));
            write(main, turn, stall_timeout, &mut records).await?;
            records.clear();
            prefix.extend((bytes as u32).to_le_bytes());
            piece.insert(0, prefix.into());
            // This fails only on a closed stream, which the write reports.
            let _ = main.priority().and_then(|priority| stream.set_priority(priority));
            write(stream, (write_queue, is_urgent), stall_timeout, &mut piece).await?;
        }
        write(main, turn, stall_timeout, &mut records).await
    }

    /// Returns the next lane's index, stream and queue, or `None` if it allows no further stream. For a new stream, this
    /// adds its start to `prefix`.
    fn next_stream(
        &mut self,
        main: quinn::StreamId,
        prefix: &mut Vec<u8>,
    ) -> Option<(usize, &mut quinn::SendStream, &WriteQueue)> {
        let (index, lane) = self.lanes.next_lane()?;
        let stream = match self.streams.entry(index) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                prefix.extend(u64::from(main).to_le_bytes());
                entry.insert(lane.connection.open_uni().now_or_never()?.ok()?)
            }
        };
        Some((index, stream, &lane.write_queue))
    }
}

fn put_inline(records: &mut Vec<Bytes>, parts: Vec<Bytes>) {
    if let bytes @ 1.. = parts.iter().map(Bytes::len).sum() {
        records.push(Bytes::copy_from_slice(&Record::Inline { bytes }.encode()));
        records.extend(parts);
    }
}
