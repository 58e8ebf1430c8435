//! Defines what all processes of a run must agree on: ids, plan, placement, messages, optimizers, codecs,
//! random numbers.
//!
//! Nothing here touches a socket, a thread, a clock, a file or the environment.

pub mod blob;
pub mod codec;
pub mod cohort;
pub mod duration;
pub mod embedding;
pub mod exit;
pub mod ids;
pub mod kernels;
pub mod layout;
pub mod optimizer;
pub mod placement;
pub mod plan;
pub mod recorder;
pub mod records;
pub mod recycler;
pub mod rng;
pub mod schedule;
pub mod slice_map;
mod text;
pub mod wire;
