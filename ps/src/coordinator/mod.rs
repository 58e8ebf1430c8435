//! Runs the coordinator, which makes the run-wide decisions, alongside the shards of server 0.
//!
//! The decision logic is in `windlass_ps_core`, and this module performs its I/O. `control` turns messages
//! from peers into events, and `thread` passes them to the core and executes the resulting effects.
//! `DecisionLog` persists lineages, placements and membership before they are announced. `EventLog` records
//! the run's history, and `FinalModel` assembles its result.

mod aggregator_link;
pub(crate) mod control;
pub(crate) mod curve;
pub(crate) mod decisions;
mod evaluation_points;
pub(crate) mod event_log;
pub(crate) mod final_model;
mod final_tables;
pub(crate) mod gate;
mod measurements;
pub(crate) mod message;
pub(crate) mod profiles;
pub(crate) mod run_counters;
pub(crate) mod start;
pub(crate) mod study_link;
mod summary;
pub(crate) mod thread;
mod time_split;
mod traffic_readings;

pub use decisions::{DECISIONS_FILE, has_run_started};
pub use event_log::{EVENTS_FILE, append_event};
