//! The receiving side of a stream.

#[path = "../../../../../common/transport/src/frame/delay.rs"]
mod delay;
#[path = "../../../../../common/transport/src/frame/gaps.rs"]
mod gaps;
#[path = "../../../../../common/transport/src/frame/ordered.rs"]
mod ordered;
#[path = "../../../../../common/transport/src/frame/prefix.rs"]
mod prefix;
#[path = "../../../../../common/transport/src/frame/reassembly.rs"]
mod reassembly;
#[path = "../../../../../common/transport/src/frame/receiver.rs"]
mod receiver;
#[path = "../../../../../common/transport/src/frame/records.rs"]
pub(crate) mod records;

use std::sync::Arc;

use bytes::Bytes;

use super::lanes::Lanes;
use super::shared_memory::WindowSlot;
use super::{RecvStream, poll, retry};
use ordered::OrderedStream;
pub(crate) use receiver::FrameReceiver;
pub(crate) use windlass_transport::FrameError;

/// Returns a receiver for the frames of a stream.
pub(crate) fn receiver(stream: RecvStream) -> FrameReceiver {
    let stream = OrderedStream::new(stream, true, &WindowSlot::default(), &Arc::new(Lanes));
    FrameReceiver::new(stream, Arc::default(), Arc::default(), &WindowSlot::default())
}

/// Returns the chunks of a stream, after reassembly and with its records resolved.
pub(crate) fn read_chunks(stream: RecvStream, window: &WindowSlot) -> Result<Vec<Bytes>, FrameError> {
    let mut stream = OrderedStream::new(stream, false, window, &Arc::new(Lanes));
    let chunks = std::iter::repeat_with(|| retry(|| poll(stream.next())));
    chunks.take_while(|chunk| !chunk.as_ref().is_ok_and(Bytes::is_empty)).collect()
}

mod error {
    pub(super) use windlass_transport::{FrameError, FramePart};
}

mod stall_timeout {
    use std::sync::atomic::AtomicU64;
    use std::time::Duration;

    pub(super) async fn with_stall_timeout<T>(
        _: Option<Duration>,
        _: Option<&AtomicU64>,
        operation: impl Future<Output = T>,
        _: impl FnOnce(Duration) -> super::FrameError,
    ) -> T {
        operation.await
    }
}
