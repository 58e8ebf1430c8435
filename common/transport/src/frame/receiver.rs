//! Reads frames.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytemuck::cast_slice_mut;
use bytes::{Buf, Bytes};
use rkyv::util::AlignedVec;
use tokio::time::{Instant, sleep_until};

use super::delay::DelayedStream;
use super::error::{FrameError, FramePart};
use super::gaps::{self, Run};
use super::ordered::OrderedStream;
use super::prefix::{FRAME_VERSION, MAGIC, PREFIX_BYTES, PayloadFormat};
use super::stall_timeout::with_stall_timeout;
use crate::meter::FrameCounters;
use crate::pacing::EmulatedLink;
use crate::shared_memory::{RANGE_BYTES, RANGES_MAX, Target, WindowSlot};

/// The next part of a payload.
enum PayloadSegment {
    /// The length of a segment that was sent.
    Bytes(usize),
    /// The length of a segment that was omitted.
    Gap(usize),
}

/// The receiving half of a stream of frames. Dropping it asks the peer to stop sending.
#[derive(Debug)]
pub struct FrameReceiver {
    stream: DelayedStream,
    /// Bytes received from quinn that have not been consumed yet. With this buffer, quinn is called once per
    /// packet, regardless of how many runs the packet contains.
    buffered: Bytes,
    /// The connection's shared memory, once it has been set up.
    window: WindowSlot,
    /// The unread sources of the current frame, in reverse order.
    sources: Vec<Bytes>,
    /// While the payload comes from sources, what `buffered` has held of the following frames.
    set_aside: Option<Bytes>,
    /// The targets of the current frame.
    targets: Vec<Option<Target>>,
    /// The frame and payload byte counts that all streams of the connection share.
    counters: Arc<FrameCounters>,
    /// The emulated bandwidth limit and latency that delay reads.
    link: Arc<EmulatedLink>,
    /// The buffer for the fixed-size start of a frame, with its header length and payload format.
    prefix: [u8; PREFIX_BYTES],
    /// The number of bytes of `prefix` received so far.
    prefix_filled: usize,
    /// The buffer for the header being received, which survives a canceled read.
    header: AlignedVec<16>,
    /// The number of bytes of `header` received so far.
    header_filled: usize,
    /// How long a partly received frame may make no progress before the read fails.
    stall_timeout: Option<Duration>,
    /// Whether the current frame's payload is complete, omits zeros, or omits unchanged bytes.
    format: PayloadFormat,
    /// The current run of a sparse payload: the bytes that remain to be read, and the bytes omitted after
    /// them.
    run: Run,
    /// The remaining runs, in reverse order.
    runs: Vec<Run>,
    /// When the emulated link delivers the most recently read bytes, if the reader still has to wait for
    /// them.
    deliver_at: Option<Instant>,
    /// Whether payloads count toward the connection's statistics.
    is_metered: bool,
    /// The payload bytes that have been read, without those that the peer has omitted.
    payload_bytes_read: u64,
    /// Set during a payload read, so that later reads fail if that read fails or is canceled.
    interrupted: bool,
}

impl FrameReceiver {
    pub(crate) fn new(
        stream: OrderedStream,
        counters: Arc<FrameCounters>,
        link: Arc<EmulatedLink>,
        window: &WindowSlot,
    ) -> Self {
        Self {
            stream: DelayedStream::Direct(stream),
            buffered: Bytes::new(),
            window: Arc::clone(window),
            sources: Vec::new(),
            set_aside: None,
            targets: Vec::new(),
            counters,
            link,
            prefix: [0; PREFIX_BYTES],
            prefix_filled: 0,
            header: AlignedVec::new(),
            header_filled: 0,
            stall_timeout: None,
            format: PayloadFormat::Dense,
            run: [0; 2],
            runs: Vec::new(),
            deliver_at: None,
            is_metered: true,
            payload_bytes_read: 0,
            interrupted: false,
        }
    }

    /// Sets how long a partly received frame may make no progress before the read fails. The timeout restarts
    /// whenever more of the frame arrives, or payload arrives on another stream of the connection, so a peer
    /// that is merely slow does not time out.
    pub fn set_stall_timeout(&mut self, time_limit: Duration) {
        self.stall_timeout = Some(time_limit);
    }

    /// Sets whether subsequent payloads count toward the [`ConnectionStats`](crate::ConnectionStats). They do
    /// by default.
    pub fn set_metered(&mut self, is_metered: bool) {
        self.is_metered = is_metered;
    }

