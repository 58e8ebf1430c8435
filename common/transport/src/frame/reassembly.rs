//! Puts the bytes of a stream in order.
//!
//! Quinn closes a connection if one stream has more than 1,024 gaps in its buffer. On a long, fast path a single burst
//! of loss leaves more than that. So bytes from other nodes are taken from quinn as they arrive, and are ordered here.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::error::FrameError;

/// The maximum number of bytes buffered behind a gap, which covers 14 round trips of 150 ms at 1 Gbit/s. Flow
/// control does not limit these bytes, since quinn considers them read.
const OUT_OF_ORDER_BYTES_MAX: usize = 256 << 20;
/// The minimum size charged for a buffered chunk, since each chunk keeps the memory of a whole packet alive.
const CHUNK_BYTES_MIN: usize = 1200;

/// The bytes of a QUIC stream, in order.
#[derive(Debug)]
pub(crate) struct QuicChunks {
    stream: quinn::RecvStream,
    /// `None` if quinn orders the bytes, as it does for the few, large packets within a node.
    reassembly: Option<Reassembly>,
}

impl QuicChunks {
    pub(crate) fn new(stream: quinn::RecvStream, is_local: bool) -> Self {
        Self { stream, reassembly: (!is_local).then(Reassembly::default) }
    }

    /// Returns the next bytes, or an empty buffer at the end of the stream. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Bytes, FrameError> {
        loop {
            if let Some(bytes) = self.reassembly.as_mut().and_then(Reassembly::pop) {
                return Ok(bytes);
            }
            let chunk = self.stream.read_chunk(usize::MAX, self.reassembly.is_none()).await?;
            match (chunk, &mut self.reassembly) {
                (Some(chunk), Some(reassembly)) => reassembly.insert(chunk.offset, chunk.bytes)?,
                (chunk, _) => return Ok(chunk.map(|chunk| chunk.bytes).unwrap_or_default()),
            }
        }
    }
}

/// Orders chunks that do not overlap.
#[derive(Debug, Default)]
struct Reassembly {
    /// The offset of the next chunk to return.
    next_offset: u64,
    /// The chunks that have arrived but have not been returned, keyed by stream offset in bytes.
    chunks: BTreeMap<u64, Bytes>,
    /// The total size of `chunks`, counting each as at least `CHUNK_BYTES_MIN`.
    buffered_bytes: usize,
}

impl Reassembly {
    fn insert(&mut self, offset: u64, bytes: Bytes) -> Result<(), FrameError> {
        self.buffered_bytes += bytes.len().max(CHUNK_BYTES_MIN);
        self.chunks.insert(offset, bytes);
        if self.buffered_bytes > OUT_OF_ORDER_BYTES_MAX {
            return Err(FrameError::GapNotFilled { limit: OUT_OF_ORDER_BYTES_MAX });
        }
        Ok(())
    }

    fn pop(&mut self) -> Option<Bytes> {
        let bytes = self.chunks.first_entry().filter(|first| *first.key() == self.next_offset)?.remove();
        self.next_offset += bytes.len() as u64;
        self.buffered_bytes -= bytes.len().max(CHUNK_BYTES_MIN);
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_come_out_in_order_and_a_gap_cannot_hold_unlimited_memory() {
        let mut reassembly = Reassembly::default();
        let mut insert = |offset, text: &'static str| {
            reassembly.insert(offset, text.into()).unwrap();
            String::from_utf8(std::iter::from_fn(|| reassembly.pop()).flatten().collect()).unwrap()
        };
        assert_eq!(
            [insert(5, "f"), insert(2, "cd"), insert(0, "ab"), insert(4, "e")],
            ["", "", "abcd", "ef"]
        );
        let fitting = (7..).take_while(|&offset| reassembly.insert(offset, "x".into()).is_ok()).count();
        assert_eq!(fitting, OUT_OF_ORDER_BYTES_MAX / CHUNK_BYTES_MIN);
    }
}
