//! The parameter server: threads, connections and disk around the cores that decide.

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

pub use checkpoint::beginning::{Progress, begin_with};
pub use checkpoint::place::{
    CHECKPOINT_LOCATION_FILE, check_checkpoint_location, checkpoint_location, claim_checkpoint_location,
};
pub use connections::flow_control::limits;
pub use coordinator::event_log::shorten::is_about_push;
pub use coordinator::profiles::LastStatus;
pub use coordinator::{DECISIONS_FILE, EVENTS_FILE, has_begun};
pub use run::directory::{CHECKPOINTS, MODEL_FILE, PLAN_FILE, STATUS_FILE, SUMMARY_FILE};
pub use runtime::SILENCE_MAX;
pub use server::{Options, ServerRole, serve, serve_within};
pub use shard::update_pool::UpdatePool;
pub use windlass_common::records::CurvePoint;
pub use windlass_ps_core::shard::{SNAPSHOT_BYTES, SNAPSHOTS_MAX, SNAPSHOTS_MIN};
