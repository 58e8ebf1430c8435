//! Joins the packets of a lane into pieces on the lane's thread, and hands those to the stream's reader.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use quinn::{StreamId, VarInt};
use tokio::sync::{Notify, mpsc};

use crate::frame::{FrameError, QuicChunks};
use crate::meter::FrameCounters;

/// The maximum size of a piece of payload on a lane.
pub(super) const PIECE_BYTES_MAX: usize = 1 << 20;
/// How much of a piece counts as progress, so that a slow link is not taken for a stalled one.
const PROGRESS_BYTES: usize = 32 << 10;

/// The pieces that one lane carries for one stream. Flow control stops the sender while the channel is full.
pub(super) type Pieces = mpsc::Receiver<Result<Bytes, FrameError>>;

/// Where the lanes of a connection leave their channels for the readers of its streams.
#[derive(Debug)]
pub(super) struct Inboxes {
    streams: Mutex<Streams>,
    pub(super) arrived: Notify,
    counters: Arc<FrameCounters>,
}

#[derive(Debug, Default)]
struct Streams {
    /// For each stream that has a reader or will get one, the unclaimed channels by lane.
    open: HashMap<StreamId, HashMap<usize, Pieces>>,
    /// For the streams that each side opens, the first index that has not had a reader.
    next_index: [u64; 2],
}

impl Inboxes {
    pub(super) fn new(counters: Arc<FrameCounters>) -> Self {
        Self { streams: Mutex::default(), arrived: Notify::new(), counters }
    }

    /// Reads a stream of this lane until it ends, or until the reader of its main stream is dropped.
    pub(super) async fn receive(self: Arc<Self>, lane: usize, stream: quinn::RecvStream) {
        let mut input =
            Input { chunks: QuicChunks::new(stream, false), rest: Bytes::new(), counters: &self.counters };
        let Ok(Ok(id)) = input.read(8).await.map(|mut id| VarInt::from_u64(id.get_u64_le())) else { return };
        let (sender, pieces) = mpsc::channel(1);
        self.deliver(id.into(), lane, pieces);
        loop {
            let piece = tokio::select! {
                piece = input.read_piece() => piece,
                () = sender.closed() => return,
            };
            let is_last = piece.is_err();
            if sender.send(piece).await.is_err() || is_last {
                return;
            }
        }
    }

    fn deliver(&self, stream: StreamId, lane: usize, pieces: Pieces) {
        let mut streams = self.streams.lock();
        // A piece may overtake the start of its stream, or arrive after the reader has gone.
        if streams.open.contains_key(&stream)
            || stream.index() >= streams.next_index[stream.initiator() as usize]
        {
            streams.open.entry(stream).or_default().insert(lane, pieces);
            self.arrived.notify_waiters();
        }
    }

    /// Called when a stream gets its reader.
    pub(super) fn open(&self, stream: StreamId) {
        let mut streams = self.streams.lock();
        streams.open.entry(stream).or_default();
        let next = &mut streams.next_index[stream.initiator() as usize];
        *next = (stream.index() + 1).max(*next);
    }

    /// Called when a stream's reader is dropped.
    pub(super) fn close(&self, stream: StreamId) {
        self.streams.lock().open.remove(&stream);
    }

    pub(super) fn claim(&self, stream: StreamId, lane: usize) -> Option<Pieces> {
        self.streams.lock().open.get_mut(&stream)?.remove(&lane)
    }
}

/// The bytes of one stream on a lane.
struct Input<'a> {
    chunks: QuicChunks,
    rest: Bytes,
    counters: &'a FrameCounters,
}

impl Input<'_> {
    async fn read_piece(&mut self) -> Result<Bytes, FrameError> {
        match self.read(4).await?.get_u32_le() as usize {
            bytes @ 1..=PIECE_BYTES_MAX => self.read(bytes).await,
            _ => Err(FrameError::MissingPiece),
        }
    }

    async fn read(&mut self, bytes: usize) -> Result<Bytes, FrameError> {
        let (mut joined, mut reported) = (Vec::with_capacity(bytes), 0);
        while joined.len() < bytes {
            if self.rest.is_empty() {
                self.rest = self.chunks.next().await?;
            }
            match self.rest.len().min(bytes - joined.len()) {
                0 => return Err(FrameError::MissingPiece),
                taken => joined.extend_from_slice(&self.rest.split_to(taken)),
            }
            if joined.len() >= reported + PROGRESS_BYTES {
                reported = joined.len();
                self.counters.payload_arrived.fetch_add(PROGRESS_BYTES as u64, Relaxed);
            }
        }
        Ok(joined.into())
    }
}
