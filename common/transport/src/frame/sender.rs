//! Sends frames.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::{sleep_until, timeout};

use super::error::FrameError;
use super::gaps::SparsePayload;
use super::prefix::{FRAME_VERSION, MAGIC, PREFIX_BYTES, PayloadFormat};
use super::stall_timeout::{with_stall_timeout, write};
use crate::lanes::{LaneWriter, Lanes};
use crate::meter::FrameCounters;
use crate::pacing::EmulatedLink;
use crate::priority::Priority;
use crate::shared_memory::{ArenaRange, Loan, RANGE_BYTES, RangeTable, RecordWriter, WindowSlot};
use crate::write_queue::WriteQueue;

/// Bytes allocated at a time for prefixes and headers.
const SCRATCH_BYTES: usize = 4096;

/// The sending half of a stream of frames. Dropping it ends the stream.
#[derive(Debug)]
pub struct FrameSender {
    stream: quinn::SendStream,
    /// `None` if the connection had no shared memory when the stream was opened.
    records: Option<RecordWriter>,
    /// The ranges that the next frame lends.
    lent: RangeTable,
    /// `None` if it had no lanes.
    lanes: Option<LaneWriter>,
    /// The frame and payload byte counts that all streams of the connection share.
    counters: Arc<FrameCounters>,
    /// The emulated bandwidth limit that delays writes.
    link: Arc<EmulatedLink>,
    /// The queue in which the connection's streams wait for flow-control credit.
    write_queue: Arc<WriteQueue>,
    /// Whether the stream has high priority, and so gets flow-control credit first.
    is_urgent: AtomicBool,
    /// Whether payloads count toward the connection's statistics.
    is_metered: bool,
    /// A reusable buffer for frame prefixes, headers and the run tables of sparse payloads.
    scratch: BytesMut,
    /// The parts of the current frame that are queued for writing.
    chunks: Vec<Bytes>,
    /// How long the peer may accept no data before a send fails.
    stall_timeout: Option<Duration>,
    /// Whether long runs of zeros are omitted from payloads, for the receiver to restore.
    omits_zeros: bool,
    /// A reusable buffer for encoding payloads with their zeros omitted.
    without_zeros: SparsePayload,
    /// The payload bytes sent so far, while a frame is being sent in pieces.
    open_frame_bytes: Option<u64>,
    /// Set during a write, so that later sends fail if that write fails or is canceled.
    interrupted: bool,
}

impl FrameSender {
    pub(crate) fn new(
        stream: quinn::SendStream,
        counters: Arc<FrameCounters>,
        link: Arc<EmulatedLink>,
        write_queue: Arc<WriteQueue>,
        window: &WindowSlot,
        lanes: &Arc<Lanes>,
    ) -> Self {
        Self {
            records: RecordWriter::new(window, stream.id()),
            lanes: LaneWriter::new(lanes),
            lent: RangeTable::default(),
            stream,
            counters,
            link,
            write_queue,
            is_urgent: AtomicBool::new(false),
            is_metered: true,
            scratch: BytesMut::new(),
            chunks: Vec::new(),
            stall_timeout: None,
            omits_zeros: false,
            without_zeros: SparsePayload::default(),
            open_frame_bytes: None,
            interrupted: false,
        }
    }

    /// Sets how long the peer may accept no data before sending a frame fails. The timeout restarts whenever
    /// the peer makes progress.
    pub fn set_stall_timeout(&mut self, time_limit: Duration) {
        self.stall_timeout = Some(time_limit);
    }

    /// Omits long runs of zeros from subsequent payloads. The receiver restores them.
    pub fn omit_zeros(&mut self) {
        self.omits_zeros = true;
    }

    /// Sets whether subsequent payloads count toward the [`ConnectionStats`](crate::ConnectionStats). They do
    /// by default.
    pub fn set_metered(&mut self, is_metered: bool) {
        self.is_metered = is_metered;
    }

