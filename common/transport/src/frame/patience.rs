//! Bounds how long a frame may make no progress.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use tokio::time::sleep;

use super::error::FrameError;

/// How often within the patience a waiting stream checks the progress of the others.
const CHECKS: u32 = 8;

/// Waits until a piece has moved, but no longer than the patience of the stream, if it has one. The patience starts
/// again when `progress` changes, since the stream may only be waiting for others of a higher priority.
pub(super) async fn patient<T, E>(
    patience: Option<Duration>,
    progress: Option<&AtomicU64>,
    moving: impl Future<Output = Result<T, E>>,
    still: impl FnOnce(Duration) -> FrameError,
) -> Result<T, FrameError>
where
    FrameError: From<E>,
{
    let (mut moving, mut over) = (pin!(moving), pin!(None));
    let moved = poll_fn(|cx| {
        if let Poll::Ready(moved) = moving.as_mut().poll(cx) {
            return Poll::Ready(Ok(moved));
        }
        // Mostly a piece moves at once. So there is a timer only after one has not.
        let Some(within) = patience else { return Poll::Pending };
        if over.is_none() {
            over.set(Some(without_progress(within, progress)));
        }
        ready!(over.as_mut().as_pin_mut().expect("it was set").poll(cx));
        Poll::Ready(Err(within))
    });
    match moved.await {
        Ok(moved) => Ok(moved?),
        Err(within) => Err(still(within)),
    }
}

/// Returns once `progress` has not changed for this long.
async fn without_progress(within: Duration, progress: Option<&AtomicU64>) {
    let Some(progress) = progress else { return sleep(within).await };
    let (mut seen, mut unchanged) = (progress.load(Ordering::Relaxed), 0);
    while unchanged < CHECKS {
        sleep(within / CHECKS).await;
        let now = progress.load(Ordering::Relaxed);
        unchanged = if std::mem::replace(&mut seen, now) == now { unchanged + 1 } else { 0 };
    }
}
