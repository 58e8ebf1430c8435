//! Pools float buffers for reuse, and exposes floats as bytes for sending without a copy.
//!
//! A `Pool` hands out `PooledFloats`, which return to the pool when dropped. Buffers are grouped by size
//! class, and the total size of the unused buffers never exceeds the pool's limit.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::thread::{self, ThreadId};

use bytes::Bytes;
use parking_lot::Mutex;
use windlass_common::kernels::floats::AlignedFloats;

/// The granularity of buffer sizes, in floats. Slices of variables also start at multiples of this number.
const SIZE_CLASS_MIN: usize = 64;

/// A pool of reusable float buffers, grouped by length. Clones share the pool.
///
/// The pool limits only the unused memory that it *retains*. Callers bound the memory in use through their
/// limits on connections, streams and queues.
#[derive(Clone)]
pub struct Pool {
    inner: Arc<PoolInner>,
}

/// The state that all clones of a `Pool` and its loaned buffers share.
struct PoolInner {
    /// The maximum total size of the unused buffers; a buffer that would exceed it is freed.
    retained_bytes_max: usize,
    free_lists: Mutex<FreeLists>,
}

/// A pool's unused buffers, grouped by size class.
#[derive(Default)]
struct FreeLists {
    /// The total size of all unused buffers.
    bytes: usize,
    /// The unused buffers, keyed by their length in floats.
    buffers: BTreeMap<usize, FreeList>,
}

/// The unused buffers of one size class, each with the thread that returned it. A thread prefers a buffer
/// that it returned itself, which may still be in its CPU cache, and otherwise takes the most recently
/// returned one. The buffers at the front have therefore been idle the longest.
#[derive(Default)]
struct FreeList {
    /// The unused buffers, oldest first, each with the thread that returned it.
    buffers: Vec<(ThreadId, AlignedFloats)>,
    /// The minimum length of `buffers` since the last call of [`Pool::release_idle`], which is the number of
    /// buffers that were not needed.
    low_water_mark: usize,
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Pool {{ kept_bytes: {}, kept_bytes_max: {} }}",
            self.retained_bytes(),
            self.inner.retained_bytes_max
        )
    }
}

impl Pool {
    /// Creates an empty pool that retains at most `retained_bytes_max` bytes of unused buffers.
    pub fn new(retained_bytes_max: usize) -> Self {
        Self { inner: Arc::new(PoolInner { retained_bytes_max, free_lists: Mutex::default() }) }
    }

    /// Takes a buffer of `len` floats for the caller to overwrite. A reused buffer has its old contents, and
    /// a new buffer is zeroed.
    pub fn take(&self, len: usize) -> PooledFloats {
        let class = size_class(len);
        let reused = self.inner.free_lists.lock().take(class);
        let buffer = reused.unwrap_or_else(|| AlignedFloats::zeros(class));
        PooledFloats { buffer, len, pool: Arc::clone(&self.inner) }
    }

    /// Frees the buffers that have not been needed since the last call.
    pub fn release_idle(&self) {
        let mut freed = Vec::new();
        let mut free_lists = self.inner.free_lists.lock();
        let mut bytes = 0;
        for free_list in free_lists.buffers.values_mut() {
            freed.extend(
                free_list
                    .buffers
                    .drain(..free_list.low_water_mark)
                    .inspect(|(_, buffer)| bytes += bytes_in(buffer)),
            );
            free_list.low_water_mark = free_list.buffers.len();
        }
        free_lists.bytes -= bytes;
        free_lists.buffers.retain(|_, free_list| !free_list.buffers.is_empty());
        // Freeing memory is slow, so the lock is released first.
        drop(free_lists);
        drop(freed);
    }

    /// The current total size of the unused buffers, in bytes.
    pub fn retained_bytes(&self) -> usize {
        self.inner.free_lists.lock().bytes
    }
}

impl FreeLists {
    fn take(&mut self, class: usize) -> Option<AlignedFloats> {
        let free_list = self.buffers.get_mut(&class)?;
        let current_thread = thread::current().id();
        let own = free_list.buffers.iter().rposition(|(thread, _)| *thread == current_thread);
        let last = free_list.buffers.len().checked_sub(1)?;
        let (_, buffer) = free_list.buffers.remove(own.unwrap_or(last));
        free_list.low_water_mark = free_list.low_water_mark.min(free_list.buffers.len());
        self.bytes -= bytes_in(&buffer);
        Some(buffer)
    }
}

fn bytes_in(buffer: &[f32]) -> usize {
    size_of_val(buffer)
}

/// The buffer length for a request of `len` floats. There are eight size classes per power of two, so at most
/// an eighth of a buffer is wasted, and similar lengths share buffers.
fn size_class(len: usize) -> usize {
    let step = (len.next_power_of_two() / 16).max(SIZE_CLASS_MIN);
    len.max(1).next_multiple_of(step)
}

/// A buffer of floats on loan from a [`Pool`], to which it returns when dropped.
pub struct PooledFloats {
    /// The allocation, whose length is `len` rounded up to a size class.
    buffer: AlignedFloats,
    len: usize,
    pool: Arc<PoolInner>,
}

impl fmt::Debug for PooledFloats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PooledFloats({} floats)", self.len)
    }
}

impl Deref for PooledFloats {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        &self.buffer[..self.len]
    }
}

impl DerefMut for PooledFloats {
    fn deref_mut(&mut self) -> &mut [f32] {
        &mut self.buffer[..self.len]
    }
}

impl AsRef<[f32]> for PooledFloats {
    fn as_ref(&self) -> &[f32] {
        self
    }
}

