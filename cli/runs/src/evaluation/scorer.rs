//! Evaluates a built-in model on its data, with the same result for any number of threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fmt, thread};

use windlass_common::metric::{AUC, auc};
use windlass_common::records::Metrics;
use windlass_worker::data::partition::ClassTable;
use windlass_worker::data::{BatchBuffer, Data, Dataset};
use windlass_worker::models::{Batch, EvalMetrics, Model, ModelError, by_name};

/// Examples per forward pass. Their scores are summed in order, whichever thread computed them.
const CHUNK: usize = 250;

/// How the training set is partitioned among the clients.
#[derive(Debug)]
pub struct ClientSplit {
    /// Each client's value in the column that partitions the data; empty if no column does.
    pub names: Vec<String>,
    /// The number of examples per client and class.
    pub table: ClassTable,
    /// The examples that each client trains on.
    pub clients: Vec<Vec<u32>>,
    /// The examples that each client holds out for evaluation.
    pub held_out: Vec<Vec<u32>>,
}

impl ClientSplit {
    /// The number of training examples of each client.
    pub fn sizes(&self) -> Vec<u32> {
        self.table.sizes().iter().map(|&size| u32::try_from(size).unwrap_or(u32::MAX)).collect()
    }

    /// The number of training examples of all clients.
    pub fn examples(&self) -> u64 {
        self.table.sizes().iter().sum()
    }
}

/// A built-in model with its training and test sets.
pub struct Scorer {
    model: String,
    test: Dataset,
    train: Dataset,
    pub(super) split: Option<ClientSplit>,
}

impl fmt::Debug for Scorer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Scorer {{ model: {}, examples: {} }}", self.model, self.test.len())
    }
}

impl Scorer {
    pub fn new(model: String, data: Data, split: Option<ClientSplit>) -> Self {
        Self { model, test: data.test, train: data.train, split }
    }

    /// The training data.
    pub fn train(&self) -> &Dataset {
        &self.train
    }

    /// The test data.
    pub fn test(&self) -> &Dataset {
        &self.test
    }

    /// The examples that each client trains on; empty if that is not known here.
    pub fn clients(&self) -> &[Vec<u32>] {
        self.split.as_ref().map_or(&[], |split| &split.clients)
    }

    /// The score of these parameters on the held-out examples of each client; `None` for a client without any.
    ///
    /// # Errors
    /// If the model cannot be built.
    pub fn score_clients(&self, parameters: &[f32]) -> Result<Vec<Option<EvalMetrics>>, ModelError> {
        let mut model = by_name(&self.model)?;
        let mut gathered = BatchBuffer::default();
        // If no client holds examples out, the result is empty.
        let scored = self.split.iter().filter(|split| split.held_out.iter().any(|held| !held.is_empty()));
        let held = scored.flat_map(|split| &split.held_out);
        let score = |examples: &Vec<u32>| {
            self.train.gather(examples, &mut gathered);
            let has_examples = !examples.is_empty();
            has_examples.then(|| model.score(parameters, gathered.batch()))
        };
        Ok(held.map(score).collect())
    }

    /// The score of these parameters on the test examples of each class.
    ///
    /// # Errors
    /// If the model cannot be built.
    pub(crate) fn score_classes(&self, parameters: &[f32]) -> Result<Vec<EvalMetrics>, ModelError> {
        let mut members = vec![Vec::new(); self.test.classes()];
        (0..).zip(self.test.labels()).for_each(|(example, &class)| members[class as usize].push(example));
        let state = || by_name(&self.model).map(|model| (model, BatchBuffer::default()));
        in_parallel(all_cores(), members.len(), state, |(model, gathered), class| {
            let mut sum = EvalMetrics::default();
            for examples in members[class].chunks(CHUNK) {
                self.test.gather(examples, gathered);
                sum += model.score(parameters, gathered.batch());
            }
            Ok(sum)
        })
    }

    /// The score of these parameters on the whole test set.
    ///
    /// # Errors
    /// If the model cannot be built.
    pub fn score(&self, parameters: &[f32], threads: usize) -> Result<EvalMetrics, ModelError> {
        let mut sum = EvalMetrics::default();
        for part in self.map_chunks(threads, |model, batch| model.score(parameters, batch))? {
            sum += part;
        }
        Ok(sum)
    }

    /// The accuracy and the loss of these parameters on the whole test set, and their AUC if it has two classes.
    ///
    /// # Errors
    /// If the model cannot be built.
    pub fn metrics(&self, parameters: &[f32], threads: usize) -> Result<Metrics, ModelError> {
        let score = self.score(parameters, threads)?;
        let mut metrics =
            Metrics { accuracy: Some(score.accuracy()), loss: Some(score.loss()), ..Metrics::default() };
        if self.test.classes() == 2 {
            // Unlike probabilities close to 1, the log odds of confident predictions do not round to a tie.
            let log_odds = self.map_probabilities(parameters, threads, |row| row[1].ln() - row[0].ln())?;
            let scores = log_odds.into_iter().zip(self.test.labels().iter().map(|&label| label == 1));
            metrics.metrics.extend(auc(scores.collect()).map(|area| (AUC.to_owned(), area)));
        }
        Ok(metrics)
    }

