//! Runs the training server of a study inside the program that admits its sites.
//!
//! `serve_study` runs the coordinator and the shards on the host program's endpoint. Through a `StudyLink`,
//! the host supplies the roster and receives each `StudyReport`. Before training, `pool_site_statistics` can
//! collect the sites' feature statistics to complete the plan.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_common::plan::Plan;
use windlass_common::wire::StopReason;
use windlass_process::Failure;
pub use windlass_ps_core::coordinator::{CombinerReadiness, GlobalModel, StudySize};
pub use windlass_ps_core::shard::ExportKind;
use windlass_transport::Endpoint;

use crate::aggregator::AggregatorThread;
use crate::coordinator::has_run_started;
pub use crate::coordinator::study_link::{StudyLink, StudyReport};
use crate::run::coordinator_server::{CoordinatorOptions, run_coordinator};
pub use crate::run::feature_statistics::pool_site_statistics;
use crate::run::local_shards::LocalShards;
use crate::run::process::ProcessState;
use crate::runtime::PEER_IDLE_TIMEOUT;

/// Starts or resumes the study in `directory`, and serves until training has ended. Dropping the future is like a
/// crash: the sites wait for the server to return.
///
/// # Errors
/// If the study cannot start, or fails.
pub async fn serve_study(
    endpoint: &Endpoint,
    plan: Plan,
    directory: &Path,
    link: StudyLink,
    aggregator: Option<AggregatorThread>,
) -> Result<(), Failure> {
    let options = CoordinatorOptions {
        plan,
        run_directory: directory,
        resume: has_run_started(directory),
        checkpoints: None,
        aggregator,
        advertise: String::new(),
    };
    let (shards, never) = (LocalShards::new(ServerId(0), None), Box::pin(std::future::pending()));
    let process = ProcessState::new(endpoint, shards, PEER_IDLE_TIMEOUT, never);
    match Box::pin(run_coordinator(process, options, Some(link))).await? {
        StopReason::Completed => Ok(()),
        StopReason::Failed { reason, kind } => Err(Failure::new(Exit::Run, reason).with_kind(kind)),
    }
}
