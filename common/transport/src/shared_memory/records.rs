//! Encodes a stream as records, whose data either follows inline or is in the shared memory window.
//!
//! ```text
//! byte  0      0 if the data follows inline, or 1 if it is in the window
//! bytes 1..4   first page of the data
//! bytes 4..8   length of the data in bytes
//! ```
//!
//! A stream of plain frames starts with neither 0 nor 1, so the reader detects the encoding from the first
//! byte.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::window::{PageOwner, Window, WindowSlot};
use crate::frame::FrameError;

/// The tag of a record whose data follows it on the QUIC stream.
const INLINE: u8 = 0;
/// The tag of a record whose data is in shared memory.
const SHARED: u8 = 1;
/// The size of a record's header, which holds its tag, first page and data length.
const RECORD_BYTES: usize = 8;
/// The minimum size of a payload that is sent through shared memory. A shorter payload shares a packet with
/// its header.
const SHARED_BYTES_MIN: usize = 8 << 10;
/// The size at which a payload is split into several records, so that the reader can start while the sender
/// is still copying.
const SHARED_BYTES_MAX: usize = 512 << 10;
/// The allocation size of the buffer for record headers, in bytes.
const SCRATCH_BYTES: usize = 2048;

/// Turns the chunks of a stream into records.
#[derive(Debug)]
pub(crate) struct RecordWriter {
    /// The connection's shared memory.
    window: Arc<Window>,
    /// The id that marks shared memory pages as belonging to this stream.
    owner: PageOwner,
    /// A reusable buffer for record headers.
    scratch: BytesMut,
    /// The first page and the length of a payload that is in the window before its header is sent.
    staged: Option<(u32, usize)>,
    /// The parts of the next record.
    batch: Vec<Bytes>,
    /// The chunks that are ready to be written to the stream.
    pub(crate) output: Vec<Bytes>,
}

impl RecordWriter {
    /// Returns `None` unless both ends have a window.
    pub(crate) fn new(window: &WindowSlot, stream: quinn::StreamId) -> Option<Self> {
        let window = Arc::clone(window.get().filter(|window| window.is_attached())?);
        let (scratch, staged, batch, output) = Default::default();
        Some(Self { window, owner: stream.into(), scratch, staged, batch, output })
    }

    /// Copies the payload of the next frame into the window. Returns false if the payload is too small for
    /// shared memory, or the window has no room.
    pub(crate) fn stage(&mut self, parts: &[&[u8]]) -> bool {
        let bytes = parts.iter().map(|part| part.len()).sum();
        let page = (bytes >= SHARED_BYTES_MIN).then(|| self.window.write(self.owner, parts)).flatten();
        self.staged = page.map(|page| (page, bytes));
        page.is_some()
    }

    pub(crate) fn staged_bytes(&self) -> usize {
        self.staged.map_or(0, |(_, bytes)| bytes)
    }

    /// Outputs the start of a frame, which always goes over QUIC, and the staged payload.
    pub(crate) fn begin(&mut self, head: Bytes) {
        self.batch.push(head);
        self.output_inline();
        if let Some((page, bytes)) = self.staged.take() {
            self.output_record(SHARED, page, bytes);
        }
    }

    /// Takes the next record's bytes from the front of `chunks`.
    pub(crate) fn take_batch(&mut self, chunks: &mut &mut [Bytes]) {
        let mut capacity = SHARED_BYTES_MAX;
        while let Some(chunk) = chunks.first_mut().filter(|_| capacity > 0) {
            let part = chunk.split_to(chunk.len().min(capacity));
            capacity -= part.len();
            self.batch.push(part);
            if chunk.is_empty() {
                chunks.split_off_first_mut();
            }
        }
    }

    /// Outputs the batch. Returns false if the batch should go through the window, but the window has no
    /// room.
    pub(crate) fn try_output(&mut self) -> bool {
        let bytes = self.batch_bytes();
        if bytes < SHARED_BYTES_MIN {
            self.output_inline();
        } else if let Some(page) = self.window.write(self.owner, &self.batch) {
            self.output_record(SHARED, page, bytes);
            self.batch.clear();
        }
        self.batch.is_empty()
    }

