//! Records the contents of embedding tables as raw bits, for exact comparison.

use std::collections::BTreeMap;

use windlass_common::embedding::{RecordKind, Table, TableColumns, Tables};

use crate::audit::bits;

/// The complete training state of an embedding table, or of one shard's part of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableContents {
    /// The seed of the initial rows.
    pub seed: u64,
    /// The number of updates.
    pub step: u64,
    /// The rows by id.
    pub rows: BTreeMap<u64, RowContents>,
    /// For each id that awaits admission, the number of steps that contained it and the latest such step.
    pub candidates: BTreeMap<u64, (u64, u64)>,
}

/// The weights and optimizer state of one embedding row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowContents {
    /// The bit patterns of the row's weights.
    pub weights: Vec<u32>,
    /// The bit patterns of the row's optimizer state.
    pub state: Vec<u32>,
    /// The step of the row's last update, if the table has expiry or a row limit.
    pub last_step: Option<u64>,
}

impl TableContents {
    /// Captures the contents that a checkpoint of `table` would have.
    ///
    /// # Panics
    /// Panics if the table's record counts do not match the records that it yields.
    pub fn from_table(table: &Table) -> Self {
        let (layout, mut columns) = (table.spec().layout(), TableColumns::default());
        let kinds = [RecordKind::Row, RecordKind::Candidate];
        for kind in kinds {
            table.records(kind).for_each(|words| columns.extend(layout, kind, &words));
        }
        let row = |index: usize| RowContents {
            weights: bits(&columns.weight[index * layout.dim..][..layout.dim]),
            state: bits(&columns.optimizer_state[index * layout.state_len..][..layout.state_len]),
            last_step: columns.last_step.get(index).copied(),
        };
        let rows = BTreeMap::from_iter(columns.ids.iter().enumerate().map(|(index, &id)| (id, row(index))));
        let candidates = BTreeMap::from_iter(
            columns.candidates.iter().map(|&[id, count, last_step]| (id, (count, last_step))),
        );
        assert_eq!(
            kinds.map(|kind| table.count(kind) as usize),
            [rows.len(), candidates.len()],
            "the numbers of rows and candidates"
        );
        Self { seed: table.seed(), step: table.step(), rows, candidates }
    }

    /// The contents of each table.
    pub fn from_tables(tables: &Tables) -> Vec<Self> {
        tables.iter().map(|(_, table)| Self::from_table(table)).collect()
    }

    /// Merges the shards' parts of each table.
    ///
    /// # Panics
    /// Panics if the parts are from different steps, or if two parts contain the same row.
    pub fn join(mut shards: impl Iterator<Item = Vec<Self>>) -> Vec<Self> {
        let mut tables = shards.next().unwrap_or_default();
        for parts in shards {
            assert_eq!(parts.len(), tables.len(), "every shard has a part of each table");
            for (whole, part) in tables.iter_mut().zip(parts) {
                assert_eq!(
                    (whole.seed, whole.step),
                    (part.seed, part.step),
                    "the seed and step of two shards"
                );
                assert!(part.rows.keys().all(|id| !whole.rows.contains_key(id)), "a row has two owners");
                whole.rows.extend(part.rows);
                whole.candidates.extend(part.candidates);
            }
        }
        tables
    }
}
