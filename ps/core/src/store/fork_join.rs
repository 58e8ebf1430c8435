//! Splits the update of a large slice across a thread pool.
//!
//! The core starts no threads, so the caller supplies the pool through the `ForkJoin` trait. The result is
//! bitwise identical for any number of threads.

use std::fmt::Debug;

use windlass_common::optimizer::UpdatePass;
use windlass_common::placement::BLOCK;

/// The minimum number of elements per thread. A slice with fewer than twice as many is updated by one thread.
///
/// Measured by alternating between one thread and two threads of a rayon pool on two shared EPYC cores,
/// taking the best of hundreds of runs. Waking the second thread takes about 15 us. The times for one and two
/// threads were:
/// - SGD: 39 and 57 us for 256 Ki elements, 132 and 118 us for 512 Ki, 419 and 301 us for 1 Mi, and 2.3 and
///   1.4 ms for 4 Mi.
/// - Adam: 48 and 58 us for 128 Ki elements, 98 and 85 us for 256 Ki, and 798 and 666 us for 1 Mi.
pub(super) const ELEMENTS_PER_THREAD_MIN: usize = 512 << 10;

/// A thread pool on which a shard can parallelize updates. The shard itself has only the thread that runs it.
pub trait ForkJoin: Debug + Send + Sync {
    /// Returns the number of threads in the pool.
    fn count(&self) -> usize;

    /// Runs both closures, in parallel if a thread is free, and returns when both have finished.
    fn both(&self, one: &mut (dyn FnMut() + Send), other: &mut (dyn FnMut() + Send));
}

/// Applies the update with as many threads as its size justifies. Each part starts at a multiple of [`BLOCK`]
/// elements. The result is bitwise identical for any number of parts.
pub(super) fn apply(pass: UpdatePass<'_>, pool: Option<&dyn ForkJoin>) {
    match pool {
        Some(pool) => split_and_apply(pass, pool, pool.count()),
        None => pass.apply(),
    }
}

fn split_and_apply(pass: UpdatePass<'_>, pool: &dyn ForkJoin, threads: usize) {
    let threads = threads.min(pass.parameter_count() / ELEMENTS_PER_THREAD_MIN);
    if threads < 2 {
        return pass.apply();
    }
    let half = threads / 2;
    let split_index = (pass.parameter_count() / threads * half).next_multiple_of(BLOCK as usize);
    let (one, other) = pass.split_at(split_index);
    let (mut one, mut other) = (Some(one), Some(other));
    pool.both(&mut || one.take().into_iter().for_each(|part| split_and_apply(part, pool, half)), &mut || {
        other.take().into_iter().for_each(|part| split_and_apply(part, pool, threads - half));
    });
}
