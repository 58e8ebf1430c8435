//! Runs the training server of a study inside the program that admits its sites.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_common::plan::Plan;
use windlass_common::wire::Stop;
use windlass_process::Failure;
pub use windlass_ps_core::coordinator::{GlobalModel, Readiness};
pub use windlass_ps_core::shard::Exported;
use windlass_transport::Endpoint;

use crate::coordinator::has_begun;
pub use crate::coordinator::study_link::{StudyLink, StudyReport};
use crate::run::coordinator_server::{CoordinatorOptions, coordinate};
use crate::run::local_shards::LocalShards;
pub use crate::run::pooled_scale::pool_sites;
use crate::runtime::SILENCE_MAX;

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
) -> Result<(), Failure> {
    let options = CoordinatorOptions {
        plan,
        run_directory: directory,
        resume: has_begun(directory),
        checkpoints: None,
        advertise: String::new(),
        silence: SILENCE_MAX,
    };
    let (shards, never) = (LocalShards::new(ServerId(0), None), Box::pin(std::future::pending()));
    match Box::pin(coordinate(endpoint, shards, (options, Some(link)), never)).await? {
        Stop::Completed => Ok(()),
        Stop::Failed { reason, kind } => Err(Failure::new(Exit::Run, reason).with_kind(kind)),
    }
}
