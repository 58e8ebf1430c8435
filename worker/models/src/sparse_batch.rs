//! Stores examples as lists of feature ids and values.

use std::ops::Range;

/// The number of examples that are loaded into the cache together.
const PREFETCH_ROWS: usize = 16;
/// 2^64 divided by the golden ratio, which spreads consecutive ids over a hash table.
const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Examples with sparse features, in compressed rows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SparseBatch {
    /// The id of each feature. [`Self::index`] replaces it with its position among the distinct ids.
    ids: Vec<u64>,
    values: Vec<f32>,
    /// The end of each example's features.
    ends: Vec<usize>,
    /// The index of each example's class, or its standardized target.
    labels: Vec<f32>,
}

impl SparseBatch {
    /// The number of examples.
    pub fn len(&self) -> usize {
        self.labels.len()
    }

    /// Whether there are no examples.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty()
    }

    /// The number of features of all examples.
    pub fn feature_count(&self) -> usize {
        self.ids.len()
    }

    /// The index of each example's class, or its standardized target.
    pub fn labels(&self) -> &[f32] {
        &self.labels
    }

    /// Removes all examples, and retains the memory.
    pub fn clear(&mut self) {
        self.ids.clear();
        self.values.clear();
        self.ends.clear();
        self.labels.clear();
    }

    /// Adds a feature to the next example.
    #[inline]
    pub fn push_feature(&mut self, id: u64, value: f32) {
        self.ids.push(id);
        self.values.push(value);
    }

    /// Completes an example with the features since the last one.
    #[inline]
    pub fn finish_row(&mut self, label: f32) {
        self.ends.push(self.ids.len());
        self.labels.push(label);
    }

    /// Appends an example of another batch.
    pub fn push_row_of(&mut self, other: &Self, row: usize) {
        self.ids.extend_from_slice(&other.ids[other.range(row)]);
        self.values.extend_from_slice(&other.values[other.range(row)]);
        self.finish_row(other.labels[row]);
    }

    /// Appends examples that are scattered over a large batch.
    pub fn push_rows_of(&mut self, other: &Self, rows: &[u32]) {
        for rows in rows.chunks(PREFETCH_ROWS) {
            // Reading one feature of each cache line first lets the misses overlap.
            let features = rows.iter().flat_map(|&row| other.range(row as usize).step_by(8));
            std::hint::black_box(
                features.fold(0, |bits, at| bits ^ other.ids[at] as u32 ^ other.values[at].to_bits()),
            );
            rows.iter().for_each(|&row| self.push_row_of(other, row as usize));
        }
    }

    /// Returns the distinct ids in ascending order, after applying a mask to them. The features then refer to
    /// positions in that list.
    pub(crate) fn index(&mut self, mask: u64) -> Vec<u64> {
        // Most ids repeat, so a hash table removes them before the sort.
        let mut distinct = DistinctIds { ids: Vec::new(), table: vec![0; 256] };
        self.ids.iter_mut().for_each(|feature| *feature = distinct.number_of(*feature & mask).into());
        let DistinctIds { mut ids, table: mut ranks } = distinct;
        let mut sorted = Vec::from_iter(ids.drain(..).zip(0_u32..));
        sorted.sort_unstable_by_key(|&(id, _)| id);
        for (id, number) in sorted {
            ranks[number as usize] = ids.len() as u32;
            ids.push(id);
        }
        self.ids.iter_mut().for_each(|feature| *feature = ranks[*feature as usize].into());
        ids
    }

    /// The position and the value of each feature of an example, once a model has indexed the batch.
    pub fn features(&self, row: usize) -> impl Iterator<Item = (usize, f32)> {
        self.ids[self.range(row)]
            .iter()
            .zip(&self.values[self.range(row)])
            .map(|(&id, &value)| (id as usize, value))
    }

    fn range(&self, row: usize) -> Range<usize> {
        row.checked_sub(1).map_or(0, |before| self.ends[before])..self.ends[row]
    }
}

/// Numbers ids in the order of their first occurrence. It is compact enough to stay in a core's cache.
struct DistinctIds {
    ids: Vec<u64>,
    /// A hash table with linear probing, which is at most half full. Its entries count `ids` from 1.
    table: Vec<u32>,
}

impl DistinctIds {
    #[inline]
    fn number_of(&mut self, id: u64) -> u32 {
        let slot = self.slot_of(id);
        if self.table[slot] != 0 {
            return self.table[slot] - 1;
        }
        self.ids.push(id);
        self.table[slot] = self.ids.len() as u32;
        if 2 * self.ids.len() > self.table.len() {
            self.grow();
        }
        self.ids.len() as u32 - 1
    }

    #[inline]
    fn slot_of(&self, id: u64) -> usize {
        let mask = self.table.len() - 1;
        let mut slot = (id.wrapping_mul(GOLDEN_GAMMA) >> 32) as usize & mask;
        while self.table[slot] != 0 && self.ids[self.table[slot] as usize - 1] != id {
            slot = (slot + 1) & mask;
        }
        slot
    }

    #[cold]
    fn grow(&mut self) {
        self.table = vec![0; 8 * self.table.len()];
        for (&id, entry) in self.ids.iter().zip(1..) {
            let slot = self.slot_of(id);
            self.table[slot] = entry;
        }
    }
}
