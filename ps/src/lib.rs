//! The parameter server process, which provides threads, networking and storage for the state machines in
//! `windlass_ps_core`.
//!
//! `serve` runs a server with the given `ServerOptions`. Server 0 hosts the coordinator, and the other
//! servers join it (see `ServerRole`). The cores make the training decisions. This crate feeds them events
//! and executes their effects.
//!
//! - `connections` reads requests from QUIC streams and writes replies.
//! - `shard` and `coordinator` drive the cores. Each core handles one event at a time.
//! - `replication` keeps standbys in sync, and `checkpoint` saves and restores state.
//! - `run` manages startup and recovery. Each recovery starts a new lineage, which is recorded durably before
//!   it is announced.
//! - `aggregator` finishes federated rounds with a custom rule, with noise, or from masked updates.
//! - `study` embeds the server in a program that hosts a federated study.

pub mod aggregator;
mod checkpoint;
pub mod clock;
mod connections;
mod coordinator;
mod replication;
mod run;
mod runtime;
mod server;
mod shard;
pub mod study;

pub use checkpoint::initial::{InitialProgress, write_initial_checkpoint};
pub use checkpoint::location::{
    CHECKPOINT_LOCATION_FILE, check_checkpoint_location, checkpoint_location, claim_checkpoint_location,
};
pub use connections::flow_control::limits;
pub use coordinator::event_log::compaction::is_push_event;
pub use coordinator::profiles::LastStatus;
pub use coordinator::{DECISIONS_FILE, EVENTS_FILE, append_event, has_run_started};
pub use run::directory::{
    CHECKPOINTS_DIRECTORY, MODEL_FILE, PLAN_FILE, STATUS_FILE, SUMMARY_FILE, read_plan,
};
pub use run::process::evaluates_rows_on_demand;
pub use runtime::PEER_IDLE_TIMEOUT;
pub use server::{ServerOptions, ServerRole, serve, serve_with_idle_timeout};
pub use shard::update_pool::UpdatePool;
pub use windlass_ps_core::shard::{SNAPSHOT_BUDGET_BYTES, SNAPSHOTS_MAX, SNAPSHOTS_MIN};
