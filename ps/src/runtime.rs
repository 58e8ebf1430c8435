//! Provides the timeouts, the helper for blocking work and the gradient buffer pool that a server's tasks
//! share.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use windlass_transport::Pool;

/// How long a peer may stay silent when a message is due, or stall in the middle of a frame, before it is
/// considered lost. The coordinator sends a message every two seconds.
pub const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between a server's traffic reports.
pub(crate) const METER_REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the final messages to be delivered during shutdown.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum total size of the unused gradient buffers in the pool.
const POOL_BYTES_MAX: usize = 1 << 30;
/// Gradient buffers that were not needed for this long are freed.
const POOL_TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves when the process is asked to end the run early.
pub(crate) type InterruptSignal<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Runs long or disk-bound work. On a multi-threaded runtime, other tasks continue in the meantime.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Creates the gradient buffer pool for one lineage, and spawns a task that periodically frees idle buffers.
pub(crate) fn new_gradient_pool() -> Arc<Pool> {
    let pool = Arc::new(Pool::new(POOL_BYTES_MAX));
    let weak = Arc::downgrade(&pool);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(POOL_TRIM_INTERVAL).await;
            let Some(pool) = weak.upgrade() else { return };
            pool.release_idle();
        }
    });
    pool
}
