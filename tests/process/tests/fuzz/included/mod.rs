//! Compiles the private parsers of the transport from their source files.
//!
//! Small stand-ins replace their other neighbors, so that they read from memory and need no connection or timer.

#![allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    clippy::all,
    reason = "only a part of each file is used, and its own crate lints it"
)]

pub(crate) mod frame;
#[path = "../../../../../common/transport/src/meter.rs"]
pub(crate) mod meter;
pub(crate) mod shared_memory;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

/// Polls a future once.
pub(crate) fn poll<T>(future: impl Future<Output = T>) -> Poll<T> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

/// Polls a future until it is ready.
pub(crate) fn finish<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    retry(|| poll(future.as_mut()))
}

/// Repeats an attempt until it is ready. If each attempt has a new future, this tests that the future is cancel safe.
pub(crate) fn retry<T>(mut attempt: impl FnMut() -> Poll<T>) -> T {
    loop {
        if let Poll::Ready(result) = attempt() {
            return result;
        }
    }
}

pub(crate) type StreamId = u64;

#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
}

/// A QUIC stream that is pending once before each of its chunks.
#[derive(Debug)]
pub(crate) struct RecvStream {
    chunks: VecDeque<Chunk>,
    is_pending: bool,
}

impl RecvStream {
    pub(crate) const ID: StreamId = 0;

    pub(crate) fn new(chunks: impl IntoIterator<Item = Chunk>) -> Self {
        Self { chunks: chunks.into_iter().collect(), is_pending: false }
    }

    pub(crate) fn in_order(bytes: &[u8], chunk_bytes: usize) -> Self {
        let chunk = |(number, piece)| Chunk {
            offset: (number * chunk_bytes) as u64,
            bytes: Bytes::copy_from_slice(piece),
        };
        Self::new(bytes.chunks(chunk_bytes).enumerate().map(chunk))
    }

    fn id(&self) -> StreamId {
        Self::ID
    }

    async fn read_chunk(&mut self, _: usize, _: bool) -> Result<Option<Chunk>, frame::FrameError> {
        poll_fn(|_| {
            self.is_pending = !self.is_pending;
            if self.is_pending { Poll::Pending } else { Poll::Ready(Ok(self.chunks.pop_front())) }
        })
        .await
    }
}

pub(crate) mod limits {
    pub(crate) const LANES_MAX: usize = 16;
}

/// Lanes on which every piece is one byte, the index of its lane.
pub(crate) mod lanes {
    use super::*;

    pub(crate) struct Lanes;

    #[derive(Debug)]
    pub(crate) struct LaneReader;

    impl LaneReader {
        pub(crate) fn new(_: &Lanes, _: StreamId) -> Self {
            Self
        }

        pub(crate) fn is_in_use(&self) -> bool {
            false
        }

        pub(crate) async fn next(&mut self, lane: usize) -> Result<Bytes, frame::FrameError> {
            Ok(vec![lane as u8].into())
        }
    }
}

/// A link without limits.
pub(crate) mod pacing {
    use tokio::time::{Duration, Instant};

    #[derive(Debug, Default)]
    pub(crate) struct EmulatedLink {
        pub(crate) down: Pacer,
    }

    impl EmulatedLink {
        pub(crate) fn latency(&self) -> Duration {
            Duration::ZERO
        }
    }

    #[derive(Debug, Default)]
    pub(crate) struct Pacer;

    impl Pacer {
        pub(crate) fn has_rate(&self) -> bool {
            false
        }

        pub(crate) fn piece_bytes(&self, bytes: usize) -> usize {
            bytes
        }

        pub(crate) fn reserve(&self, _: usize) -> Option<Instant> {
            None
        }
    }
}