    /// The number of test examples of each class.
    pub(crate) fn label_counts(&self) -> Vec<u64> {
        self.count_classes(self.test.labels().iter().map(|&label| label as usize))
    }

    /// The number of test examples for which these parameters predict each class.
    ///
    /// # Errors
    /// If the model cannot be built.
    pub(super) fn count_predictions(&self, parameters: &[f32]) -> Result<Vec<u64>, ModelError> {
        let likeliest = |row: &[f32]| {
            (1..row.len()).fold(0, |best, class| if row[class] > row[best] { class } else { best })
        };
        Ok(self.count_classes(self.map_probabilities(parameters, all_cores(), likeliest)?.into_iter()))
    }

    fn count_classes(&self, classes: impl Iterator<Item = usize>) -> Vec<u64> {
        let mut counts = vec![0; self.test.classes()];
        classes.for_each(|class| counts[class] += 1);
        counts
    }

    /// Applies `convert` to the class probabilities of each test example.
    fn map_probabilities<T: Send>(
        &self,
        parameters: &[f32],
        threads: usize,
        convert: fn(&[f32]) -> T,
    ) -> Result<Vec<T>, ModelError> {
        let chunks = self.map_chunks(threads, |model, batch| {
            let mut probabilities = Vec::new();
            model.probabilities(parameters, batch, &mut probabilities);
            Vec::from_iter(probabilities.chunks_exact(self.test.classes()).map(convert))
        })?;
        Ok(chunks.into_iter().flatten().collect())
    }

    /// Calls `work` for each chunk of the test set, and returns the results in order.
    fn map_chunks<T: Send>(
        &self,
        threads: usize,
        work: impl Fn(&mut dyn Model, Batch<'_>) -> T + Sync,
    ) -> Result<Vec<T>, ModelError> {
        let chunks = self.test.len().div_ceil(CHUNK);
        let state = || by_name(&self.model).map(|model| (model, Vec::new(), BatchBuffer::default()));
        in_parallel(threads, chunks, state, |(model, indices, gathered), chunk| {
            let start = chunk * CHUNK;
            indices.clear();
            // Data sets with more examples than 32 bits can number are rejected when they are loaded.
            indices.extend(start as u32..self.test.len().min(start + CHUNK) as u32);
            self.test.gather(indices, gathered);
            Ok(work(&mut **model, gathered.batch()))
        })
    }
}

/// Calls `work` for each index below `count`, on several threads that each have their own state. Returns the
/// results in order.
///
/// # Errors
/// Those of `state` and `work`.
pub fn in_parallel<S, T: Send, E: Send>(
    threads: usize,
    count: usize,
    state: impl Fn() -> Result<S, E> + Sync,
    work: impl Fn(&mut S, usize) -> Result<T, E> + Sync,
) -> Result<Vec<T>, E> {
    let next = AtomicUsize::new(0);
    let worker = || -> Result<Vec<(usize, T)>, E> {
        let (mut state, mut done) = (state()?, Vec::new());
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                return Ok(done);
            }
            done.push((number, work(&mut state, number)?));
        }
    };
    let mut done = Vec::with_capacity(count);
    thread::scope(|scope| -> Result<(), E> {
        let threads: Vec<_> = (0..threads.clamp(1, count.max(1))).map(|_| scope.spawn(worker)).collect();
        for thread in threads {
            done.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(())
    })?;
    done.sort_unstable_by_key(|(number, _)| *number);
    Ok(done.into_iter().map(|(_, result)| result).collect())
}

/// The number of cores that this process may use.
pub fn all_cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use windlass_worker::data::Features;

    use super::*;

    #[test]
    fn the_score_is_the_same_for_any_number_of_threads() {
        let features = (0..3 * 1_111).map(|i| (i as f32 * 0.37).sin()).collect();
        let test = Dataset::new(Features::Floats(features), (0..1_111).map(|i| i % 4).collect(), 4);
        let data = Data { train: test.clone(), test, source: "here".into(), names: Default::default() };
        let scorer = Scorer::new("mlp:3-4".into(), data, None);
        let parameters: Vec<f32> = (0..16).map(|i| (i as f32).cos()).collect();
        let alone = scorer.score(&parameters, 1).unwrap();
        assert_eq!(alone.examples, 1_111);
        for threads in [2, 3, 5, 100] {
            assert_eq!(scorer.score(&parameters, threads).unwrap(), alone);
        }
    }
}
