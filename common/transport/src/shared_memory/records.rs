//! Writes and reads the [records](crate::frame::records) whose data is in shared memory.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::window::{PageOwner, Window, WindowSlot};
use crate::frame::FrameError;
use crate::frame::records::{RECORD_BYTES, Record, take_front};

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
    pub(crate) window: Arc<Window>,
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
            self.output_record(Record::Shared { page, bytes });
        }
    }

    /// Takes the next record's bytes from the front of `chunks`.
    pub(crate) fn take_batch(&mut self, chunks: &mut &mut [Bytes]) {
        take_front(chunks, SHARED_BYTES_MAX, &mut self.batch);
    }

    /// Outputs the batch. Returns false if the batch should go through the window, but the window has no
    /// room.
    pub(crate) fn try_output(&mut self) -> bool {
        let bytes = self.batch_bytes();
        if bytes < SHARED_BYTES_MIN {
            self.output_inline();
        } else if let Some(page) = self.window.write(self.owner, &self.batch) {
            self.output_record(Record::Shared { page, bytes });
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
            self.output_record(Record::Inline { bytes });
        }
        self.output.extend(self.batch.drain(..).filter(|part| !part.is_empty()));
    }

    fn output_record(&mut self, record: Record) {
        if self.scratch.capacity() < RECORD_BYTES {
            self.scratch.reserve(SCRATCH_BYTES);
        }
        self.scratch.put_slice(&record.encode());
        self.output.push(self.scratch.split().freeze());
    }
}

/// Reads the pages that the records of one stream point to.
#[derive(Debug)]
pub(crate) struct PageReader {
    /// The connection's shared memory, once it has been set up.
    window: WindowSlot,
    /// The id that marks shared memory pages as belonging to this stream.
    owner: PageOwner,
}

impl PageReader {
    pub(crate) fn new(window: &WindowSlot, stream: quinn::StreamId) -> Self {
        window.get().inspect(|window| window.reclaim());
        Self { window: Arc::clone(window), owner: stream.into() }
    }

    pub(crate) fn has_window(&self) -> bool {
        self.window.get().is_some()
    }

    pub(crate) fn read(&self, page: u32, bytes: usize) -> Result<Bytes, FrameError> {
        let read = self.window.get().and_then(|window| window.read(self.owner, page, bytes));
        read.ok_or(FrameError::SharedMemory { page, bytes })
    }
}

impl Drop for PageReader {
    fn drop(&mut self) {
        self.window.get().inspect(|window| window.close_stream(self.owner));
    }
}
