//! Holds what all tasks and threads of a server share: time limits, blocking sections, and the pool of
//! gradient buffers.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use windlass_transport::Pool;

/// How long a peer may be silent when a message is due, or pause in the middle of a frame, before it is given
/// up. The coordinator sends a message every other second.
pub const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two reports of a server's exchanged bytes.
pub(crate) const METER_REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How long the last messages may take.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Most bytes of unused gradient buffers that are kept.
const POOL_BYTES_MAX: usize = 1 << 30;
/// Gradient buffers that were not needed for this long are freed.
const POOL_TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves when the process is asked to end the run early.
pub(crate) type InterruptSignal<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Does work that takes long or waits for the disk. If the runtime has several threads, its other tasks go on
/// in the meantime.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The gradient buffers of one lineage. Those that are idle are freed.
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
