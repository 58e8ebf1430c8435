//! Converts between a table's records and the separate tensors that users save and load.

use super::record::{self, COUNT_OFFSET, RecordKind, RecordLayout};

/// A table's rows and admission candidates, stored as one flat array per field.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TableColumns {
    /// The id of each row.
    pub ids: Vec<u64>,
    /// The weights of all rows, concatenated.
    pub weight: Vec<f32>,
    /// The optimizer state of each row. If this is empty, the state starts at zero.
    pub optimizer_state: Vec<f32>,
    /// The step of each row's last update. If this is empty, all rows count as just updated.
    pub last_step: Vec<u64>,
    /// The ids awaiting admission, each with its occurrence count and the last step that contained it.
    pub candidates: Vec<[u64; 3]>,
}

impl TableColumns {
    /// Unpacks the records in `words`, and appends their fields to the columns.
    pub fn extend(&mut self, layout: RecordLayout, kind: RecordKind, words: &[u32]) {
        for stored in words.chunks_exact(layout.words(kind)) {
            match kind {
                RecordKind::Row => {
                    self.ids.push(record::id(stored));
                    self.weight.extend_from_slice(layout.weights(stored));
                    self.optimizer_state.extend_from_slice(layout.optimizer_state(stored));
                    self.last_step.extend(layout.has_step.then(|| record::last_step(stored)));
                }
                RecordKind::Candidate => {
                    self.candidates.push([
                        record::id(stored),
                        stored[COUNT_OFFSET].into(),
                        record::last_step(stored),
                    ]);
                }
                RecordKind::Previous => {}
            }
        }
    }

    /// Packs the rows into records, for a table whose current step is `step`.
    ///
    /// # Panics
    /// Panics if `weight` does not have a row for each id.
    pub fn row_records(&self, layout: RecordLayout, step: u64) -> Vec<u32> {
        let len = layout.words(RecordKind::Row);
        let mut words = vec![0; self.ids.len() * len];
        for (index, row) in words.chunks_exact_mut(len).enumerate() {
            record::set_id(row, self.ids[index]);
            let (weights, state) = layout.floats_mut(row);
            weights.copy_from_slice(&self.weight[index * layout.dim..][..layout.dim]);
            if let Some(saved) =
                self.optimizer_state.get(index * layout.state_len..(index + 1) * layout.state_len)
            {
                state.copy_from_slice(saved);
            }
            if layout.has_step {
                record::set_last_step(row, self.last_step.get(index).copied().unwrap_or(step));
            }
        }
        words
    }

    /// Packs the admission candidates into records.
    pub fn candidate_records(&self, layout: RecordLayout) -> Vec<u32> {
        let len = layout.words(RecordKind::Candidate);
        let mut words = vec![0; self.candidates.len() * len];
        for (candidate, &[id, count, last_step]) in words.chunks_exact_mut(len).zip(&self.candidates) {
            record::set_id(candidate, id);
            candidate[COUNT_OFFSET] = count.try_into().unwrap_or(u32::MAX);
            record::set_last_step(candidate, last_step);
        }
        words
    }
}
