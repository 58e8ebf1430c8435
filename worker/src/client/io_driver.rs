//! Drives the network runtime on the caller's thread, and on a helper I/O thread while the caller computes.
//!
//! The owner is the thread that calls `IoDriver::drive`. The I/O thread takes over when the owner has been
//! outside `drive` for `HANDOFF_DELAY`, or immediately if a background task is running or a long absence is
//! expected. It hands the runtime back as soon as the owner returns.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::error::ClientError;

/// How long the owner may leave the runtime unattended before the I/O thread takes over. The I/O thread also
/// checks at this interval, so responses to peers are delayed by at most twice this time. That is less than
/// the 25 ms by which QUIC allows an acknowledgment to be delayed (RFC 9000, section 18.2).
const HANDOFF_DELAY: Duration = Duration::from_millis(10);

/// A single-threaded Tokio runtime that is driven alternately by its owner and by a helper I/O thread.
#[derive(Debug)]
pub(super) struct IoDriver {
    runtime: Arc<Runtime>,
    /// The state shared with the I/O thread that determines which thread drives the runtime.
    handoff: Arc<Handoff>,
    io_thread: Option<thread::JoinHandle<()>>,
    /// When the owner last returned from `drive`.
    last_driven_at: Mutex<Option<Instant>>,
    /// The ID of the process that started the I/O thread.
    process_id: u32,
}

/// The shared state that determines whether the owner or the I/O thread drives the runtime.
#[derive(Debug, Default)]
struct Handoff {
    /// A counter that increases when the owner enters or leaves `drive`. It is odd while the owner is driving
    /// the runtime or waiting to drive it.
    generation: AtomicU64,
    /// Whether the training thread last left the I/O idle for over `HANDOFF_DELAY`, and so probably will again.
    expects_long_absence: AtomicBool,
    /// Whether a task is running that the owner is not waiting for.
    has_background_task: AtomicBool,
    /// Whether the I/O thread is parked without a timeout, because the owner has been driving the runtime for
    /// a long time.
    is_io_thread_parked: AtomicBool,
    /// Notified when the owner enters `drive` or drops the driver.
    owner_returned: Notify,
    is_shut_down: AtomicBool,
}

impl Handoff {
    fn needs_io_thread(&self) -> bool {
        self.expects_long_absence.load(Ordering::SeqCst) || self.has_background_task.load(Ordering::SeqCst)
    }

    fn has_changed_since(&self, since: u64) -> bool {
        self.is_shut_down.load(Ordering::SeqCst) || self.generation.load(Ordering::SeqCst) != since
    }
}

impl IoDriver {
    /// Creates the runtime and starts its I/O thread.
    ///
    /// # Errors
    /// If the operating system cannot create the thread or the poller for sockets.
    pub(super) fn new() -> io::Result<Self> {
        let runtime = Arc::new(Builder::new_current_thread().enable_all().build()?);
        let handoff = Arc::<Handoff>::default();
        let (thread_runtime, thread_handoff) = (Arc::clone(&runtime), Arc::clone(&handoff));
        let io_thread = thread::Builder::new().name("windlass-io".into());
        let io_thread = io_thread.spawn(move || run_io_thread(&thread_runtime, &thread_handoff))?;
        let (last_driven_at, process_id) = (Mutex::default(), std::process::id());
        Ok(Self { runtime, handoff, io_thread: Some(io_thread), last_driven_at, process_id })
    }

    /// Whether this is a forked child process, in which the I/O thread does not exist.
    pub(super) fn is_forked(&self) -> bool {
        std::process::id() != self.process_id
    }

    /// Fails in a forked child process.
    pub(super) fn check_not_forked(&self) -> Result<(), ClientError> {
        if self.is_forked() { Err(ClientError::Forked { process: self.process_id }) } else { Ok(()) }
    }

    /// Runs a future to completion on this thread, which also runs the runtime's other tasks in the meantime.
    pub(super) fn drive<T>(&self, future: impl Future<Output = T>) -> T {
        let was_long = self.last_driven_at.lock().is_some_and(|left| left.elapsed() > HANDOFF_DELAY);
        self.handoff.generation.fetch_add(1, Ordering::SeqCst);
        self.handoff.owner_returned.notify_waiters();
        let done = self.runtime.block_on(future);
        self.handoff.expects_long_absence.store(was_long, Ordering::SeqCst);
        self.handoff.generation.fetch_add(1, Ordering::SeqCst);
        if was_long
            || self.handoff.has_background_task.load(Ordering::SeqCst)
            || self.handoff.is_io_thread_parked.load(Ordering::SeqCst)
        {
            self.wake_io_thread();
        }
        *self.last_driven_at.lock() = Some(Instant::now());
        done
    }