    /// Counts `bytes` of a header as payload in the connection's statistics.
    pub fn meter_as_payload(&self, bytes: usize) {
        if self.is_metered {
            self.counters.payload_sent.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    /// Sets the priority of subsequently sent data.
    pub fn set_priority(&self, priority: Priority) {
        self.is_urgent.store(priority == Priority::High, Ordering::Relaxed);
        // This fails only on a closed stream, which has nothing left to send.
        let _ = self.stream.set_priority(priority.level());
    }

    /// Sends one frame. The header is copied, whereas the payload's chunks are retained until the peer
    /// acknowledges them.
    ///
    /// Returns once quinn has accepted the whole frame. If the peer's window stays full, this waits until the
    /// connection closes or the [stall timeout](Self::set_stall_timeout) expires. This method is not cancel
    /// safe: after the future is dropped midway, or after an error, the stream returns only
    /// [`FrameError::Interrupted`].
    ///
    /// # Errors
    /// If the header is too long for the frame format, the peer stalls or stops the stream, or the connection
    /// closes.
    pub async fn send(
        &mut self,
        header: &[u8],
        payload: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), FrameError> {
        let payload_bytes = self.put(header, payload)?;
        self.write_out().await?;
        self.record_frame(payload_bytes);
        Ok(())
    }

    /// Copies a payload that the caller is about to overwrite, straight into shared memory if possible. The result
    /// must be the payload of the next [`send`](Self::send) or [`chunk`](Self::chunk).
    #[must_use]
    pub fn stage(&mut self, parts: &[&[u8]]) -> Bytes {
        let is_shared =
            !self.omits_zeros && self.records.as_mut().is_some_and(|records| records.stage(parts));
        if is_shared { Bytes::new() } else { parts.concat().into() }
    }

    /// Lends these parts to the server as the whole payload of the next [`send`](Self::send), which then ignores its own.
    /// They must not change until the frame has been answered. Returns false, and does nothing, unless they are in
    /// [arenas](crate::Arena) and the server is on this node.
    pub fn lend_sources<'a>(&mut self, parts: impl IntoIterator<Item = &'a [u8]>) -> bool {
        let Some(records) = &self.records else { return false };
        ArenaRange::joined(parts)
            .is_some_and(|sources| records.window.lend(sources.iter().map(Some), false, &mut self.lent))
    }

    /// With the next [`send`](Self::send), lends targets to a server on this node, and adds them to the loan. The reply
    /// [shows](super::FrameReceiver::is_in_targets) whether the server has written its payload there.
    pub fn lend_targets(&mut self, targets: &[Option<ArenaRange>], loan: &mut Loan) {
        let ranges = targets.iter().map(Option::as_ref);
        if self.records.as_ref().is_some_and(|records| records.window.lend(ranges, true, &mut self.lent)) {
            targets.iter().flatten().for_each(|target| loan.add(target));
        }
    }

    /// Like [`send`](Self::send), for a payload of `bytes` that has been written to the targets of its request.
    ///
    /// # Errors
    /// The same as for [`send`](Self::send).
    pub async fn send_in_targets(&mut self, header: &[u8], bytes: usize) -> Result<(), FrameError> {
        self.put_header(header, PayloadFormat::InTargets)?;
        let payload_bytes = self.put_lent(bytes);
        self.write_out().await?;
        self.record_frame(payload_bytes);
        Ok(())
    }

    /// Like [`send`](Self::send), for a sparse payload that omits bytes that the receiver already has.
    ///
    /// # Errors
    /// The same as for [`send`](Self::send).
    pub async fn send_changes(
        &mut self,
        header: &[u8],
        mut payload: SparsePayload,
    ) -> Result<(), FrameError> {
        self.put_header(header, PayloadFormat::Changes)?;
        let payload_bytes = self.put_sparse(&mut payload);
        self.write_out().await?;
        self.record_frame(payload_bytes);
        Ok(())
    }

    /// Starts a frame whose payload is sent in pieces, and sends the header with the pieces that are ready.
    ///
    /// Call [`chunk`](Self::chunk) for each further piece, and [`end`](Self::end) once the payload has the
    /// length that the header specifies. No other frame can be sent until then. In other respects, sending
    /// each piece behaves like [`send`](Self::send).
    ///
    /// # Errors
    /// The same as for [`send`](Self::send).
    pub async fn begin(
        &mut self,
        header: &[u8],
        payload: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), FrameError> {
        self.open_frame_bytes = Some(self.put(header, payload)?);
        self.write_out().await
    }

    /// Sends the next piece of the frame that `begin` started.
    ///
    /// # Errors
    /// The same as for [`send`](Self::send), and if no frame is in progress.
    pub async fn chunk(&mut self, bytes: Bytes) -> Result<(), FrameError> {
        let sent = self.open_frame_bytes.filter(|_| !self.interrupted).ok_or(FrameError::Interrupted)?;
        self.chunks.clear();
        self.open_frame_bytes = Some(sent + self.put_payload([bytes]));
        self.write_out().await
    }

    /// Completes the frame that `begin` started, after its last piece has been sent.
    ///
    /// # Errors
    /// If no frame is in progress, or a write was interrupted.
    pub fn end(&mut self) -> Result<(), FrameError> {
        let sent = self.open_frame_bytes.filter(|_| !self.interrupted).ok_or(FrameError::Interrupted)?;
        self.open_frame_bytes = None;
        self.record_frame(sent);
        Ok(())
    }

    fn record_frame(&self, payload_bytes: u64) {
        if self.is_metered {
            self.counters.payload_sent.fetch_add(payload_bytes, Ordering::Relaxed);
        }
        self.counters.frames_sent.fetch_add(1, Ordering::Relaxed);
    }

    /// Queues the prefix, header and payload for writing. Returns the payload's length.
    fn put(&mut self, header: &[u8], payload: impl IntoIterator<Item = Bytes>) -> Result<u64, FrameError> {
        if let bytes @ 1.. = self.lent.source_bytes() {
            self.put_header(header, PayloadFormat::Lent)?;
            return Ok(self.put_lent(bytes));
        }
        self.put_header(
            header,
            if self.omits_zeros { PayloadFormat::WithoutZeros } else { PayloadFormat::Dense },
        )?;
        Ok(self.put_payload(payload))
    }

    /// Writes prefix and header into the scratch buffer.
    fn put_header(&mut self, header: &[u8], format: PayloadFormat) -> Result<(), FrameError> {
        if self.interrupted || self.open_frame_bytes.is_some() {
            return Err(FrameError::Interrupted);
        }
        let too_long = FrameError::HeaderTooLong { found: header.len(), limit: u32::MAX as usize };
        let length = u32::try_from(header.len()).map_err(|_| too_long)?;
        let lent = std::mem::take(&mut self.lent);
        self.put_prefix(length, format, (lent.bytes().len() / RANGE_BYTES) as u32);
        self.scratch.put_slice(header);
        self.scratch.put_slice(lent.bytes());
        self.chunks.clear();
        Ok(())
    }

    /// Queues the contents of the scratch buffer and the payload for writing. Returns the payload's length.
    fn put_payload(&mut self, payload: impl IntoIterator<Item = Bytes>) -> u64 {
        if self.omits_zeros {
            let mut sparse = std::mem::take(&mut self.without_zeros);
            payload.into_iter().for_each(|chunk| sparse.push_without_zeros(&chunk));
            let payload_bytes = self.put_sparse(&mut sparse);
            self.without_zeros = sparse;
            return payload_bytes;
        }
        self.chunks.push(self.scratch.split().freeze());
        self.chunks.extend(payload.into_iter().filter(|chunk| !chunk.is_empty()));
        let staged = self.records.as_ref().map_or(0, RecordWriter::staged_bytes);
        (staged + self.chunks[1..].iter().map(Bytes::len).sum::<usize>()) as u64
    }

    /// Like `put_payload`, for a payload that is in an arena.
    fn put_lent(&mut self, bytes: usize) -> u64 {
        self.records.iter().for_each(|records| records.window.count_lent(bytes, 0));
        self.chunks.push(self.scratch.split().freeze());
        bytes as u64
    }

    /// Like `put_payload`, for a sparse payload. The returned length includes the gaps.
    fn put_sparse(&mut self, payload: &mut SparsePayload) -> u64 {
        let payload_bytes = payload.put_runs(&mut self.scratch);
        self.chunks.push(self.scratch.split().freeze());
        self.chunks.append(&mut payload.chunks);
        payload_bytes
    }

    /// Writes the queued chunks. On an emulated link with limited bandwidth, each piece is written when the
    /// link would have carried it.
    async fn write_out(&mut self) -> Result<(), FrameError> {
        self.interrupted = true;
        let up = &self.link.up;
        let turn = (&*self.write_queue, self.is_urgent.load(Ordering::Relaxed));
        if let Some(records) = &mut self.records {
            write_records(&mut self.stream, turn, self.stall_timeout, records, &mut self.chunks).await?;
        } else if let Some(lanes) = &mut self.lanes {
            Box::pin(lanes.write(&mut self.stream, turn, self.stall_timeout, &mut self.chunks)).await?;
        } else if up.has_rate() {
            let mut unreserved: usize = self.chunks.iter().map(Bytes::len).sum();
            let (mut reserved, mut reserved_until) = (0, None);
            for chunk in &mut self.chunks {
                while !chunk.is_empty() {
                    if reserved == 0 {
                        reserved = up.piece_bytes(unreserved);
                        (unreserved, reserved_until) = (unreserved - reserved, up.reserve(reserved));
                    }
                    let slice = chunk.split_to(chunk.len().min(reserved).min(up.slice_bytes()));
                    reserved -= slice.len();
                    if let Some(until) = reserved_until {
                        sleep_until(until - up.duration(reserved)).await;
                    }
                    write(&mut self.stream, turn, self.stall_timeout, &mut [slice]).await?;
                }
            }
        } else {
            write(&mut self.stream, turn, self.stall_timeout, &mut self.chunks).await?;
        }
        self.interrupted = false;
        self.chunks.clear();
        Ok(())
    }

    fn put_prefix(&mut self, header_length: u32, format: PayloadFormat, ranges: u32) {
        // The buffer can be reused once the peer has acknowledged its contents. Until then, `reserve`
        // allocates new memory.
        let needed = PREFIX_BYTES + header_length as usize;
        if self.scratch.capacity() < needed {
            self.scratch.reserve(needed.max(SCRATCH_BYTES));
        }
        self.scratch.put_slice(&MAGIC);
        self.scratch.put_u16_le(FRAME_VERSION);
        self.scratch.put_u16_le(format as u16);
        self.scratch.put_u32_le(header_length);
        self.scratch.put_u32_le(ranges);
    }

    /// Finishes the stream after the frames sent so far. The peer sees a clean end of stream.
    ///
    /// # Errors
    /// If the stream is already finished, or a frame is incomplete.
    pub fn finish(&mut self) -> Result<(), FrameError> {
        if self.interrupted || self.open_frame_bytes.is_some() {
            return Err(FrameError::Interrupted);
        }
        for stream in self.lanes.iter_mut().flat_map(|lanes| lanes.streams.values_mut()) {
            // The main stream reports any error.
            let _ = stream.finish();
        }
        self.stream.finish().map_err(|_| FrameError::Finished)
    }

    /// After [`finish`](Self::finish), waits for up to `time_limit` until the peer's transport has received
    /// all data. Only a reply can confirm that the peer's *application* has read the data. This method is
    /// cancel safe.
    ///
    /// # Errors
    /// If the timeout expires, the peer stops the stream, or the connection closes.
    pub async fn received(&mut self, time_limit: Duration) -> Result<(), FrameError> {
        let stopped = async {
            for stream in self.lanes.iter().flat_map(|lanes| lanes.streams.values()) {
                // A reader that has all of its pieces need not wait for the end of a lane's stream, and may stop it.
                stream.stopped().await?;
            }
            self.stream.stopped().await
        };
        check_stopped(timeout(time_limit, stopped).await.map_err(|_| FrameError::Unconfirmed { time_limit })?)
    }
}

/// Like [`write()`], but sends the payload through shared memory. The first chunk holds the prefix and the
/// header.
async fn write_records(
    stream: &mut quinn::SendStream,
    turn: (&WriteQueue, bool),
    stall_timeout: Option<Duration>,
    records: &mut RecordWriter,
    mut chunks: &mut [Bytes],
) -> Result<(), FrameError> {
    records.begin(chunks.split_off_first_mut().map(std::mem::take).unwrap_or_default());
    loop {
        records.take_batch(&mut chunks);
        if !records.try_output() {
            write(stream, turn, stall_timeout, &mut records.output).await?;
            records.output.clear();
            // Without the box, the future of every frame would be as large as this one.
            Box::pin(wait_for_pages(stream, stall_timeout, records)).await?;
        }
        write(stream, turn, stall_timeout, &mut records.output).await?;
        records.output.clear();
        if chunks.is_empty() {
            return Ok(());
        }
    }
}

async fn wait_for_pages(
    stream: &quinn::SendStream,
    stall_timeout: Option<Duration>,
    records: &mut RecordWriter,
) -> Result<(), FrameError> {
    let waiting = async {
        tokio::select! {
            () = records.output_when_possible() => Ok(()),
            stopped = stream.stopped() => check_stopped(stopped).and(Err(FrameError::Finished)),
        }
    };
    with_stall_timeout(stall_timeout, None, waiting, |time_limit| FrameError::WriteStalled { time_limit })
        .await
}

/// Succeeds if a stream has stopped because the peer has received all of it.
fn check_stopped(stopped: Result<Option<quinn::VarInt>, quinn::StoppedError>) -> Result<(), FrameError> {
    match stopped {
        Ok(None) => Ok(()),
        Ok(Some(code)) => Err(FrameError::Reset { code: code.into_inner() }),
        Err(quinn::StoppedError::ConnectionLost(lost)) => Err(FrameError::Lost(lost.into())),
        Err(quinn::StoppedError::ZeroRttRejected) => Err(FrameError::Finished),
    }
}
