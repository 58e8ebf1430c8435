//! Applies large updates with several threads, which the shards of a server share.

use rayon::{ThreadPool, ThreadPoolBuildError, ThreadPoolBuilder};
use windlass_ps_core::store::ForkJoin;

/// A fixed-size thread pool for updating large slices in parallel. Idle threads sleep.
#[derive(Debug)]
pub struct UpdatePool(ThreadPool);

impl UpdatePool {
    /// Creates a pool with the given number of threads. A shard blocks while the pool applies its update.
    ///
    /// # Errors
    /// If the threads cannot be spawned.
    pub fn new(threads: usize) -> Result<Self, ThreadPoolBuildError> {
        let pool =
            ThreadPoolBuilder::new().num_threads(threads).thread_name(|i| format!("apply-{i}")).build()?;
        Ok(Self(pool))
    }
}

impl ForkJoin for UpdatePool {
    fn count(&self) -> usize {
        self.0.current_num_threads()
    }

    fn both(&self, one: &mut (dyn FnMut() + Send), other: &mut (dyn FnMut() + Send)) {
        self.0.join(one, other);
    }
}
