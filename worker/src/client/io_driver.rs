//! Drives a runtime from the thread that needs it, and from another while that one is long away.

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

/// A thread that is away for longer has the companion look after the network, which looks for that as often.
/// Peers are answered late by twice as much at most, which is less than the 25 ms by which QUIC lets an
/// acknowledgement be late (RFC 9000, section 18.2).
const HANDOFF_DELAY: Duration = Duration::from_millis(10);

/// A runtime of one thread at a time.
#[derive(Debug)]
pub(super) struct IoDriver {
    runtime: Arc<Runtime>,
    handoff: Arc<Handoff>,
    io_thread: Option<thread::JoinHandle<()>>,
    /// When the owner was last done with the network.
    last_driven_at: Mutex<Option<Instant>>,
    /// The process that has the companion.
    pub(super) process_id: u32,
}

/// Whose turn it is to drive the runtime.
#[derive(Debug, Default)]
struct Handoff {
    /// Odd while the owner drives the runtime, or waits to.
    generation: AtomicU64,
    /// The owner is expected to be long away.
    expects_long_absence: AtomicBool,
    /// Something goes on that the owner does not wait for.
    has_background_task: AtomicBool,
    /// The companion sleeps until it is called, since the owner drives the runtime for long.
    is_io_thread_parked: AtomicBool,
    /// The owner is back, or gone for good.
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
    /// A runtime and its companion.
    ///
    /// # Errors
    /// If the system gives no thread, or nothing to wait for sockets with.
    pub(super) fn new() -> io::Result<Self> {
        let runtime = Arc::new(Builder::new_current_thread().enable_all().build()?);
        let handoff = Arc::<Handoff>::default();
        let (thread_runtime, thread_handoff) = (Arc::clone(&runtime), Arc::clone(&handoff));
        let io_thread = thread::Builder::new().name("windlass-io".into());
        let io_thread = io_thread.spawn(move || run_io_thread(&thread_runtime, &thread_handoff))?;
        let (last_driven_at, process_id) = (Mutex::default(), std::process::id());
        Ok(Self { runtime, handoff, io_thread: Some(io_thread), last_driven_at, process_id })
    }

    /// Whether this is a copy in a process that was forked, without the companion.
    pub(super) fn is_forked(&self) -> bool {
        std::process::id() != self.process_id
    }

    /// Runs a future to its end on this thread, and with it all that the runtime has to do meanwhile.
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

    /// Has the companion run a future at once, until somebody drives that to its end.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let task = self.runtime.spawn(future);
        self.set_background_active(true);
        self.wake_io_thread();
        task
    }

    /// Whether something goes on that the owner does not wait for.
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
            // It has nothing left to do but to end.
            let _ = io_thread.join();
        }
    }
}

/// Drives the runtime whenever its owner has been away for [`HANDOFF_DELAY`], or at once where that is to be
/// expected.
///
/// It looks for that only while the owner comes and goes. If it also did while the owner waits for others, a
/// thousand workers on a machine would keep a core busy by that alone.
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
        // The owner may have left just before, and then calls nobody.
        if !handoff.has_changed_since(generation) {
            thread::park();
        }
        handoff.is_io_thread_parked.store(false, Ordering::SeqCst);
    }
}

async fn wait_for_owner(handoff: &Handoff, away_since: u64) {
    loop {
        let mut returned = std::pin::pin!(handoff.owner_returned.notified());
        // From here on no word is missed; one that came before shows in the count.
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
        // Nobody but the companion drives the runtime here.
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
            // Short and long absences, on both sides of the limit.
            thread::sleep(Duration::from_micros(round % 8 * 2000));
        }
    }
}