    /// Spawns a background task and wakes the I/O thread, which runs the task until the owner takes over to
    /// await it.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let task = self.runtime.spawn(future);
        self.set_background_active(true);
        self.wake_io_thread();
        task
    }

    /// Records whether a task is running that the owner is not waiting for.
    pub(super) fn set_background_active(&self, is_active: bool) {
        self.handoff.has_background_task.store(is_active, Ordering::SeqCst);
    }

    fn wake_io_thread(&self) {
        if let Some(io_thread) = &self.io_thread {
            io_thread.thread().unpark();
        }
    }
}

impl Drop for IoDriver {
    fn drop(&mut self) {
        self.handoff.is_shut_down.store(true, Ordering::SeqCst);
        self.handoff.owner_returned.notify_waiters();
        self.wake_io_thread();
        if let Some(io_thread) = self.io_thread.take() {
            // The thread has no work left, so it exits promptly.
            let _ = io_thread.join();
        }
    }
}

/// The I/O thread's main loop. It drives the runtime once the owner has been away for [`HANDOFF_DELAY`], or
/// immediately if a long absence is expected.
///
/// The thread polls only while the owner keeps entering and leaving `drive`. If it also polled while the
/// owner waits for other workers, the polling of a thousand workers on one node would occupy a whole core.
fn run_io_thread(runtime: &Runtime, handoff: &Handoff) {
    let mut seen = u64::MAX;
    while !handoff.is_shut_down.load(Ordering::SeqCst) {
        let generation = handoff.generation.load(Ordering::SeqCst);
        let is_away = generation.is_multiple_of(2);
        if is_away && (generation == seen || handoff.needs_io_thread()) {
            runtime.block_on(wait_for_owner(handoff, generation));
        }
        if is_away || generation != seen {
            seen = generation;
            thread::park_timeout(HANDOFF_DELAY);
            continue;
        }
        handoff.is_io_thread_parked.store(true, Ordering::SeqCst);
        // Check again, because an owner that left just before the flag was set does not wake this thread.
        if !handoff.has_changed_since(generation) {
            thread::park();
        }
        handoff.is_io_thread_parked.store(false, Ordering::SeqCst);
    }
}

async fn wait_for_owner(handoff: &Handoff, away_since: u64) {
    loop {
        let mut returned = std::pin::pin!(handoff.owner_returned.notified());
        // After `enable`, no notification is missed. The check below detects any earlier one.
        returned.as_mut().enable();
        if handoff.has_changed_since(away_since) {
            return;
        }
        returned.await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use super::*;

    #[test]
    fn tasks_run_while_the_owner_computes_and_stop_on_drop() {
        let driver = IoDriver::new().unwrap();
        let ticks = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&ticks);
        driver.drive(async move {
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    counted.fetch_add(1, Ordering::SeqCst);
                }
            });
        });
        // Only the I/O thread drives the runtime here.
        while ticks.load(Ordering::SeqCst) < 20 {
            thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(driver.drive(async { 7 }), 7);
        drop(driver);
        let last = ticks.load(Ordering::SeqCst);
        thread::sleep(Duration::from_millis(10));
        assert_eq!(ticks.load(Ordering::SeqCst), last);
    }

    #[test]
    fn io_thread_parks_while_the_owner_drives() {
        let driver = IoDriver::new().unwrap();
        let handoff = Arc::clone(&driver.handoff);
        for _ in 0..5 {
            let (done, is_done) = std::sync::mpsc::channel();
            driver.drive(async {
                let asleep = async {
                    while !handoff.is_io_thread_parked.load(Ordering::SeqCst) {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                };
                tokio::time::timeout(Duration::from_secs(10), asleep).await.unwrap();
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    done.send(()).unwrap();
                });
            });
            is_done.recv_timeout(Duration::from_secs(10)).unwrap();
        }
    }

    #[test]
    fn background_task_completes_without_the_owner() {
        let driver = IoDriver::new().unwrap();
        for round in 0..100_u64 {
            let (done, is_done) = std::sync::mpsc::channel();
            let task = driver.spawn(async move {
                tokio::time::sleep(Duration::from_micros(round % 7 * 100)).await;
                done.send(round).unwrap();
                round
            });
            if round % 2 == 0 {
                assert_eq!(is_done.recv().unwrap(), round, "without the owner's help");
            }
            assert_eq!(driver.drive(task).unwrap(), round);
            driver.set_background_active(false);
        }
    }

    #[test]
    fn owner_always_regains_the_runtime() {
        let driver = IoDriver::new().unwrap();
        for round in 0..200_u64 {
            let slept = driver.drive(async move {
                tokio::time::sleep(Duration::from_micros(100)).await;
                round
            });
            assert_eq!(slept, round);
            // Test absences both shorter and longer than `HANDOFF_DELAY`.
            thread::sleep(Duration::from_micros(round % 8 * 2000));
        }
    }
}
