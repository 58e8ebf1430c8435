//! Defines the types and computations that all processes of a run must agree on.
//!
//! - `plan` describes a run, `layout` describes the model's tensors, and `placement` assigns them to shards.
//! - `ids` defines ids and counters, `wire` defines messages, and `codec` compresses their payloads.
//! - `kernels`, `optimizer` and `embedding` aggregate and apply updates, and `privacy` accounts for noisy ones.
//! - `rng` and `cohort` derive random numbers and client samples from the run's seed.
//!
//! This crate never accesses sockets, threads, clocks, files or the environment.

pub mod blob;
pub mod codec;
pub mod cohort;
pub mod duration;
pub mod embedding;
pub mod exit;
pub mod ids;
pub mod kernels;
pub mod layout;
pub mod look_ahead;
pub mod metric;
pub mod optimizer;
pub mod placement;
pub mod plan;
pub mod privacy;
pub mod problem;
pub mod recorder;
pub mod records;
pub mod recycler;
pub mod rng;
pub mod schedule;
pub mod slice_map;
mod text;
pub mod wire;
