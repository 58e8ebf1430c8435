//! Checks that a run can train its model's embedding tables.

use std::collections::BTreeSet;

use super::{KEEP_ALL, Mode, Model, Plan, PlanError};
use crate::embedding::{TABLES_MAX, TableSpec};
use crate::wire::{PUSH_ROW_BYTES_MAX, STEP_ROW_BYTES_MAX};

impl Model {
    /// As [`first_difference`](Self::first_difference), for embedding tables.
    pub fn first_table_difference(&self, others: &[TableSpec]) -> Option<(String, String)> {
        let describe = |table: Option<&TableSpec>| match table.map(serde_json::to_string) {
            Some(Ok(settings)) => format!("the embedding table {settings}"),
            _ => "no more embedding tables".to_owned(),
        };
        let mut pairs =
            (0..self.tables.len().max(others.len())).map(|index| (self.tables.get(index), others.get(index)));
        pairs.find(|(own, other)| own != other).map(|(own, other)| (describe(own), describe(other)))
    }
}

impl Plan {
    /// Whether the model has embedding tables.
    pub fn has_tables(&self) -> bool {
        !self.model.tables.is_empty()
    }

    /// Returns the maximum number of bytes of row ids and gradients that one worker may send to one shard in
    /// a step.
    pub fn push_row_bytes_max(&self) -> usize {
        match self.mode {
            Mode::Sync { .. } if self.cluster.replicas > 0 => {
                PUSH_ROW_BYTES_MAX.min(STEP_ROW_BYTES_MAX / self.cluster.workers as usize)
            }
            _ => PUSH_ROW_BYTES_MAX,
        }
    }

    pub(super) fn check_tables(&self) -> Result<(), PlanError> {
        let tables = &self.model.tables;
        let Some(first) = tables.first() else { return Ok(()) };
        let invalid = |name: &str, problem: String| PlanError::Table { name: name.to_owned(), problem };
        if tables.len() > TABLES_MAX {
            let hint =
                format!("use at most {TABLES_MAX}. Features can share a table if their ids are distinct");
            return PlanError::range("the number of embedding tables", tables.len(), hint);
        }
        let mut names = BTreeSet::new();
        for table in tables {
            table.check().map_err(|problem| invalid(&table.name, format!("is invalid: {problem}")))?;
            if !names.insert(&table.name) {
                return Err(invalid(&table.name, "is defined twice".into()));
            }
        }
        self.table_obstacle().map_or(Ok(()), |obstacle| {
            Err(invalid(&first.name, format!("cannot be trained with {obstacle}")))
        })
    }

    /// Describes the first setting that is incompatible with embedding tables, with the reason and a hint.
    fn table_obstacle(&self) -> Option<String> {
        let (setting, reason, hint) = if self.training.interval.is_some() || self.mode.local().is_some() {
            (
                "local steps (a federated mode, `--mode diloco` or `--sync-every`)",
                "the servers update its rows at every step",
                "use `--mode sync`, `async` or `ssp` without `--sync-every`",
            )
        } else if let Mode::Softsync { .. } = self.mode {
            (
                "`--mode softsync` or `batchsync`",
                "rows are not buffered",
                "use `--mode sync`, `async` or `ssp`",
            )
        } else if self.mode.compensation().is_some() {
            (
                "`--compensate`",
                "the servers do not remember the rows that each worker has read",
                "remove the flag",
            )
        } else if self.mode.in_flight() > 1 {
            ("`--in-flight 2`", "a lookup has to wait for the previous push", "remove the flag")
        } else if self.codecs.compress() {
            ("`--push-codec` or `--pull-codec`", "rows are always sent as f32", "remove the flag")
        } else if self.checkpoints.keep == KEEP_ALL {
            (
                "`--keep all`",
                "the model files of evaluations would lack its rows",
                "pass a number to `--keep`",
            )
        } else {
            return None;
        };
        Some(format!("{setting}, because {reason}; hint: {hint}"))
    }
}
