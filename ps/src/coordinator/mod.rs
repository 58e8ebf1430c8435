//! Runs the coordinator, which decides for the whole run, beside the shards of server 0.

pub(crate) mod control;
pub(crate) mod curve;
pub(crate) mod decisions;
mod evaluation_points;
pub(crate) mod event_log;
pub(crate) mod final_model;
mod final_tables;
pub(crate) mod message;
pub(crate) mod profiles;
pub(crate) mod run_counters;
pub(crate) mod start;
pub(crate) mod study_link;
mod summary;
pub(crate) mod thread;

pub use decisions::{DECISIONS_FILE, has_run_started};
pub use event_log::EVENTS_FILE;
