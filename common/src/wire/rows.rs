//! Defines the parts of messages that carry the ids and rows of embedding tables.
//!
//! Ids and gradients are sent in the header, because they have no fixed destination buffer. As a result, any
//! code that stores, retries or replicates a push or a chunk also does so for its rows.

// The archive macros derive types that cannot have docs or Debug.
#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use crate::embedding::{RecordKind, TableSpec};
use crate::ids::TableId;

/// The maximum number of floats in the reply to one [`RowRequest`]. A larger lookup is split.
pub const LOOKUP_FLOATS_MAX: usize = 1 << 20;
/// The maximum size in bytes of the ids and gradients that one worker sends to one shard in a step.
pub const PUSH_ROW_BYTES_MAX: usize = 256 << 20;
/// The maximum size in bytes of the ids and gradients in one replication log entry, which holds a whole step
/// in sync mode.
pub const STEP_ROW_BYTES_MAX: usize = 1 << 30;

/// The gradients for some rows of one table. On the wire, the ids are distinct and in ascending order.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct RowGradients {
    pub table: TableId,
    /// The table's learning rate, if it differs from that of the dense parameters.
    pub learning_rate: Option<f32>,
    pub ids: Vec<u64>,
    /// One gradient row for each id, concatenated.
    pub gradients: Vec<f32>,
}

impl RowGradients {
    /// The size of the ids and gradients of these tables.
    pub fn bytes(tables: &[Self]) -> usize {
        tables.iter().map(|rows| 8 * rows.ids.len() + 4 * rows.gradients.len()).sum()
    }

    /// The number of ids of these tables.
    pub fn count(tables: &[Self]) -> usize {
        tables.iter().map(|rows| rows.ids.len()).sum()
    }

    pub(crate) fn check_length(&self, dim: usize) -> Result<(), String> {
        match (self.gradients.len(), self.ids.len() * dim) {
            (found, expected) if found == expected => Ok(()),
            (found, expected) => {
                Err(format!("the gradients for {} have {found} elements, expected {expected}", self.table))
            }
        }
    }
}

/// A request for rows of one embedding table. The ids are distinct and in ascending order.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RowRequest {
    pub table: TableId,
    pub ids: Vec<u64>,
}

/// One block in the transfer of an embedding table.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum TableBlock {
    /// The first block. A standby also gets the rows of `previous_step`, for a worker that repeats that step.
    Begin { seed: u64, step: u64, previous_step: Option<u64> },
    /// Complete records, concatenated.
    Records { kind: RecordKind, words: Vec<u32> },
}

impl TableBlock {
    /// Validates the block, and returns the settings of its table.
    ///
    /// # Errors
    /// If the table is unknown, or the block ends within a record.
    pub fn check<'a>(&self, specs: &'a [TableSpec], table: TableId) -> Result<&'a TableSpec, String> {
        let spec = specs.get(table.index()).ok_or_else(|| format!("the model has no {table}"))?;
        match self {
            Self::Records { kind, words } if !words.len().is_multiple_of(spec.layout().words(*kind)) => {
                Err(format!("a block of {table} ends within a record"))
            }
            _ => Ok(spec),
        }
    }
}

/// The size of an embedding table, or of one shard's part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct TableStatus {
    pub name: String,
    /// The number of rows. During training, this includes expired rows that have not been freed yet.
    pub rows: u64,
    /// The memory for rows, optimizer state, ids that wait for admission, and indexes. Standbys are not included.
    pub bytes: u64,
}
