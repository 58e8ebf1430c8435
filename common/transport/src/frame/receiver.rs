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
use super::prefix::{FRAME_VERSION, MAGIC, PREFIX_BYTES, PayloadFormat};
use super::reassembly::OrderedStream;
use super::stall_timeout::with_stall_timeout;
use crate::meter::FrameCounters;
use crate::pacing::EmulatedLink;

/// The next part of a payload.
enum PayloadSegment {
    /// This many bytes that were sent.
    Bytes(usize),
    /// This many bytes that were left out.
    Gap(usize),
}

/// The receiving half of a stream of frames. Dropping it tells the peer to stop sending.
#[derive(Debug)]
pub struct FrameReceiver {
    stream: DelayedStream,
    /// Bytes that quinn has handed over and that nobody has read yet. It is asked once for each packet,
    /// however many runs that has.
    buffered: Bytes,
    counters: Arc<FrameCounters>,
    link: Arc<EmulatedLink>,
    prefix: [u8; PREFIX_BYTES],
    prefix_filled: usize,
    header: AlignedVec<16>,
    header_filled: usize,
    stall_timeout: Option<Duration>,
    format: PayloadFormat,
    /// The present run of a sparse payload: the bytes still to be read, and those left out after them.
    run: Run,
    /// The runs after it, the last one first.
    runs: Vec<Run>,
    /// When the emulated link would have delivered what was read last, if the reader still has to wait for
    /// that.
    deliver_at: Option<Instant>,
    is_metered: bool,
    interrupted: bool,
}

impl FrameReceiver {
    pub(crate) fn new(stream: OrderedStream, counters: Arc<FrameCounters>, link: Arc<EmulatedLink>) -> Self {
        Self {
            stream: DelayedStream::Direct(stream),
            buffered: Bytes::new(),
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
            interrupted: false,
        }
    }

    /// Gives up a frame that has begun when nothing more of it, and no payload on another stream of the connection,
    /// has come for this long. A slow peer is waited for, as long as it goes on.
    pub fn set_stall_timeout(&mut self, time_limit: Duration) {
        self.stall_timeout = Some(time_limit);
    }

    /// Sets whether payloads count in the connection's [`Meter`](crate::Meter) from now on. At first they do.
    pub fn set_metered(&mut self, is_metered: bool) {
        self.is_metered = is_metered;
    }

