//! Shares a connection's flow-control credit fairly among its streams.
//!
//! Quinn's priorities only order data that it has already accepted. While the connection's window is full, it wakes
//! every blocked writer when credit arrives, and the first to run takes it all. That can be the same one every time.
//!
//! So blocked writers form a queue, with the urgent ones first, and a writer lets those ahead of it try first if quinn
//! has woken them. A writer whose own stream is full is not woken, and therefore delays no other.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// The writers of one connection that wait for credit, in the order in which they get it.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue(Mutex<Vec<Arc<Writer>>>);

/// A stream write that is waiting for flow-control credit.
#[derive(Debug)]
struct Writer {
    /// Whether the stream has high priority, which puts it ahead of ordinary writers in the queue.
    is_urgent: bool,
    /// Whether the writer is new, or quinn has woken it since its last attempt, so that a write may succeed.
    is_ready: AtomicBool,
    /// The waker of the task that is waiting to write.
    task: Mutex<Waker>,
}

impl Wake for Writer {
    fn wake(self: Arc<Self>) {
        self.is_ready.store(true, Ordering::SeqCst);
        self.task.lock().wake_by_ref();
    }
}

impl WriteQueue {
    /// Runs `write`, letting any ready writers ahead of it in the queue go first.
    pub(crate) async fn write<T>(&self, is_urgent: bool, write: impl Future<Output = T>) -> T {
        let (mut write, mut slot) = (pin!(write), None::<QueueSlot<'_>>);
        poll_fn(|context| {
            // Most writes succeed at once, and never enter the queue.
            if slot.is_none()
                && self.0.lock().is_empty()
                && let Poll::Ready(written) = write.as_mut().poll(context)
            {
                return Poll::Ready(written);
            }
            let slot = slot.get_or_insert_with(|| self.enqueue(is_urgent));
            slot.writer.task.lock().clone_from(context.waker());
            if !slot.take_turn() {
                return Poll::Pending;
            }
            let waker = Waker::from(Arc::clone(&slot.writer));
            let polled = write.as_mut().poll(&mut Context::from_waker(&waker));
            if polled.is_pending() {
                wake_next(&self.0.lock());
            }
            polled
        })
        .await
    }

    fn enqueue(&self, is_urgent: bool) -> QueueSlot<'_> {
        let writer =
            Arc::new(Writer { is_urgent, is_ready: true.into(), task: Waker::noop().clone().into() });
        let mut queue = self.0.lock();
        let index = queue.partition_point(|ahead| ahead.is_urgent || !is_urgent);
        queue.insert(index, Arc::clone(&writer));
        QueueSlot { queue: self, writer }
    }
}

/// Holds a writer's place in the queue until it is dropped.
struct QueueSlot<'a> {
    queue: &'a WriteQueue,
    writer: Arc<Writer>,
}

impl QueueSlot<'_> {
    /// Returns whether this is the first ready writer in the queue, and if so, clears its ready flag.
    fn take_turn(&self) -> bool {
        let queue = self.queue.0.lock();
        first_ready(&queue).is_some_and(|first| Arc::ptr_eq(first, &self.writer))
            && self.writer.is_ready.swap(false, Ordering::SeqCst)
    }
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        let mut queue = self.queue.0.lock();
        queue.retain(|writer| !Arc::ptr_eq(writer, &self.writer));
        wake_next(&queue);
    }
}

fn first_ready(queue: &[Arc<Writer>]) -> Option<&Arc<Writer>> {
    queue.iter().find(|writer| writer.is_ready.load(Ordering::SeqCst))
}

fn wake_next(queue: &[Arc<Writer>]) {
    if let Some(next) = first_ready(queue) {
        next.task.lock().wake_by_ref();
    }
}
