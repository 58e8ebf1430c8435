//! Gives a connection's flow-control credit to its high-priority streams first.
//!
//! Quinn's priorities only order data that it has already accepted. While the connection's window is full, whichever
//! writer runs first takes all new credit, so a long transfer could keep the control stream from ever writing.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::task::{Poll, Waker};

/// The writers of one connection that wait for credit.
#[derive(Debug, Default)]
pub(crate) struct Precedence {
    /// The number of high-priority writes that are blocked.
    urgent: AtomicUsize,
    /// The other writers, which wait until there are none.
    yielding: Mutex<Vec<Waker>>,
}

impl Precedence {
    /// Performs a write. One that is not urgent makes no progress while an urgent one is blocked.
    pub(crate) async fn write<T>(&self, is_urgent: bool, write: impl Future<Output = T>) -> T {
        let (mut write, mut blocked) = (pin!(write), None);
        poll_fn(|cx| {
            if !is_urgent && self.must_yield(cx.waker()) {
                return Poll::Pending;
            }
            let polled = write.as_mut().poll(cx);
            if is_urgent && polled.is_pending() {
                blocked.get_or_insert_with(|| Blocked::new(self));
            }
            polled
        })
        .await
    }

    fn must_yield(&self, waker: &Waker) -> bool {
        if self.urgent.load(Ordering::SeqCst) == 0 {
            return false;
        }
        let mut yielding = self.yielding.lock().unwrap_or_else(PoisonError::into_inner);
        if !yielding.iter().any(|known| known.will_wake(waker)) {
            yielding.push(waker.clone());
        }
        // The urgent write may have ended before the waker was stored.
        self.urgent.load(Ordering::SeqCst) > 0
    }
}

/// Counts an urgent write as blocked until it is dropped.
struct Blocked<'a>(&'a Precedence);

impl<'a> Blocked<'a> {
    fn new(precedence: &'a Precedence) -> Self {
        precedence.urgent.fetch_add(1, Ordering::SeqCst);
        Self(precedence)
    }
}

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.urgent.fetch_sub(1, Ordering::SeqCst);
        let yielding = std::mem::take(&mut *self.0.yielding.lock().unwrap_or_else(PoisonError::into_inner));
        yielding.into_iter().for_each(Waker::wake);
    }
}
