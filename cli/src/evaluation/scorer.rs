//! Scores a model on the test data, with the same result for any number of threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fmt, thread};

use windlass_worker::data::{Data, Dataset, Gathered};
use windlass_worker::models::{ModelError, Score, by_name};

use crate::evaluation::dataset::Dealing;

/// Examples that are scored at once. Their scores are added up in order, whichever thread computed them.
const CHUNK: usize = 250;

/// A model with the data that it is scored on.
pub(crate) struct Scorer {
    model: String,
    test: Dataset,
    train: Dataset,
    dealing: Option<Dealing>,
}

impl fmt::Debug for Scorer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EvalBackend {{ model: {}, examples: {} }}", self.model, self.test.len())
    }
}

impl Scorer {
    pub(crate) fn new(model: String, data: Data, dealing: Option<Dealing>) -> Self {
        Self { model, test: data.test, train: data.train, dealing }
    }

    /// How the training data is dealt to clients, if that is known here.
    pub(crate) fn dealing(&self) -> Option<&Dealing> {
        self.dealing.as_ref()
    }

    /// The number of examples of each client, if that is known here.
    pub(crate) fn sizes(&self) -> Option<Vec<u32>> {
        self.dealing.as_ref().map(Dealing::sizes)
    }

    /// The training data.
    pub(crate) fn train(&self) -> &Dataset {
        &self.train
    }

    /// The test data.
    pub(crate) fn test(&self) -> &Dataset {
        &self.test
    }

    /// The examples that each client trains on; empty if that is not known here.
    pub(crate) fn clients(&self) -> &[Vec<u32>] {
        self.dealing.as_ref().map_or(&[], |dealing| &dealing.clients)
    }

    /// Number of test examples.
    pub(crate) fn test_examples(&self) -> usize {
        self.test.len()
    }

    /// The score of these values on the held-out examples of each client; `None` for a client without any.
    ///
    /// # Errors
    /// If the model cannot be made.
    pub(crate) fn score_clients(&self, values: &[f32]) -> Result<Vec<Option<Score>>, ModelError> {
        let mut model = by_name(&self.model)?;
        let mut gathered = Gathered::default();
        // If no client holds examples out, the result is empty.
        let scored = self.dealing.iter().filter(|dealing| dealing.held.iter().any(|held| !held.is_empty()));
        let held = scored.flat_map(|dealing| &dealing.held);
        let score = |examples: &Vec<u32>| {
            self.train.gather(examples, &mut gathered);
            let is_judged = !examples.is_empty();
            is_judged.then(|| model.score(values, gathered.batch()))
        };
        Ok(held.map(score).collect())
    }

    /// The score of these values on the test examples of each class.
    ///
    /// # Errors
    /// If the model cannot be made.
    pub(crate) fn score_classes(&self, values: &[f32]) -> Result<Vec<Score>, ModelError> {
        let mut model = by_name(&self.model)?;
        let (mut gathered, mut scores) = (Gathered::default(), vec![Score::default(); self.test.classes()]);
        for (example, &class) in (0..).zip(self.test.labels()) {
            self.test.gather(&[example], &mut gathered);
            scores[class as usize] += model.score(values, gathered.batch());
        }
        Ok(scores)
    }

    /// The score of these values, laid end to end, on all of the test data.
    ///
    /// # Errors
    /// If the model cannot be made.
    pub(crate) fn score(&self, values: &[f32], threads: usize) -> Result<Score, ModelError> {
        let chunks = self.test.len().div_ceil(CHUNK);
        let state = || by_name(&self.model).map(|model| (model, Vec::new(), Gathered::default()));
        let parts = in_parallel(threads, chunks, state, |(model, indices, gathered), chunk| {
            let start = chunk * CHUNK;
            indices.clear();
            // Data sets with more examples than 32 bits can number are refused when they are loaded.
            indices.extend(start as u32..self.test.len().min(start + CHUNK) as u32);
            self.test.gather(indices, gathered);
            Ok(model.score(values, gathered.batch()))
        })?;
        let mut sum = Score::default();
        for part in parts {
            sum += part;
        }
        Ok(sum)
    }
}

/// Does the work of each number below `count` on several threads, each of which has a state of its own.
/// Returns the results in order.
///
/// # Errors
/// Those of `state` and `work`.
pub(crate) fn in_parallel<S, T: Send, E: Send>(
    threads: usize,
    count: usize,
    state: impl Fn() -> Result<S, E> + Sync,
    work: impl Fn(&mut S, usize) -> Result<T, E> + Sync,
) -> Result<Vec<T>, E> {
    let next = AtomicUsize::new(0);
    let some = || -> Result<Vec<(usize, T)>, E> {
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
        let threads: Vec<_> = (0..threads.clamp(1, count.max(1))).map(|_| scope.spawn(some)).collect();
        for thread in threads {
            done.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(())
    })?;
    done.sort_unstable_by_key(|(number, _)| *number);
    Ok(done.into_iter().map(|(_, result)| result).collect())
}

/// Threads for scoring when no training runs beside it.
pub(crate) fn all_cores() -> usize {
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
        let values: Vec<f32> = (0..16).map(|i| (i as f32).cos()).collect();
        let alone = scorer.score(&values, 1).unwrap();
        assert_eq!(alone.examples, 1_111);
        for threads in [2, 3, 5, 100] {
            assert_eq!(scorer.score(&values, threads).unwrap(), alone);
        }
    }
}
