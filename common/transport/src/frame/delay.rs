//! Delays the bytes of a stream, to emulate the latency of a link.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::error::FrameError;
use super::ordered::OrderedStream;

/// The maximum number of delayed chunks. Within a node, each has up to 64 KiB, so together they cover one
/// second at 1 Gbit/s.
const CHUNKS_MAX: usize = 2048;
/// The approximate lateness of a timer, since timers round up to a whole millisecond.
const TIMER_LATENESS: Duration = Duration::from_millis(1);

/// A chunk, an error or the end of the stream, with the time at which it is delivered.
type InFlight = (Instant, Result<Bytes, FrameError>);

/// A stream that switches to reading ahead and delaying its chunks once its link has an emulated latency.
#[derive(Debug)]
pub(super) enum DelayedStream {
    Direct(OrderedStream),
    Delayed { chunks: mpsc::Receiver<InFlight>, next: Option<InFlight> },
}

impl DelayedStream {
    /// Returns the next bytes, or an empty buffer at the end of the stream. This method is cancel safe.
    pub(super) async fn next(&mut self, latency: Duration) -> Result<Bytes, FrameError> {
        if !latency.is_zero() && matches!(self, Self::Direct(_)) {
            let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
            if let Self::Direct(stream) = std::mem::replace(self, Self::Delayed { chunks, next: None }) {
                tokio::spawn(read_ahead(stream, latency.saturating_sub(TIMER_LATENESS), sender));
            }
        }
        match self {
            Self::Direct(stream) => stream.next().await,
            Self::Delayed { chunks, next } => {
                if next.is_none() {
                    *next = chunks.recv().await;
                }
                if let Some((due, _)) = next {
                    sleep_until(*due).await;
                }
                next.take().map_or(Ok(Bytes::new()), |(_, chunk)| chunk)
            }
        }
    }
}

async fn read_ahead(mut stream: OrderedStream, delay: Duration, chunks: mpsc::Sender<InFlight>) {
    loop {
        let chunk = tokio::select! {
            chunk = stream.next() => chunk,
            () = chunks.closed() => return,
        };
        let has_more = chunk.as_ref().is_ok_and(|bytes| !bytes.is_empty());
        if chunks.send((Instant::now() + delay, chunk)).await.is_err() || !has_more {
            return;
        }
    }
}
