//! Defines the record that a table stores for each id. Its layout in 32-bit words is the same in memory, on
//! the wire and in checkpoints.
//!
//! ```text
//! row        id (2 words) | weights | optimizer state | last step (2 words, only with expiry or a row limit)
//! candidate  id (2 words) | number of steps that contained it | last step (2 words)
//! previous   id (2 words) | weights
//! ```

// The archive macros derive types that cannot have docs or Debug.
#![allow(missing_docs, missing_debug_implementations)]

use bytemuck::{cast_slice, cast_slice_mut};

/// The length of the id at the start of a record, in 32-bit words.
const ID_WORDS: usize = 2;
/// The length of a record's last-update step number, in 32-bit words.
const STEP_WORDS: usize = 2;
/// The word offset of a candidate's occurrence count. The count is 0 once the id has been admitted.
pub(super) const COUNT_OFFSET: usize = ID_WORDS;
/// The size of the blocks in which records are copied: 1 MiB.
const BLOCK_WORDS: usize = 1 << 18;

/// The kinds of record that an embedding table stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum RecordKind {
    /// The weights and optimizer state of an id that has been admitted.
    Row,
    /// An id that has not yet occurred in enough steps to get a row.
    Candidate,
    /// A row as it was before the last step.
    Previous,
}

/// The lengths of the parts of a table's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordLayout {
    /// The number of weights in a row.
    pub dim: usize,
    /// The number of floats of optimizer state.
    pub state_len: usize,
    /// Whether a row stores the step of its last update.
    pub has_step: bool,
}

impl RecordLayout {
    /// Returns the length of a record, in 32-bit words.
    pub fn words(self, kind: RecordKind) -> usize {
        match kind {
            RecordKind::Row => ID_WORDS + self.dim + self.state_len + STEP_WORDS * usize::from(self.has_step),
            RecordKind::Candidate => ID_WORDS + 1 + STEP_WORDS,
            RecordKind::Previous => ID_WORDS + self.dim,
        }
    }

    /// The number of records that are copied at a time.
    pub fn block_records(self, kind: RecordKind) -> usize {
        BLOCK_WORDS / self.words(kind)
    }

    pub(super) fn weights(self, record: &[u32]) -> &[f32] {
        cast_slice(&record[ID_WORDS..][..self.dim])
    }

    pub(super) fn optimizer_state(self, row: &[u32]) -> &[f32] {
        cast_slice(&row[ID_WORDS + self.dim..][..self.state_len])
    }

    /// The weights and the optimizer state of a row.
    pub(super) fn floats_mut(self, row: &mut [u32]) -> (&mut [f32], &mut [f32]) {
        cast_slice_mut(&mut row[ID_WORDS..][..self.dim + self.state_len]).split_at_mut(self.dim)
    }
}

pub(super) fn id(record: &[u32]) -> u64 {
    u64::from(record[0]) | u64::from(record[1]) << 32
}

pub(super) fn set_id(record: &mut [u32], id: u64) {
    (record[0], record[1]) = (id as u32, (id >> 32) as u32);
}

pub(super) fn last_step(record: &[u32]) -> u64 {
    id(&record[record.len() - STEP_WORDS..])
}

pub(super) fn set_last_step(record: &mut [u32], step: u64) {
    let start = record.len() - STEP_WORDS;
    set_id(&mut record[start..], step);
}
