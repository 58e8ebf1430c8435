//! Holds the rows of a saved embedding table in memory, for predictions.

use std::collections::HashMap;
use std::io;
use std::path::Path;

use windlass_common::embedding::{RecordKind, TableColumns, TableSpec};

use crate::TablesReader;

/// The trained rows of a table.
#[derive(Debug)]
pub struct TrainedRows {
    /// The index of each key's row in `weights`.
    positions: HashMap<u64, usize>,
    /// The concatenated rows, each with `dim` elements.
    weights: Vec<f32>,
    dim: usize,
}

impl TrainedRows {
    /// Indexes the rows in `weights`, which has `dim` elements for each key.
    pub fn new(keys: &[u64], weights: Vec<f32>, dim: usize) -> Self {
        Self { positions: keys.iter().copied().zip(0..).collect(), weights, dim }
    }

    /// The row of a key, if it has been trained.
    pub fn get(&self, key: u64) -> Option<&[f32]> {
        self.positions.get(&key).map(|position| &self.weights[position * self.dim..][..self.dim])
    }

    /// The concatenated rows of these keys, with zeros for those that have none.
    pub fn gather(&self, keys: &[u64]) -> Vec<f32> {
        let zeros = vec![0.0; self.dim];
        keys.iter().flat_map(|&key| self.get(key).unwrap_or(&zeros)).copied().collect()
    }

    /// Reads one table from a file of tables.
    ///
    /// # Errors
    /// If the file is unreadable, or does not match `spec`.
    pub fn read(path: &Path, spec: &TableSpec) -> io::Result<Self> {
        let (table, mut columns) = (TablesReader::open(path)?.load(spec)?, TableColumns::default());
        for records in table.records(RecordKind::Row) {
            columns.extend(spec.layout(), RecordKind::Row, &records);
            columns.optimizer_state.clear();
        }
        Ok(Self::new(&columns.ids, columns.weight, spec.dim as usize))
    }
}
