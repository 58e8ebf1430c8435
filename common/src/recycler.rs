//! Retains shared buffers while they may still have readers, and reuses them once all readers are gone.

use std::sync::Arc;

/// The maximum number of buffers retained while in use, in addition to the free ones. Each worker that is
/// receiving a different version uses one buffer, so without a limit, hundreds of workers would leave
/// hundreds of buffers behind. Older buffers are freed by their last reader.
const IN_USE_MAX: usize = 8;

/// A pool of reference-counted buffers, in the order in which they were returned.
#[derive(Clone, Debug, Default)]
pub struct Recycler<T>(Vec<Arc<T>>);

impl<T> Recycler<T> {
    /// Takes the most recently returned buffer that has no readers, since it is the most likely to be in a
    /// CPU cache.
    pub fn take(&mut self) -> Option<Arc<T>> {
        let free = self.0.iter_mut().rposition(|buffer| Arc::get_mut(buffer).is_some())?;
        Some(self.0.remove(free))
    }

    /// Returns a buffer to the pool. The buffer may still have readers.
    pub fn recycle(&mut self, buffer: Arc<T>) {
        self.0.push(buffer);
    }

    /// Drops the oldest buffers until at most `free_max` are free, and at most `free_max + IN_USE_MAX` remain
    /// in total.
    pub fn trim_free(&mut self, free_max: usize) {
        self.0.drain(..self.0.len().saturating_sub(free_max + IN_USE_MAX));
        if self.0.len() > free_max {
            let is_free = |buffer: &Arc<T>| Arc::strong_count(buffer) == 1;
            let mut free = self.0.iter().filter(|buffer| is_free(buffer)).count();
            self.0.retain(|buffer| {
                let is_excess = free > free_max && is_free(buffer);
                free -= usize::from(is_excess);
                !is_excess
            });
        }
    }

    /// The number of buffers in the pool, whether in use or free.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the pool has no buffers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the buffers, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<T>> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn take_returns_latest_free_buffer_and_never_one_in_use() {
        let (mut spares, buffers) = (Recycler::default(), [1, 2, 3, 4].map(Arc::new));
        buffers.iter().for_each(|buffer| spares.recycle(Arc::clone(buffer)));
        assert_eq!(spares.take(), None);
        let [one, two, three, four] = buffers;
        drop((one, three));
        assert_eq!(
            [spares.take(), spares.take(), spares.take()].map(|found| found.as_deref().copied()),
            [Some(3), Some(1), None]
        );
        drop((two, four));
        assert_eq!(spares.take().as_deref(), Some(&4));
    }

    /// Returns the number of buffers allocated over `rounds` rounds. Each round takes a buffer, which stays
    /// in use for `read_rounds` rounds, or forever if `is_retained` returns true.
    fn count_allocations(rounds: usize, read_rounds: usize, is_retained: impl Fn(usize) -> bool) -> usize {
        let (mut spares, mut in_flight, mut retained, mut allocations) =
            (Recycler::default(), VecDeque::new(), Vec::new(), 0);
        for round in 0..rounds {
            let buffer = spares.take().unwrap_or_else(|| {
                allocations += 1;
                Arc::new(round)
            });
            in_flight.push_back(Arc::clone(&buffer));
            in_flight.drain(..in_flight.len().saturating_sub(read_rounds));
            if is_retained(round) {
                retained.push(Arc::clone(&buffer));
            }
            spares.recycle(buffer);
            spares.trim_free(2);
        }
        allocations
    }

    #[test]
    fn buffers_are_reused_despite_long_lived_readers() {
        for read_rounds in [1, 2, 5, IN_USE_MAX] {
            assert_eq!(
                count_allocations(1000, read_rounds, |_| false),
                read_rounds + 1,
                "{read_rounds} in flight"
            );
            assert_eq!(
                count_allocations(1000, read_rounds, |round| round % 50 == 7),
                read_rounds + 1 + 20,
                "{read_rounds} in flight and 20 retained"
            );
        }
    }

    #[test]
    fn trim_drops_only_excess_free_buffers() {
        let (mut spares, buffers) = (Recycler::default(), [1, 2, 3, 4, 5].map(Arc::new));
        buffers.iter().for_each(|buffer| spares.recycle(Arc::clone(buffer)));
        spares.trim_free(1);
        assert_eq!(spares.len(), 5, "all buffers are in use");
        let [one, two, three, four, five] = buffers;
        drop((one, three, four));
        spares.trim_free(1);
        assert_eq!(spares.iter().map(|buffer| **buffer).collect::<Vec<_>>(), [2, 4, 5]);
        drop((two, five));
    }
}
