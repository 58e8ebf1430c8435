//! Bounds how long a frame may make no progress.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::error::FrameError;
use crate::write_queue::WriteQueue;

/// How many times per stall timeout a waiting stream checks whether other streams have made progress.
const PROGRESS_CHECKS: u32 = 8;

/// Runs a read or write with an optional stall timeout. The timeout restarts when `progress` changes, since
/// the stream may only be waiting behind streams of higher priority.
pub(super) async fn with_stall_timeout<T, E>(
    stall_timeout: Option<Duration>,
    progress: Option<&AtomicU64>,
    operation: impl Future<Output = Result<T, E>>,
    stall_error: impl FnOnce(Duration) -> FrameError,
) -> Result<T, FrameError>
where
    FrameError: From<E>,
{
    let (mut operation, mut timer) = (pin!(operation), pin!(None));
    let result = poll_fn(|cx| {
        if let Poll::Ready(result) = operation.as_mut().poll(cx) {
            return Poll::Ready(Ok(result));
        }
        // Most operations complete immediately, so the timer is created only once an operation is pending.
        let Some(time_limit) = stall_timeout else { return Poll::Pending };
        if timer.is_none() {
            timer.set(Some(wait_for_stall(time_limit, progress)));
        }
        ready!(timer.as_mut().as_pin_mut().expect("the timer was set above").poll(cx));
        Poll::Ready(Err(time_limit))
    });
    match result.await {
        Ok(result) => Ok(result?),
        Err(time_limit) => Err(stall_error(time_limit)),
    }
}

/// Returns once `progress` has not changed for `time_limit`.
async fn wait_for_stall(time_limit: Duration, progress: Option<&AtomicU64>) {
    let Some(progress) = progress else { return sleep(time_limit).await };
    let (mut seen, mut unchanged) = (progress.load(Ordering::Relaxed), 0);
    while unchanged < PROGRESS_CHECKS {
        sleep(time_limit / PROGRESS_CHECKS).await;
        let now = progress.load(Ordering::Relaxed);
        unchanged = if std::mem::replace(&mut seen, now) == now { unchanged + 1 } else { 0 };
    }
}

/// Writes all chunks. The stall timeout restarts whenever the peer accepts more data.
pub(crate) async fn write(
    stream: &mut quinn::SendStream,
    (write_queue, is_urgent): (&WriteQueue, bool),
    stall_timeout: Option<Duration>,
    mut chunks: &mut [Bytes],
) -> Result<(), FrameError> {
    while !chunks.is_empty() {
        let stall_error = |time_limit| FrameError::WriteStalled { time_limit };
        let writing = write_queue.write(is_urgent, stream.write_chunks(chunks));
        let written = with_stall_timeout(stall_timeout, None, writing, stall_error).await?;
        chunks = &mut chunks[written.chunks..];
    }
    Ok(())
}
