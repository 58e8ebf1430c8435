//! A queue that orders events by time, and simultaneous events by insertion order.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

#[derive(Debug)]
struct ScheduledEvent<T> {
    /// The virtual time at which the event is due, in microseconds.
    at: u64,
    /// The insertion order, which breaks ties between simultaneous events.
    sequence: u64,
    event: T,
}

impl<T> PartialEq for ScheduledEvent<T> {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}

impl<T> Eq for ScheduledEvent<T> {}

impl<T> PartialOrd for ScheduledEvent<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Ord for ScheduledEvent<T> {
    /// Reverses the order, so that the max-heap yields the earliest event first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}

/// A priority queue of scheduled events, earliest first.
#[derive(Debug)]
pub(super) struct EventQueue<T> {
    heap: BinaryHeap<ScheduledEvent<T>>,
    next_sequence: u64,
}

impl<T> EventQueue<T> {
    pub(super) fn new() -> Self {
        Self { heap: BinaryHeap::new(), next_sequence: 0 }
    }

    /// Schedules an event for time `at`, in microseconds.
    pub(super) fn push(&mut self, at: u64, event: T) {
        self.heap.push(ScheduledEvent { at, sequence: self.next_sequence, event });
        self.next_sequence += 1;
    }

    pub(super) fn pop(&mut self) -> Option<(u64, T)> {
        self.heap.pop().map(|item| (item.at, item.event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_events_keep_insertion_order() {
        let mut queue = EventQueue::new();
        for (at, what) in [(5, 'c'), (3, 'a'), (5, 'd'), (3, 'b')] {
            queue.push(at, what);
        }
        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order, [(3, 'a'), (3, 'b'), (5, 'c'), (5, 'd')]);
    }
}