    /// Counts `bytes` of a header as payload in the connection's statistics.
    pub fn meter_as_payload(&self, bytes: usize) {
        if self.is_metered {
            self.counters.payload_received.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    /// The payload bytes that this stream has delivered so far, without those that the peer has omitted.
    pub fn payload_bytes_read(&self) -> u64 {
        self.payload_bytes_read
    }

    /// Reads the next frame's header into `buffer`, replacing its contents, and returns the header. Returns
    /// `None` if the stream ended cleanly between frames. The caller must then read or skip exactly as much
    /// payload as the header specifies.
    ///
    /// This waits until a frame arrives or the connection closes, so callers should apply a timeout. The
    /// [stall timeout](Self::set_stall_timeout) applies only once a frame has started. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// If the frame is malformed or truncated, or its header is longer than `limit` bytes.
    pub async fn header<'b>(
        &mut self,
        limit: usize,
        buffer: &'b mut AlignedVec<16>,
    ) -> Result<Option<&'b [u8]>, FrameError> {
        if self.interrupted {
            return Err(FrameError::Interrupted);
        }
        if self.run != [0; 2] || !self.runs.is_empty() {
            return Err(FrameError::PayloadTooLong);
        }
        if self.set_aside.is_some() && !(self.buffered.is_empty() && self.sources.is_empty()) {
            return Err(FrameError::PayloadTooLong);
        }
        if let Some(following) = self.set_aside.take() {
            self.buffered = following;
        }
        // An earlier call may have been dropped while it waited for the link.
        self.wait_for_link().await;
        while self.prefix_filled < PREFIX_BYTES {
            let found = self.prefix_filled;
            let stall_timeout = self.stall_timeout.filter(|_| found > 0);
            match self
                .wait_for_bytes(stall_timeout, stall_error(FramePart::Prefix, found, PREFIX_BYTES))
                .await?
            {
                0 if found == 0 => return Ok(None),
                0 => return Err(truncated(FramePart::Prefix, found, PREFIX_BYTES)),
                _ => {
                    let read = copy_buffered(&mut self.buffered, &mut self.prefix[found..]);
                    self.prefix_filled += read;
                    self.pace(read).await;
                }
            }
        }
        let is_server = self.window.get().map(|window| window.is_server());
        let (header_bytes, format, ranges) = parse_prefix(&self.prefix, limit, is_server)?;
        let length = header_bytes + ranges * RANGE_BYTES;
        // The partial header is stored in `self` rather than in the caller's buffer, so that the next call
        // can resume after a cancellation.
        self.header.resize(length, 0);
        while self.header_filled < length {
            let end = self.header_filled + self.link.down.piece_bytes(length - self.header_filled);
            let found = self.header_filled;
            if self.wait_for_bytes(self.stall_timeout, stall_error(FramePart::Header, found, length)).await?
                == 0
            {
                return Err(truncated(FramePart::Header, found, length));
            }
            let read = copy_buffered(&mut self.buffered, &mut self.header[found..end]);
            self.header_filled += read;
            self.pace(read).await;
        }
        (self.prefix_filled, self.header_filled) = (0, 0);
        self.format = format;
        self.borrow_ranges(header_bytes)?;
        self.counters.frames_received.fetch_add(1, Ordering::Relaxed);
        std::mem::swap(buffer, &mut self.header);
        Ok(Some(buffer))
    }

    /// Takes the table of ranges off the end of the header.
    fn borrow_ranges(&mut self, header_bytes: usize) -> Result<(), FrameError> {
        let (mut sources, targets) = match (self.window.get(), &self.header[header_bytes..]) {
            (Some(window), table @ [_, ..]) => window.borrow(table).ok_or(FrameError::UnknownArena)?,
            _ => Default::default(),
        };
        self.header.resize(header_bytes, 0);
        self.targets = targets;
        if self.is_lent() {
            sources.reverse();
            (self.sources, self.set_aside) = (sources, Some(std::mem::take(&mut self.buffered)));
        }
        Ok(())
    }

    /// Whether the current frame's payload is in the worker's own memory. [`lend_payload`](Self::lend_payload) then
    /// succeeds for each of its sources, and holds up nothing.
    pub fn is_lent(&self) -> bool {
        self.format == PayloadFormat::Lent
    }

    /// Takes the targets that the current frame has lent, with `None` for each that the worker has omitted.
    pub fn take_targets(&mut self) -> Vec<Option<Target>> {
        std::mem::take(&mut self.targets)
    }

