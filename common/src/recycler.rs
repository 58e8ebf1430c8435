//! Recycles buffers: keeps them while they may still be read, and lends them again once nobody reads them.

use std::sync::Arc;

/// Most buffers kept while they are read, besides the free ones. Each worker that is being sent another version
/// reads one. Without a limit, hundreds of workers would leave hundreds of buffers behind. An older buffer is
/// freed by its last reader.
const READ_MAX: usize = 8;

/// Shared buffers in the order in which they were given up.
#[derive(Clone, Debug, Default)]
pub struct Recycler<T>(Vec<Arc<T>>);

impl<T> Recycler<T> {
    /// Takes a buffer that nobody reads any more. The newest is the most likely to be in a cache.
    pub fn take(&mut self) -> Option<Arc<T>> {
        let free = self.0.iter_mut().rposition(|buffer| Arc::get_mut(buffer).is_some())?;
        Some(self.0.remove(free))
    }

    /// Keeps a buffer that may still be read.
    pub fn give(&mut self, buffer: Arc<T>) {
        self.0.push(buffer);
    }

    /// Frees all buffers that nobody reads but for `most`, the oldest first.
    pub fn leave(&mut self, most: usize) {
        self.0.drain(..self.0.len().saturating_sub(most + READ_MAX));
        if self.0.len() > most {
            let is_free = |buffer: &Arc<T>| Arc::strong_count(buffer) == 1;
            let mut free = self.0.iter().filter(|buffer| is_free(buffer)).count();
            self.0.retain(|buffer| {
                let is_too_much = free > most && is_free(buffer);
                free -= usize::from(is_too_much);
                !is_too_much
            });
        }
    }

    /// Number of buffers, read or free.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The buffers in their order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<T>> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn what_was_read_last_is_lent_first_and_what_is_read_never() {
        let (mut spares, buffers) = (Recycler::default(), [1, 2, 3, 4].map(Arc::new));
        buffers.iter().for_each(|buffer| spares.give(Arc::clone(buffer)));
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

    /// Runs `rounds` rounds. In each a buffer is written, and read for `way` rounds, or for ever if `is_kept`
    /// says so. Returns how many buffers were made.
    fn made(rounds: usize, way: usize, is_kept: impl Fn(usize) -> bool) -> usize {
        let (mut spares, mut on_their_way, mut kept, mut made) =
            (Recycler::default(), VecDeque::new(), Vec::new(), 0);
        for round in 0..rounds {
            let buffer = spares.take().unwrap_or_else(|| {
                made += 1;
                Arc::new(round)
            });
            on_their_way.push_back(Arc::clone(&buffer));
            on_their_way.drain(..on_their_way.len().saturating_sub(way));
            if is_kept(round) {
                kept.push(Arc::clone(&buffer));
            }
            spares.give(buffer);
            spares.leave(2);
        }
        made
    }

    #[test]
    fn buffers_come_back_while_others_are_read_for_long() {
        for way in [1, 2, 5, READ_MAX] {
            assert_eq!(made(1000, way, |_| false), way + 1, "{way} on their way");
            assert_eq!(
                made(1000, way, |round| round % 50 == 7),
                way + 1 + 20,
                "{way} on their way and 20 kept"
            );
        }
    }

    #[test]
    fn what_is_free_is_given_back_but_for_some() {
        let (mut spares, buffers) = (Recycler::default(), [1, 2, 3, 4, 5].map(Arc::new));
        buffers.iter().for_each(|buffer| spares.give(Arc::clone(buffer)));
        spares.leave(1);
        assert_eq!(spares.len(), 5, "all are read");
        let [one, two, three, four, five] = buffers;
        drop((one, three, four));
        spares.leave(1);
        assert_eq!(spares.iter().map(|buffer| **buffer).collect::<Vec<_>>(), [2, 4, 5]);
        drop((two, five));
    }
}
