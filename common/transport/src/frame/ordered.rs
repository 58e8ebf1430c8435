//! Restores the bytes that were written to a stream, whether they were sent inline, in shared memory or on lanes.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use super::error::FrameError;
use super::reassembly::QuicChunks;
use super::records::{RECORD_BYTES, Record};
use crate::lanes::{LaneReader, Lanes};
use crate::shared_memory::{PageReader, WindowSlot};

/// A stream whose bytes are read in order. References to shared memory and lanes are replaced with the bytes that they
/// point to.
#[derive(Debug)]
pub(crate) struct OrderedStream {
    chunks: QuicChunks,
    pages: PageReader,
    lanes: LaneReader,
    /// Whether the stream consists of records, once its first byte has arrived.
    has_records: Option<bool>,
    /// The bytes from the QUIC stream that have not been decoded yet.
    input: Bytes,
    /// The bytes of the next record header that have arrived so far.
    record: Vec<u8>,
    /// The number of bytes remaining in the current inline record.
    inline_bytes: usize,
}

impl OrderedStream {
    pub(crate) fn new(
        stream: quinn::RecvStream,
        is_local: bool,
        window: &WindowSlot,
        lanes: &Arc<Lanes>,
    ) -> Self {
        let (pages, lanes) = (PageReader::new(window, stream.id()), LaneReader::new(lanes, stream.id()));
        let (has_records, input, record, inline_bytes) = Default::default();
        let chunks = QuicChunks::new(stream, is_local);
        Self { chunks, pages, lanes, has_records, input, record, inline_bytes }
    }

    /// Returns the next bytes, or an empty buffer at the end of the stream. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Result<Bytes, FrameError> {
        loop {
            if let Some(bytes) = self.pop().await? {
                return Ok(bytes);
            }
            match self.chunks.next().await? {
                end if end.is_empty() => return Ok(end),
                bytes => self.push(bytes),
            }
        }
    }

    /// Supplies the next bytes of the stream. Call this only after [`pop`](Self::pop) has returned `None`.
    fn push(&mut self, input: Bytes) {
        let may_have_records = || self.pages.has_window() || self.lanes.is_in_use();
        self.has_records.get_or_insert_with(|| may_have_records() && Record::begins(&input));
        self.input = input;
    }

    /// The next chunk, or `None` if more input is needed. This method is cancel safe.
    async fn pop(&mut self) -> Result<Option<Bytes>, FrameError> {
        if self.has_records != Some(true) {
            return Ok(Some(std::mem::take(&mut self.input)).filter(|chunk| !chunk.is_empty()));
        }
        while self.inline_bytes == 0 {
            self.record.put((&mut self.input).take(RECORD_BYTES - self.record.len()));
            let Some(&header) = self.record.first_chunk() else { return Ok(None) };
            let chunk = match Record::decode(header)? {
                Record::Inline { bytes } => {
                    self.inline_bytes = bytes;
                    None
                }
                Record::Shared { page, bytes } => Some(self.pages.read(page, bytes)?),
                // Without the box, the future of every read would be as large as this one.
                Record::OnLane { lane } => Some(Box::pin(self.lanes.next(lane)).await?),
            };
            self.record.clear();
            if chunk.is_some() {
                return Ok(chunk);
            }
        }
        let chunk = self.input.split_to(self.inline_bytes.min(self.input.len()));
        self.inline_bytes -= chunk.len();
        Ok(Some(chunk).filter(|chunk| !chunk.is_empty()))
    }
}