    /// Whether the server has written the current frame's payload to the targets of its request. The payload must still
    /// be read or skipped, which leaves the buffers as they are.
    pub fn is_in_targets(&self) -> bool {
        self.format == PayloadFormat::InTargets
    }

    /// Reads the next `into.len()` bytes of payload directly into `into`. For floats, pass
    /// `bytemuck::cast_slice_mut(&mut floats)`.
    ///
    /// This waits until all bytes have arrived, the connection closes or the [stall
    /// timeout](Self::set_stall_timeout) expires. This method is not cancel safe: if the future is dropped
    /// midway, all later reads return [`FrameError::Interrupted`].
    ///
    /// # Errors
    /// If the stream ends early, stalls or is reset by the peer, or the connection closes.
    pub async fn payload(&mut self, into: &mut [u8]) -> Result<(), FrameError> {
        self.read(into, false).await
    }

    /// Passes the next `bytes` of payload to `consume` once all have arrived. If they arrive in one piece, as they
    /// usually do in shared memory, they are not copied. Otherwise they are collected in `buffer`.
    ///
    /// A faulty peer can change shared memory meanwhile, so `consume` must only copy the bytes or read them as numbers.
    ///
    /// # Errors
    /// As [`payload`](Self::payload).
    pub async fn with_payload<T>(
        &mut self,
        bytes: usize,
        buffer: &mut Vec<u8>,
        consume: impl FnOnce(&[u8]) -> T,
    ) -> Result<T, FrameError> {
        if let Some(payload) = self.lend_payload(bytes, 1).await? {
            return Ok(consume(&payload));
        }
        buffer.clear();
        self.payload_pieces(bytes, |piece| buffer.extend_from_slice(piece)).await?;
        Ok(consume(buffer))
    }

    /// Returns the next `bytes` of payload without a copy, if they arrive in one piece at a multiple of `alignment`.
    /// Otherwise nothing is read.
    ///
    /// In shared memory, the bytes keep their pages until they are dropped, so the peer may have to wait before it
    /// sends more on this stream. They must only be copied or read as numbers, as in [`with_payload`](Self::with_payload).
    ///
    /// # Errors
    /// As [`payload`](Self::payload).
    pub async fn lend_payload(
        &mut self,
        bytes: usize,
        alignment: usize,
    ) -> Result<Option<Bytes>, FrameError> {
        if bytes == 0 || !self.format.is_dense() || self.link.down.has_rate() {
            return Ok(None);
        }
        self.begin_payload()?;
        self.wait_for_payload(0, bytes).await?;
        if self.buffered.len() < bytes || !self.buffered.as_ptr().addr().is_multiple_of(alignment) {
            self.end_payload(0);
            return Ok(None);
        }
        let payload = self.buffered.slice(..bytes);
        discard_buffered(&mut self.buffered, bytes);
        self.record_payload_read(bytes).await;
        self.end_payload(bytes);
        Ok(Some(payload))
    }

    /// Passes the next `bytes` of payload to `copy`, piece by piece as they arrive.
    ///
    /// # Errors
    /// As [`payload`](Self::payload).
    pub async fn payload_pieces(
        &mut self,
        bytes: usize,
        mut copy: impl FnMut(&[u8]),
    ) -> Result<(), FrameError> {
        const ZEROS: [u8; 1024] = [0; 1024];
        let format = self.format;
        self.visit(bytes, |range, sent| {
            match sent {
                Some(piece) => copy(piece),
                None if format != PayloadFormat::WithoutZeros => return Err(FrameError::MissingBase),
                None => range
                    .clone()
                    .step_by(ZEROS.len())
                    .for_each(|at| copy(&ZEROS[..ZEROS.len().min(range.end - at)])),
            }
            Ok(())
        })
        .await
    }

    /// Reads the next bytes of payload into a buffer whose current contents the peer knows. The peer omits
    /// unchanged bytes, which stay as they are.
    ///
    /// # Errors
    /// The same as for [`payload`](Self::payload).
    pub async fn changes(&mut self, into: &mut [u8]) -> Result<(), FrameError> {
        self.read(into, true).await
    }

