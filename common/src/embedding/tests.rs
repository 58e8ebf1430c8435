//! Tests of embedding tables. `tests/tests/it/tables.rs` also compares them with an oracle.

mod lifecycle;
mod optimizers;
mod routing;
mod storage;

use super::{Columns, RecordKind, RowOptimizer, Table, TableSpec};
use crate::optimizer::{Adagrad, Adam, Sgd};

const SEED: u64 = 7;
const RATE: f32 = 0.1;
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

/// A table with one bucket.
fn spec(dim: u32, optimizer: RowOptimizer) -> TableSpec {
    TableSpec { buckets: Some(1), ..TableSpec::new("item", dim, 0.5, optimizer) }
}

fn empty(spec: &TableSpec) -> Table {
    spec.check().unwrap();
    Table::whole(spec.clone(), SEED, 0)
}

/// Takes a step with a gradient of 1 in every element of these rows.
fn step(table: &mut Table, ids: &[u64]) {
    table.update(ids, &vec![1.0; ids.len() * table.spec().dim as usize], RATE);
}

fn columns(table: &Table) -> Columns {
    let mut columns = Columns::default();
    for kind in [RecordKind::Row, RecordKind::Candidate] {
        table.records(kind).for_each(|words| columns.extend(table.spec().layout(), kind, &words));
    }
    columns
}
