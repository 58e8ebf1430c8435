//! Stores, reads, evaluates and compares the runs of Windlass.
//!
//! Each module imports only later ones: [`reporting`], [`MetricsWriter`], [`record`], [`evaluation`], [`run_dir`].

#![allow(missing_docs, missing_debug_implementations, reason = "only the command uses this crate")]

pub mod evaluation;
mod metrics_writer;
mod mode_name;
pub mod record;
pub mod reporting;
pub mod run_dir;
#[cfg(test)]
mod testing;
pub mod work;

pub use metrics_writer::MetricsWriter;
pub use mode_name::ModeName;
