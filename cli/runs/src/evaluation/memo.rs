//! Remembers what was read from large files, because `windlass compare` plans many runs on the same data.

use std::sync::{Arc, Mutex, PoisonError};

use windlass_process::Outcome;

/// A comparison alternates between the federated modes and the others.
const ENTRIES_MAX: usize = 2;

/// The latest results of a slow function.
#[derive(Default)]
pub struct Memo<T>(Mutex<Vec<(String, Arc<T>)>>);

impl<T> Memo<T> {
    pub const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// The result for `key`, which must describe everything that `compute` depends on.
    ///
    /// # Errors
    /// Those of `compute`, which are not remembered.
    pub fn get(&self, key: String, compute: impl FnOnce() -> Outcome<T>) -> Outcome<Arc<T>> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, result)) = entries.iter().find(|(other, _)| *other == key) {
            return Ok(Arc::clone(result));
        }
        entries.truncate(ENTRIES_MAX - 1);
        let result = Arc::new(compute()?);
        entries.insert(0, (key, Arc::clone(&result)));
        Ok(result)
    }
}
