//! Tests of embedding tables. `tests/tests/it/tables.rs` also compares them with an oracle.

mod lifecycle;
mod optimizers;
mod routing;
mod storage;

use super::{RecordKind, RowOptimizer, Table, TableColumns, TableSpec};
use crate::optimizer::{Adagrad, Adam, Sgd};

const SEED: u64 = 7;
const LEARNING_RATE: f32 = 0.1;
const SGD: RowOptimizer = RowOptimizer::Sgd(Sgd { weight_decay: 0.0 });

fn all_optimizers(weight_decay: f64) -> [RowOptimizer; 4] {
    let adagrad = Adagrad { weight_decay, ..Adagrad::default() };
    [
        RowOptimizer::Sgd(Sgd { weight_decay }),
        RowOptimizer::Adagrad(adagrad),
        RowOptimizer::RowAdagrad(adagrad),
        RowOptimizer::Adam(Adam { weight_decay, ..Adam::default() }),
    ]
}

/// Returns the settings for a table with one bucket.
fn spec(dim: u32, optimizer: RowOptimizer) -> TableSpec {
    TableSpec { buckets: Some(1), ..TableSpec::new("item", dim, 0.5, optimizer) }
}

fn empty_table(spec: &TableSpec) -> Table {
    spec.check().unwrap();
    Table::unsharded(spec.clone(), SEED, 0)
}

/// Takes a step with a gradient of 1 in every element of these rows.
fn step(table: &mut Table, ids: &[u64]) {
    table.update(ids, &vec![1.0; ids.len() * table.spec().dim as usize], LEARNING_RATE);
}

fn columns(table: &Table) -> TableColumns {
    let mut columns = TableColumns::default();
    for kind in [RecordKind::Row, RecordKind::Candidate] {
        table.records(kind).for_each(|words| columns.extend(table.spec().layout(), kind, &words));
    }
    columns
}
