//! Provides a worker with an infinite, deterministically shuffled sequence of its examples.

use windlass_common::ids::WorkerId;
use windlass_common::rng::{Rng, RngPurpose};

use super::DataError;

/// An infinite stream of a worker's example indices. Each example appears once per epoch, in an order that
/// depends on the seed, the worker and the epoch.
#[derive(Clone, Debug)]
pub struct ExampleStream {
    seed: u64,
    worker: WorkerId,
    /// The dataset indices of the worker's examples, before shuffling.
    examples: Vec<u32>,
    /// The shuffled order of the most recently requested epoch. This is only a cache, and does not affect
    /// results.
    order: Vec<u32>,
    /// The epoch that `order` was shuffled for, if any.
    cached_epoch: Option<u64>,
}

impl ExampleStream {
    /// Creates a stream over a worker's example indices. The order of `examples` affects the shuffled order.
    ///
    /// # Errors
    /// If there are no examples.
    pub fn new(seed: u64, worker: WorkerId, examples: Vec<u32>) -> Result<Self, DataError> {
        if examples.is_empty() {
            return Err(DataError::NoExamples { worker });
        }
        Ok(Self { seed, worker, examples, order: Vec::new(), cached_epoch: None })
    }

    /// Returns the number of examples in one epoch.
    pub fn pass_len(&self) -> usize {
        self.examples.len()
    }

    /// Overwrites `out` with the example indices at stream positions `step * batch..(step + 1) * batch`.
    ///
    /// The result depends only on these arguments and those of the constructor, not on earlier calls. A batch
    /// may extend into the next epoch, or span several epochs.
    pub fn batch(&mut self, step: u64, batch: usize, out: &mut Vec<u32>) {
        self.read(u128::from(step) * batch as u128, batch, out);
    }

    /// Overwrites `out` with `batch` example indices from a position on. Epoch numbers wrap around at 2^64.
    pub(crate) fn read(&mut self, mut position: u128, batch: usize, out: &mut Vec<u32>) {
        out.clear();
        let epoch_len = self.examples.len() as u128;
        while out.len() < batch {
            let start = (position % epoch_len) as usize;
            self.shuffle_for_epoch((position / epoch_len) as u64);
            let end = self.order.len().min(start + (batch - out.len()));
            out.extend_from_slice(&self.order[start..end]);
            position += (end - start) as u128;
        }
    }

    fn shuffle_for_epoch(&mut self, pass: u64) {
        if self.cached_epoch == Some(pass) {
            return;
        }
        self.order.clone_from(&self.examples);
        Rng::new(self.seed, RngPurpose::Shuffle { worker: self.worker.0, pass }).shuffle(&mut self.order);
        self.cached_epoch = Some(pass);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn stream(seed: u64, worker: u32, examples: u32) -> ExampleStream {
        ExampleStream::new(seed, WorkerId(worker), (100..100 + examples).collect()).unwrap()
    }

    fn batch(stream: &mut ExampleStream, step: u64, batch: usize) -> Vec<u32> {
        let mut out = vec![1, 2, 3];
        stream.batch(step, batch, &mut out);
        out
    }

    proptest! {
        #[test]
        fn batches_do_not_depend_on_call_order(
            examples in 1_u32..50,
            calls in prop::collection::vec((0_u64..40, 0_usize..120), 1..20),
        ) {
            let mut used = stream(9, 3, examples);
            for (step, size) in calls {
                prop_assert_eq!(batch(&mut used, step, size), batch(&mut stream(9, 3, examples), step, size));
            }
        }

        #[test]
        fn each_epoch_has_each_example_once(examples in 1_u32..50, size in 1_usize..120) {
            let mut stream = stream(9, 3, examples);
            let positions: Vec<u32> = (0..200).flat_map(|step| batch(&mut stream, step, size)).collect();
            for pass in positions.chunks_exact(examples as usize) {
                let mut pass = pass.to_vec();
                pass.sort_unstable();
                prop_assert_eq!(pass, (100..100 + examples).collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn the_stream_does_not_depend_on_the_batch_size() {
        let whole = batch(&mut stream(1, 0, 30), 0, 120);
        let mut stream = stream(1, 0, 30);
        let parts: Vec<u32> = (0..15).flat_map(|step| batch(&mut stream, step, 8)).collect();
        assert_eq!(parts, whole);
    }

    #[test]
    fn seed_worker_and_epoch_each_change_the_order() {
        let order = |seed, worker, pass| batch(&mut stream(seed, worker, 100), pass, 100);
        let mut orders = [order(1, 0, 0), order(2, 0, 0), order(1, 1, 0), order(1, 0, 1)];
        orders.sort();
        assert!(orders.windows(2).all(|pair| pair[0] != pair[1]));
    }

    #[test]
    fn maximum_step_does_not_overflow() {
        assert_eq!(batch(&mut stream(1, 0, 3), u64::MAX, 5).len(), 5);
    }

    #[test]
    fn worker_without_examples_is_rejected() {
        let error = ExampleStream::new(1, WorkerId(4), Vec::new()).unwrap_err().to_string();
        assert_eq!(error, "worker 4 was assigned no examples, but needs at least one");
    }
}
