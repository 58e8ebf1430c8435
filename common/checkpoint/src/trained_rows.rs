//! Holds the rows of a saved embedding table in memory, for predictions.

use std::io;
use std::path::Path;

use windlass_common::embedding::{TableSpec, mix};

use crate::TablesReader;

/// The trained rows of a table. They take the memory of their file, and 6 more bytes each.
#[derive(Debug)]
pub struct TrainedRows {
    keys: Vec<u64>,
    /// The concatenated rows, each with `dim` elements.
    weights: Vec<f32>,
    dim: usize,
    /// A hash table with linear probing, which is two thirds full. Its entries count the rows from 1. A `HashMap`
    /// would repeat each key, and take up to three times the memory of a linear model.
    slots: Vec<u32>,
}

impl TrainedRows {
    /// Indexes the rows in `weights`, which has `dim` elements for each key.
    ///
    /// # Panics
    /// If there are 2^32 - 1 keys or more.
    pub fn new(keys: Vec<u64>, weights: Vec<f32>, dim: usize) -> Self {
        let count = u32::try_from(keys.len() + 1).expect("the rows can be numbered with 32 bits");
        let mut rows = Self { slots: vec![0; keys.len() * 3 / 2 + 1], keys, weights, dim };
        for entry in 1..count {
            let slot = rows.slot_of(rows.keys[entry as usize - 1]);
            rows.slots[slot] = entry;
        }
        rows
    }

    /// Reads one table from a file of tables.
    ///
    /// # Errors
    /// If the file is unreadable, does not match `spec`, or has too many rows.
    pub fn read(path: &Path, spec: &TableSpec) -> io::Result<Self> {
        let (keys, weights) = TablesReader::open(path)?.ids_and_weights(spec)?;
        if keys.len() >= u32::MAX as usize {
            return Err(io::Error::other(format!("it has more than {} rows", u32::MAX - 1)));
        }
        Ok(Self::new(keys, weights, spec.dim as usize))
    }

    /// The row of a key, if it has been trained.
    pub fn get(&self, key: u64) -> Option<&[f32]> {
        let row = self.slots[self.slot_of(key)].checked_sub(1)?;
        Some(&self.weights[row as usize * self.dim..][..self.dim])
    }

    /// The concatenated rows of these keys, with zeros for those that have none.
    pub fn gather(&self, keys: &[u64]) -> Vec<f32> {
        let zeros = vec![0.0; self.dim];
        keys.iter().flat_map(|&key| self.get(key).unwrap_or(&zeros)).copied().collect()
    }

    /// The slot that has a key, or the empty one in which it belongs.
    fn slot_of(&self, key: u64) -> usize {
        // An export is ordered by the top bits of this hash, so building the table walks through memory.
        let mut slot = ((u128::from(mix(key)) * self.slots.len() as u128) >> 64) as usize;
        while self.slots[slot].checked_sub(1).is_some_and(|row| self.keys[row as usize] != key) {
            slot = if slot + 1 == self.slots.len() { 0 } else { slot + 1 };
        }
        slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_finds_its_row_and_no_other_key_finds_one() {
        for count in 0..200 {
            let weights = (0..count).flat_map(|row| [row as f32, -1.0]).collect();
            let rows = TrainedRows::new((0..count).map(|row| 2 * row).collect(), weights, 2);
            for row in 0..count {
                assert_eq!(rows.get(2 * row), Some(&[row as f32, -1.0][..]));
            }
            assert!((0..=count).all(|row| rows.get(2 * row + 1).is_none()));
        }
    }
}