    async fn read(&mut self, into: &mut [u8], has_base: bool) -> Result<(), FrameError> {
        let format = self.format;
        self.visit(into.len(), |range, sent| {
            match (sent, format) {
                (Some(piece), _) => into[range].copy_from_slice(piece),
                (None, PayloadFormat::Changes) if !has_base => return Err(FrameError::MissingBase),
                (None, PayloadFormat::Changes | PayloadFormat::InTargets) => {}
                (None, PayloadFormat::Dense | PayloadFormat::Lent | PayloadFormat::WithoutZeros) => {
                    into[range].fill(0)
                }
            }
            Ok(())
        })
        .await
    }

    /// Like [`payload`](Self::payload), but discards the next `bytes` of payload.
    ///
    /// # Errors
    /// The same as for [`payload`](Self::payload).
    pub async fn skip_payload(&mut self, bytes: usize) -> Result<(), FrameError> {
        self.visit(bytes, |_, _| Ok(())).await
    }

    /// Calls `visitor` for each range of the next `bytes` of payload, with its content, or with `None` for a gap.
    async fn visit(
        &mut self,
        bytes: usize,
        mut visitor: impl FnMut(Range<usize>, Option<&[u8]>) -> Result<(), FrameError>,
    ) -> Result<(), FrameError> {
        self.begin_payload()?;
        let mut position = 0;
        while position < bytes {
            position += match self.next_segment(position, bytes).await? {
                PayloadSegment::Bytes(piece) => {
                    self.wait_for_payload(position, bytes).await?;
                    let read = piece.min(self.buffered.len());
                    visitor(position..position + read, Some(&self.buffered[..read]))?;
                    discard_buffered(&mut self.buffered, read);
                    self.record_payload_read(read).await;
                    read
                }
                PayloadSegment::Gap(gap) => visitor(position..position + gap, None).map(|()| gap)?,
            };
        }
        self.end_payload(position);
        Ok(())
    }

    /// Returns the next segment of a payload, after `read` of its `expected` bytes have been read.
    async fn next_segment(&mut self, read: usize, expected: usize) -> Result<PayloadSegment, FrameError> {
        let limit = expected - read;
        if self.is_in_targets() {
            return Ok(PayloadSegment::Gap(limit));
        }
        if self.format.is_dense() {
            return Ok(PayloadSegment::Bytes(self.link.down.piece_bytes(limit)));
        }
        while self.run == [0; 2] {
            if self.runs.is_empty() {
                self.read_runs(read, expected).await?;
            }
            self.run = self.runs.pop().expect("a run table has at least one run");
        }
        let [bytes, gap] =
            self.run.map(|bytes| usize::try_from(bytes).map_or(limit, |bytes| bytes.min(limit)));
        if bytes > 0 {
            return Ok(PayloadSegment::Bytes(self.link.down.piece_bytes(bytes)));
        }
        self.run[1] -= gap as u64;
        Ok(PayloadSegment::Gap(gap))
    }

    async fn read_runs(&mut self, read: usize, expected: usize) -> Result<(), FrameError> {
        let mut count = [0; 4];
        self.read_run_bytes(&mut count, read, expected).await?;
        let mut runs = std::mem::take(&mut self.runs);
        runs.resize(gaps::parse_run_count(count)?, [0; 2]);
        self.read_run_bytes(cast_slice_mut(&mut runs), read, expected).await?;
        runs.reverse();
        self.runs = runs;
        Ok(())
    }

    /// Reads part of a sparse payload's run table. `read` and `expected` describe the payload, and are used
    /// only in errors.
    async fn read_run_bytes(
        &mut self,
        mut into: &mut [u8],
        read: usize,
        expected: usize,
    ) -> Result<(), FrameError> {
        while !into.is_empty() {
            let limit = self.link.down.piece_bytes(into.len());
            self.wait_for_payload(read, expected).await?;
            let copied = copy_buffered(&mut self.buffered, &mut into[..limit]);
            into = &mut into[copied..];
            self.pace(copied).await;
        }
        Ok(())
    }

    /// Waits until bytes are buffered and returns their number, or 0 at the end of the stream. This method is
    /// cancel safe.
    async fn wait_for_bytes(
        &mut self,
        stall_timeout: Option<Duration>,
        on_stall: impl FnOnce(Duration) -> FrameError,
    ) -> Result<usize, FrameError> {
        if self.buffered.is_empty() && self.set_aside.is_some() {
            self.buffered = self.sources.pop().unwrap_or_default();
        } else if self.buffered.is_empty() {
            let progress = Some(&self.counters.payload_arrived);
            self.buffered =
                with_stall_timeout(stall_timeout, progress, self.stream.next(self.link.latency()), on_stall)
                    .await?;
        }
        Ok(self.buffered.len())
    }