impl Drop for PooledFloats {
    fn drop(&mut self) {
        let buffer = std::mem::take(&mut self.buffer);
        let bytes = bytes_in(&buffer);
        let mut free_lists = self.pool.free_lists.lock();
        if free_lists.bytes + bytes <= self.pool.retained_bytes_max {
            free_lists.bytes += bytes;
            free_lists
                .buffers
                .entry(buffer.len())
                .or_default()
                .buffers
                .push((thread::current().id(), buffer));
        }
    }
}

/// Exposes floats as bytes for sending, without a copy. The floats stay alive until the result and all slices
/// of it have been dropped. Suitable owners include `Arc<Vec<f32>>`, `Arc<AlignedFloats>`, `Arc<[f32]>` and
/// `Arc<PooledFloats>`.
pub fn bytes_of<T>(owner: Arc<T>) -> Bytes
where
    T: AsRef<[f32]> + Send + Sync + ?Sized + 'static,
{
    Bytes::from_owner(FloatBytesOwner(owner))
}

/// Keeps shared floats alive while a `Bytes` refers to their memory.
struct FloatBytesOwner<T: ?Sized>(Arc<T>);

impl<T: AsRef<[f32]> + ?Sized> AsRef<[u8]> for FloatBytesOwner<T> {
    fn as_ref(&self) -> &[u8] {
        bytemuck::cast_slice(T::as_ref(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_reused_for_similar_length() {
        let pool = Pool::new(1 << 20);
        let mut first = pool.take(1000);
        assert!(first.iter().all(|value| *value == 0.0));
        first.fill(7.0);
        let address = first.as_ptr();
        drop(first);
        assert_eq!(pool.retained_bytes(), 1024 * 4);
        let again = pool.take(990);
        assert_eq!((again.as_ptr(), again.len(), pool.retained_bytes()), (address, 990, 0));
        assert!(again.iter().all(|value| *value == 7.0));
        assert_ne!(pool.take(990).as_ptr(), address);
    }

    #[test]
    fn retained_bytes_stay_within_limit() {
        let pool = Pool::new(3 * 64 * 4);
        let taken: Vec<_> = (0..5).map(|_| pool.take(64)).collect();
        drop(taken);
        assert_eq!(pool.retained_bytes(), 3 * 64 * 4);
        assert_eq!(Pool::new(0).take(0).len(), 0);
    }

    #[test]
    fn only_idle_buffers_are_released() {
        let pool = Pool::new(1 << 20);
        let taken: Vec<_> = (0..3).map(|_| pool.take(64)).collect();
        drop(taken);
        // All buffers were in use during this period, so none is freed yet.
        pool.release_idle();
        assert_eq!(pool.retained_bytes(), 3 * 64 * 4);
        let address = drop_and_get_address(pool.take(64));
        pool.release_idle();
        assert_eq!(
            pool.retained_bytes(),
            64 * 4,
            "the two idle buffers are freed, and the used one is retained"
        );
        assert_eq!(drop_and_get_address(pool.take(64)), address);
        pool.release_idle();
        assert_eq!(pool.retained_bytes(), 64 * 4, "the buffer was used again, so it is retained");
        pool.release_idle();
        assert_eq!(pool.retained_bytes(), 0);
        assert_eq!(pool.take(64).len(), 64);
    }

    #[test]
    fn a_thread_gets_its_own_buffers_before_those_of_others() {
        let pool = Pool::new(1 << 20);
        let [mine, other] = [0, 1].map(|_| pool.take(64));
        let (address, others) = (mine.as_ptr() as usize, other.as_ptr() as usize);
        drop(mine);
        let there = pool.clone();
        let elsewhere = move || {
            drop(other);
            let (first, second) = (there.take(64), there.take(64));
            [first.as_ptr() as usize, second.as_ptr() as usize]
        };
        assert_eq!(
            thread::spawn(elsewhere).join().unwrap(),
            [others, address],
            "a thread reuses its own buffers, then those of other threads, before allocating"
        );
        // The thread that returned the buffers has exited, but any other thread can reuse them.
        let again = [0, 1].map(|_| pool.take(64)).map(|buffer| buffer.as_ptr() as usize);
        assert!(again.contains(&address) && again.contains(&others));
    }

    fn drop_and_get_address(buffer: PooledFloats) -> *const f32 {
        buffer.as_ptr()
    }

    #[test]
    fn size_classes_waste_at_most_an_eighth() {
        for len in (0..70_000).chain([199_210, 1_663_370, (1 << 31) + 1]) {
            let class = size_class(len);
            assert!(class >= len && class - len <= (len / 8).max(64), "{len} is served by {class}");
            assert_eq!(size_class(class), class, "a returned buffer must be found again");
        }
    }

    #[test]
    fn bytes_are_zero_copy_and_return_buffer_to_pool() {
        let pool = Pool::new(1 << 20);
        let mut floats = pool.take(2);
        floats.copy_from_slice(&[1.0, -2.0]);
        let address = floats.as_ptr().cast::<u8>();
        let bytes = bytes_of(Arc::new(floats));
        assert_eq!((bytes.as_ptr(), &bytes[..]), (address, &[0, 0, 0x80, 0x3f, 0, 0, 0, 0xc0][..]));
        let part = bytes.slice(4..);
        drop(bytes);
        assert_eq!((&part[..], pool.retained_bytes()), (&[0, 0, 0, 0xc0][..], 0));
        drop(part);
        assert_eq!(pool.retained_bytes(), 64 * 4);
        assert_eq!(bytes_of::<[f32]>(Arc::from([0.5f32])).len(), 4);
        assert_eq!(bytes_of(Arc::new(vec![0.5f32; 3])).len(), 12);
    }
}
