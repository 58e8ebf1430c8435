//! Stores and updates embedding tables, which map 64-bit ids to rows.
//!
//! `TableSpec` configures a table, `Table` stores its rows, and `Tables` holds a shard's part of every table.
//! `Lookup` and `route_gradients` split a batch's ids among the shards.
//!
//! Servers and standalone scripts run the same code. Two rules make a table reproducible on any number of
//! shards:
//!
//! - A lookup never changes the table. An id without a row reads as its initial value, a function of the seed
//!   and the id.
//! - A row's state depends only on the updates to its *hash bucket*, and every bucket has one owner.

mod columns;
mod factors;
mod gradients;
mod hash;
mod lookup;
mod optimizer;
mod record;
mod record_map;
mod spec;
mod table;
mod tables;
#[cfg(test)]
mod tests;

pub use columns::TableColumns;
pub use factors::{Conversion, Factors};
pub use gradients::{route_gradients, sum_duplicates};
pub use hash::{fill_initial, mix};
pub use lookup::Lookup;
pub use optimizer::RowOptimizer;
pub use record::{RecordKind, RecordLayout};
pub use spec::{BUCKETS_MAX, DIM_MAX, TABLES_MAX, TableSpec};
pub use table::Table;
pub use tables::{TableAssembler, Tables};