    /// Outputs the batch through the window once the reader has made room, or inline if waiting is not
    /// possible. All earlier output must have been written.
    pub(crate) async fn output_when_possible(&mut self) {
        while self.window.wait_for_capacity(self.owner, self.batch_bytes()).await {
            if self.try_output() {
                return;
            }
        }
        self.output_inline();
    }

    fn batch_bytes(&self) -> usize {
        self.batch.iter().map(Bytes::len).sum()
    }

    fn output_inline(&mut self) {
        if let bytes @ 1.. = self.batch_bytes() {
            self.output_record(INLINE, 0, bytes);
        }
        self.output.extend(self.batch.drain(..).filter(|part| !part.is_empty()));
    }

    fn output_record(&mut self, kind: u8, page: u32, bytes: usize) {
        if self.scratch.capacity() < RECORD_BYTES {
            self.scratch.reserve(SCRATCH_BYTES);
        }
        self.scratch.put_u32_le(page << 8 | u32::from(kind));
        self.scratch.put_u32_le(bytes as u32);
        self.output.push(self.scratch.split().freeze());
    }
}

/// Decodes the records of a stream back into the chunks that were sent.
#[derive(Debug)]
pub(crate) struct RecordReader {
    /// The connection's shared memory, once it has been set up.
    window: WindowSlot,
    /// The id that marks shared memory pages as belonging to this stream.
    owner: PageOwner,
    /// Whether the stream consists of records, once its first byte has arrived.
    has_records: Option<bool>,
    /// The bytes from the QUIC stream that have not been decoded yet.
    input: Bytes,
    /// The bytes of the next record header that have arrived so far.
    record: Vec<u8>,
    /// The number of bytes remaining in the current inline record.
    inline_bytes: usize,
}

impl RecordReader {
    pub(crate) fn new(window: &WindowSlot, stream: quinn::StreamId) -> Self {
        window.get().inspect(|window| window.reclaim());
        let (has_records, input, record, inline_bytes) = Default::default();
        Self { window: Arc::clone(window), owner: stream.into(), has_records, input, record, inline_bytes }
    }

    /// Supplies the next bytes of the stream. Call this only after [`pop`](Self::pop) has returned `None`.
    pub(crate) fn push(&mut self, input: Bytes) {
        let is_record = || self.window.get().is_some() && matches!(input.first(), Some(&(INLINE | SHARED)));
        self.has_records.get_or_insert_with(is_record);
        self.input = input;
    }

    /// The next chunk, or `None` if more input is needed.
    pub(crate) fn pop(&mut self) -> Result<Option<Bytes>, FrameError> {
        while !self.input.is_empty() {
            let Some(window) = self.window.get().filter(|_| self.has_records == Some(true)) else {
                return Ok(Some(std::mem::take(&mut self.input)));
            };
            if self.inline_bytes > 0 {
                let chunk = self.input.split_to(self.inline_bytes.min(self.input.len()));
                self.inline_bytes -= chunk.len();
                return Ok(Some(chunk));
            }
            self.record.put((&mut self.input).take(RECORD_BYTES - self.record.len()));
            let [kind, p0, p1, p2, b0, b1, b2, b3] = self.record[..] else { break };
            let (page, bytes) =
                (u32::from_le_bytes([p0, p1, p2, 0]), u32::from_le_bytes([b0, b1, b2, b3]) as usize);
            self.record.clear();
            let invalid = FrameError::SharedMemory { page, bytes };
            match kind {
                INLINE => self.inline_bytes = bytes,
                SHARED => return window.read(self.owner, page, bytes).map(Some).ok_or(invalid),
                _ => return Err(invalid),
            }
        }
        Ok(None)
    }
}

impl Drop for RecordReader {
    fn drop(&mut self) {
        self.window.get().inspect(|window| window.close_stream(self.owner));
    }
}
