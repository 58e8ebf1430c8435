//! Holds a shard's part of every embedding table, and validates the lookups and gradients that workers send.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::gradients::weighted_sum;
use super::spec::TableSpec;
use super::table::Table;
use crate::ids::{ShardId, TableId};
use crate::plan::Plan;
use crate::wire::{LOOKUP_FLOATS_MAX, RowGradients, RowRequest, TableBlock};

/// Some or all of a model's tables. A clone shares the rows, and does not see later updates.
#[derive(Clone, Debug, Default)]
pub struct Tables(BTreeMap<TableId, Table>);

impl Tables {
    /// A shard's part of the plan's tables, without any rows.
    pub fn new(plan: &Plan, shard: ShardId) -> Self {
        let empty = |spec: &TableSpec| {
            Table::new(
                spec.clone(),
                spec.buckets_of(shard, plan.cluster.shards()),
                spec.default_seed(plan.seed),
                0,
            )
        };
        (0..).map(TableId).zip(plan.model.tables.iter().map(empty)).collect()
    }

    /// Whether there are no tables.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The tables in the plan's order.
    pub fn iter(&self) -> impl Iterator<Item = (TableId, &Table)> {
        self.0.iter().map(|(&id, table)| (id, table))
    }

    /// Returns the table with this id.
    ///
    /// # Errors
    /// Fails if there is no such table in this collection.
    pub fn get(&self, id: TableId) -> Result<&Table, String> {
        self.0.get(&id).ok_or_else(|| format!("the model has no {id}"))
    }

    /// Returns the number of bytes allocated for all tables.
    pub fn bytes(&self) -> u64 {
        self.0.values().map(Table::bytes).sum()
    }

    /// A [snapshot](Table::snapshot) of each table.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        self.iter().map(|(id, table)| (id, table.snapshot())).collect()
    }

    /// Inserts the tables of `other`, replacing any with the same id.
    pub fn replace(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// The [blocks](Table::blocks) of each table.
    pub fn blocks(&self) -> Box<dyn Iterator<Item = (TableId, TableBlock)> + Send + '_> {
        Box::new(self.iter().flat_map(|(id, table)| table.blocks().map(move |block| (id, block))))
    }

    /// Validates a lookup request, and returns the table that it refers to.
    ///
    /// # Errors
    /// Fails if the table is unknown, the ids are not strictly ascending, an id belongs to another shard, or
    /// the reply would be too long.
    pub fn check_request(&self, RowRequest { table, ids }: &RowRequest) -> Result<&Table, String> {
        let found = self.check_ids(*table, ids)?;
        if ids.len() * found.spec().dim as usize > LOOKUP_FLOATS_MAX {
            return Err(format!(
                "a request for {} rows of {table} is over the limit of {LOOKUP_FLOATS_MAX} elements",
                ids.len()
            ));
        }
        Ok(found)
    }

    /// Checks one worker's gradients for a step.
    ///
    /// # Errors
    /// Describes the first problem.
    pub fn check_gradients(&self, gradients: &[RowGradients]) -> Result<(), String> {
        if !gradients.is_sorted_by(|a, b| a.table < b.table) {
            return Err("the embedding tables of a step must be distinct and in ascending order".into());
        }
        gradients.iter().try_for_each(|rows| {
            rows.check_length(self.check_ids(rows.table, &rows.ids)?.spec().dim as usize)
        })
    }

    fn check_ids(&self, table: TableId, ids: &[u64]) -> Result<&Table, String> {
        let found = self.get(table)?;
        if !ids.is_sorted_by(|a, b| a < b) {
            return Err(format!("the ids for {table} must be distinct and in ascending order"));
        }
        match ids.iter().find(|&&id| !found.owns(id)) {
            Some(id) => Err(format!("id {id} of {table} belongs to another shard")),
            None => Ok(found),
        }
    }

    /// Calls [`Table::retain_previous`] on each table.
    pub fn retain_previous(&mut self) {
        self.0.values_mut().for_each(Table::retain_previous);
    }

    /// Takes one optimizer step with the members' gradients, which must have passed `check_gradients`.
    ///
    /// The gradients are weighted, summed in the given order, and divided by `divisor`. A single member's
    /// gradients are used unchanged. A row that a member omits counts as zero, and a table that all members
    /// omit takes no step.
    ///
    /// `learning_rate` maps the learning rate that the first contributing member requested to the one that is
    /// applied.
    pub fn update(
        &mut self,
        members: &[(&[RowGradients], f32)],
        divisor: f32,
        learning_rate: impl Fn(Option<f32>) -> f32,
    ) {
        for (id, table) in &mut self.0 {
            let parts = members.iter().filter_map(|&(gradients, weight)| {
                Some((&gradients[gradients.binary_search_by_key(id, |rows| rows.table).ok()?], weight))
            });
            let Some((first, _)) = parts.clone().next() else { continue };
            if members.len() == 1 {
                table.update(&first.ids, &first.gradients, learning_rate(first.learning_rate));
                continue;
            }
            let dim = table.spec().dim as usize;
            let terms = parts.flat_map(|(rows, weight)| {
                rows.ids.iter().zip(rows.gradients.chunks_exact(dim)).map(move |(&id, row)| (id, row, weight))
            });
            let (ids, mut mean) = weighted_sum(terms.collect(), dim);
            mean.iter_mut().for_each(|sum| *sum /= divisor);
            table.update(&ids, &mean, learning_rate(first.learning_rate));
        }
    }
}

impl FromIterator<(TableId, Table)> for Tables {
    fn from_iter<I: IntoIterator<Item = (TableId, Table)>>(tables: I) -> Self {
        Self(tables.into_iter().collect())
    }
}

/// Rebuilds a shard's part of tables from their [blocks](Tables::blocks).
#[derive(Clone, Debug)]
pub struct TableAssembler {
    /// The settings of the plan's tables, indexed by table id.
    specs: Arc<[TableSpec]>,
    shard: ShardId,
    /// The total number of shards in the run.
    shards: u32,
    /// The tables built from the blocks added so far, which may be incomplete.
    received: Tables,
}

impl TableAssembler {
    /// Creates an assembler for one shard's part of the plan's tables.
    pub fn new(plan: &Plan, shard: ShardId) -> Self {
        Self {
            specs: plan.model.tables[..].into(),
            shard,
            shards: plan.cluster.shards(),
            received: Tables::default(),
        }
    }

    /// Adds the next block of a table.
    ///
    /// # Errors
    /// If the block does not fit the plan, or the table's first block is missing.
    pub fn add(&mut self, id: TableId, block: TableBlock) -> Result<(), String> {
        let spec = block.check(&self.specs, id)?;
        match block {
            TableBlock::Begin { seed, step, previous_step } => {
                let buckets = spec.buckets_of(self.shard, self.shards);
                self.received
                    .0
                    .insert(id, Table::begin_copy(spec.clone(), buckets, seed, step, previous_step));
            }
            TableBlock::Records { kind, words } => {
                let table = self
                    .received
                    .0
                    .get_mut(&id)
                    .ok_or_else(|| format!("the first block of {id} is missing"))?;
                table.insert(kind, &words);
            }
        }
        Ok(())
    }

    /// Removes and returns the tables that have been received.
    pub fn take(&mut self) -> Tables {
        std::mem::take(&mut self.received)
    }
}