    /// Waits for more of a payload, after `read` of its `expected` bytes have been read.
    async fn wait_for_payload(&mut self, read: usize, expected: usize) -> Result<(), FrameError> {
        match self.wait_for_bytes(self.stall_timeout, stall_error(FramePart::Payload, read, expected)).await?
        {
            0 => Err(truncated(FramePart::Payload, read, expected)),
            _ => Ok(()),
        }
    }

    /// Counts bytes of a payload that have been read.
    async fn record_payload_read(&mut self, bytes: usize) {
        self.payload_bytes_read += bytes as u64;
        self.counters.payload_arrived.fetch_add(bytes as u64, Ordering::Relaxed);
        if !self.format.is_dense() {
            self.run[0] -= bytes as u64;
        }
        self.pace(bytes).await;
    }

    /// Reserves time for these bytes on the emulated link, and waits until the link would have delivered
    /// them. The reservation comes first, so a cancellation interrupts only the wait.
    async fn pace(&mut self, bytes: usize) {
        self.deliver_at = self.link.down.reserve(bytes);
        self.wait_for_link().await;
    }

    /// Waits until the emulated link would have delivered the most recently read bytes. This method is cancel
    /// safe.
    async fn wait_for_link(&mut self) {
        if let Some(until) = self.deliver_at {
            sleep_until(until).await;
            self.deliver_at = None;
        }
    }

    fn begin_payload(&mut self) -> Result<(), FrameError> {
        if self.interrupted {
            return Err(FrameError::Interrupted);
        }
        debug_assert_eq!(self.prefix_filled, 0, "a payload is read after its header");
        self.interrupted = true;
        Ok(())
    }

    fn end_payload(&mut self, bytes: usize) {
        self.interrupted = false;
        if let Some(window) = self.window.get().filter(|_| self.is_lent() || self.is_in_targets()) {
            window.count_lent(0, bytes);
        }
        self.meter_as_payload(bytes);
    }
}

/// Moves as many bytes as possible from `held` to `into`, and returns their number.
fn copy_buffered(held: &mut Bytes, into: &mut [u8]) -> usize {
    let read = into.len().min(held.len());
    into[..read].copy_from_slice(&held[..read]);
    discard_buffered(held, read);
    read
}

/// Discards buffered bytes, and releases the packet's memory once none remain.
fn discard_buffered(held: &mut Bytes, bytes: usize) {
    match bytes == held.len() {
        true => *held = Bytes::new(),
        false => held.advance(bytes),
    }
}

fn stall_error(part: FramePart, found: usize, expected: usize) -> impl FnOnce(Duration) -> FrameError {
    move |time_limit| FrameError::ReadStalled { part, found, expected, time_limit }
}

fn truncated(part: FramePart, found: usize, expected: usize) -> FrameError {
    FrameError::Truncated { part, found, expected }
}

/// Validates a prefix, and returns the header length, the payload format and the number of lent ranges. `is_server` is
/// this process's side of the shared memory, if there is any.
fn parse_prefix(
    prefix: &[u8; PREFIX_BYTES],
    limit: usize,
    is_server: Option<bool>,
) -> Result<(usize, PayloadFormat, usize), FrameError> {
    let [m0, m1, m2, m3, v0, v1, f0, f1, l0, l1, l2, l3, z0, z1, z2, z3] = *prefix;
    let magic = [m0, m1, m2, m3];
    if magic != MAGIC {
        return Err(FrameError::Magic { found: magic });
    }
    let version = u16::from_le_bytes([v0, v1]);
    if version != FRAME_VERSION {
        return Err(FrameError::Version { found: version });
    }
    let (format, ranges) = (u16::from_le_bytes([f0, f1]), u32::from_le_bytes([z0, z1, z2, z3]));
    let format = [PayloadFormat::Dense, PayloadFormat::WithoutZeros, PayloadFormat::Changes]
        .into_iter()
        .chain(
            is_server.map(|is_server| if is_server { PayloadFormat::Lent } else { PayloadFormat::InTargets }),
        )
        .find(|known| *known as u16 == format);
    let format = format.filter(|_| ranges == 0 || is_server == Some(true) && ranges as usize <= RANGES_MAX);
    let format = format.ok_or(FrameError::Reserved { found: (u16::from_le_bytes([f0, f1]), ranges) })?;
    let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    if length > limit {
        return Err(FrameError::HeaderTooLong { found: length, limit });
    }
    Ok((length, format, ranges as usize))
}
