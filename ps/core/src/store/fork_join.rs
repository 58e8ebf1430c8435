//! Divides the update of a large slice among the threads that a shard has been lent.

use std::fmt::Debug;

use windlass_common::optimizer::UpdatePass;
use windlass_common::placement::BLOCK;

/// Fewest values for a thread. A slice of less than twice as many is updated by one thread.
///
/// Measured with one thread and with two of a rayon pool on two EPYC cores that others used too, in turn,
/// best of hundreds. SGD: 256 Ki values take 39 us and 57 us, 512 Ki 132 and 118, 1 Mi 419 and 301, 4 Mi 2.3
/// ms and 1.4. Adam: 128 Ki take 48 us and 58 us, 256 Ki 98 and 85, 1 Mi 798 and 666. Waking the other thread
/// takes about 15 us.
pub(super) const ELEMENTS_PER_THREAD_MIN: usize = 512 << 10;

/// Threads that a shard is lent. It has none of its own besides the one that runs it.
pub trait ForkJoin: Debug + Send + Sync {
    /// How many threads there are.
    fn count(&self) -> usize;

    /// Runs both, at the same time if a thread is free, and returns when both are done.
    fn both(&self, one: &mut (dyn FnMut() + Send), other: &mut (dyn FnMut() + Send));
}

/// Computes the update, with as many threads as its size is worth. Parts begin at multiples of [`BLOCK`]
/// values. However many there are, the bits are the same.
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