    /// Meters this many bytes of a header as payload.
    pub fn meter_as_payload(&self, bytes: usize) {
        if self.is_metered {
            self.counters.payload_received.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    /// Reads the next frame's header into `buffer`, replacing its content, and returns it; `None` if the
    /// stream ended cleanly between two frames. The caller must then read or skip exactly as much payload as
    /// the header says.
    ///
    /// Waits until a frame comes or the connection ends, so put a deadline around it. The
    /// [patience](Self::set_stall_timeout) of the stream covers only a frame that has begun. The future may be
    /// dropped at any time and the method called again: nothing is lost.
    ///
    /// # Errors
    /// There is an error for every way in which a frame can be malformed or cut off. `limit` is the largest
    /// header, in bytes, that is accepted.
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
        let (length, format) = parse_prefix(&self.prefix, limit)?;
        // Progress is kept here and not in the caller's buffer, so that the next call can go on after a
        // dropped one.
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
        self.counters.frames_received.fetch_add(1, Ordering::Relaxed);
        std::mem::swap(buffer, &mut self.header);
        Ok(Some(buffer))
    }

    /// Reads the next `into.len()` bytes of payload straight into place. For floats, give
    /// `bytemuck::cast_slice_mut(&mut floats)`.
    ///
    /// Waits until all bytes have come, the connection ends or the [patience](Self::set_stall_timeout) of the
    /// stream is over. The future must not be dropped midway: afterwards the stream returns only
    /// [`FrameError::Interrupted`].
    ///
    /// # Errors
    /// When the stream ends early, nothing more came for too long, the peer gave it up or the connection
    /// ended.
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
        if bytes > 0 && self.format == PayloadFormat::Dense && !self.link.down.has_rate() {
            self.begin_payload()?;
            self.wait_for_payload(0, bytes).await?;
            if self.buffered.len() >= bytes {
                let consumed = consume(&self.buffered[..bytes]);
                discard_buffered(&mut self.buffered, bytes);
                self.record_payload_read(bytes).await;
                self.end_payload(bytes);
                return Ok(consumed);
            }
            self.end_payload(0);
        }
        buffer.clear();
        self.payload_pieces(bytes, |piece| buffer.extend_from_slice(piece)).await?;
        Ok(consume(buffer))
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
                None if format == PayloadFormat::Changes => return Err(FrameError::MissingBase),
                None => range
                    .clone()
                    .step_by(ZEROS.len())
                    .for_each(|at| copy(&ZEROS[..ZEROS.len().min(range.end - at)])),
            }
            Ok(())
        })
        .await
    }

    /// Reads the next bytes of payload over the values that the peer knows to be there. The peer leaves out
    /// those that have not changed.
    ///
    /// # Errors
    /// As [`payload`](Self::payload).
    pub async fn changes(&mut self, into: &mut [u8]) -> Result<(), FrameError> {
        self.read(into, true).await
    }

    async fn read(&mut self, into: &mut [u8], has_base: bool) -> Result<(), FrameError> {
        let format = self.format;
        self.visit(into.len(), |range, sent| {
            match (sent, format) {
                (Some(piece), _) => into[range].copy_from_slice(piece),
                (None, PayloadFormat::Changes) if !has_base => return Err(FrameError::MissingBase),
                (None, PayloadFormat::Changes) => {}
                (None, PayloadFormat::Dense | PayloadFormat::WithoutZeros) => into[range].fill(0),
            }
            Ok(())
        })
        .await
    }

    /// Reads and discards the next `bytes` of payload. Otherwise as [`payload`](Self::payload).
    ///
    /// # Errors
    /// As [`payload`](Self::payload).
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

    /// Returns the next part of a payload, of whose `expected` bytes `read` have been read.
    async fn next_segment(&mut self, read: usize, expected: usize) -> Result<PayloadSegment, FrameError> {
        let limit = expected - read;
        if self.format == PayloadFormat::Dense {
            return Ok(PayloadSegment::Bytes(self.link.down.piece_bytes(limit)));
        }
        while self.run == [0; 2] {
            if self.runs.is_empty() {
                self.read_runs(read, expected).await?;
            }
            self.run = self.runs.pop().expect("there is one at least");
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

    /// Reads bytes of the runs. `read` and `expected` are those of the payload, for errors.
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

    /// Waits until there are bytes to read, and returns how many; 0 is the end of the stream. The future may
    /// be dropped, and the method called again.
    async fn wait_for_bytes(
        &mut self,
        stall_timeout: Option<Duration>,
        on_stall: impl FnOnce(Duration) -> FrameError,
    ) -> Result<usize, FrameError> {
        if self.buffered.is_empty() {
            let progress = Some(&self.counters.payload_arrived);
            self.buffered =
                with_stall_timeout(stall_timeout, progress, self.stream.next(self.link.latency()), on_stall)
                    .await?;
        }
        Ok(self.buffered.len())
    }

    /// Waits for bytes of a payload, of whose `expected` bytes `read` have been read.
    async fn wait_for_payload(&mut self, read: usize, expected: usize) -> Result<(), FrameError> {
        match self.wait_for_bytes(self.stall_timeout, stall_error(FramePart::Payload, read, expected)).await?
        {
            0 => Err(truncated(FramePart::Payload, read, expected)),
            _ => Ok(()),
        }
    }

    /// Counts bytes of a payload that have been read.
    async fn record_payload_read(&mut self, bytes: usize) {
        self.counters.payload_arrived.fetch_add(bytes as u64, Ordering::Relaxed);
        if self.format != PayloadFormat::Dense {
            self.run[0] -= bytes as u64;
        }
        self.pace(bytes).await;
    }

    /// Takes the time of these bytes from the emulated link, and waits until it would have delivered them.
    /// The time is taken before the wait, so that a dropped call loses nothing but the waiting.
    async fn pace(&mut self, bytes: usize) {
        self.deliver_at = self.link.down.reserve(bytes);
        self.wait_for_link().await;
    }

    /// Waits until the link would have delivered what was read last. The future may be dropped, and the
    /// method called again.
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
        if self.is_metered {
            self.counters.payload_received.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }
}

/// Copies as many bytes as there are, or as fit.
fn copy_buffered(held: &mut Bytes, into: &mut [u8]) -> usize {
    let read = into.len().min(held.len());
    into[..read].copy_from_slice(&held[..read]);
    discard_buffered(held, read);
    read
}

/// Skips bytes. After the last one the memory of their packet is free.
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

/// Checks a prefix. Returns the length of the header, and what is left out of the payload.
fn parse_prefix(prefix: &[u8; PREFIX_BYTES], limit: usize) -> Result<(usize, PayloadFormat), FrameError> {
    let [m0, m1, m2, m3, v0, v1, f0, f1, l0, l1, l2, l3, z0, z1, z2, z3] = *prefix;
    let magic = [m0, m1, m2, m3];
    if magic != MAGIC {
        return Err(FrameError::Magic { found: magic });
    }
    let version = u16::from_le_bytes([v0, v1]);
    if version != FRAME_VERSION {
        return Err(FrameError::Version { found: version });
    }
    let (format, reserved) = (u16::from_le_bytes([f0, f1]), u32::from_le_bytes([z0, z1, z2, z3]));
    let format = [PayloadFormat::Dense, PayloadFormat::WithoutZeros, PayloadFormat::Changes]
        .into_iter()
        .find(|known| *known as u16 == format);
    let format = format.filter(|_| reserved == 0);
    let format = format.ok_or(FrameError::Reserved { found: (u16::from_le_bytes([f0, f1]), reserved) })?;
    let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    if length > limit {
        return Err(FrameError::HeaderTooLong { found: length, limit });
    }
    Ok((length, format))
}
