//! Lists the parts of messages that carry the ids and rows of embedding tables.
//!
//! Ids and gradients travel in the header, because they have no fixed place to be read into. So whatever stores, retries
//! or replicates a push or a chunk does the same for its rows.

// The archive macros derive types that cannot have docs or Debug.
#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use crate::embedding::{RecordKind, TableSpec};
use crate::ids::TableId;

/// Most floats in the reply to one [`RowRequest`]. A larger lookup is split.
pub const LOOKUP_FLOATS_MAX: usize = 1 << 20;
/// Most bytes of ids and gradients that one worker sends to one shard in a step.
pub const PUSH_ROW_BYTES_MAX: usize = 256 << 20;
/// Most bytes of ids and gradients in one entry of the replication log, which in sync holds a whole step.
pub const STEP_ROW_BYTES_MAX: usize = 1 << 30;

/// The gradients for some rows of one table. On the wire, the ids are distinct and in ascending order.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct RowGradients {
    pub table: TableId,
    /// The table's learning rate, if not that of the dense parameters.
    pub learning_rate: Option<f32>,
    pub ids: Vec<u64>,
    /// A row for each id.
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

/// The ids of one table whose rows are wanted, distinct and in ascending order.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RowRequest {
    pub table: TableId,
    pub ids: Vec<u64>,
}

/// A piece of a copy of one table.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum TableBlock {
    /// The first block. A standby also gets the rows of `previous_step`, for a worker that repeats that step.
    Begin { seed: u64, step: u64, previous_step: Option<u64> },
    /// Whole records, end to end.
    Records { kind: RecordKind, words: Vec<u32> },
}

impl TableBlock {
    /// Returns the settings of the block's table.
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
    /// During training, this includes expired rows that have not been freed yet.
    pub rows: u64,
    /// The memory for rows, optimizer state, ids that wait for admission, and indexes. Standbys are not included.
    pub bytes: u64,
}
