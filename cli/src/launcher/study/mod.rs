//! Runs the server, the combiners and the sites of a study.
//!
//! `windlass serve` runs the server in its own process, for one *run* of the study. Runs share only the
//! roster and the keys, and the cores know nothing of them. A `Gate` checks each peer against the roster and
//! answers registry requests. It passes training connections to `windlass_ps::study`, which is an ordinary
//! server 0 with elastic membership. The rules for rounds are in `ps/core/src/coordinator/federated/`.
//!
//! `windlass site` renews its certificate, supervises one worker for each run, and downloads the result. A
//! combiner is a server plus an `Uplink`, which is an ordinary client of the server above. The uplink
//! installs each global model on the local shards, and pushes the mean that they export.
//!
//! Before they train, the sites' scripts make the same sequence of *setup calls*: any means, `join`, and the
//! start of training. A site's launcher passes these to the registry, which is reachable before `join`, and
//! whose `SetupPool` saves the result of each call that a quorum has made. Under secure aggregation, the same
//! requests carry the steps of a masked sum.

mod best;
pub(crate) mod combiner;
mod delivery;
pub(crate) mod description;
mod feature_scale;
mod late_validation;
mod local_tensors;
pub(crate) mod preparation;
mod privacy;
mod progress;
mod results;
pub(crate) mod run_flags;
pub(crate) mod server;
mod setup;
pub(crate) mod site;
mod site_data;
mod trainer;
mod uplink;

use std::path::Path;
use std::time::Duration;

use windlass_common::wire::RunResult;
use windlass_process::{Failure, Outcome, print, remark, shell};
use windlass_runs::run_dir::{BEST_FILE, MODEL_FILE};
use windlass_study::{DEFAULT_RUN, Invitation, Kind, StudyError};

/// How long a worker tries to reach its server: a site waits for as long as it takes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// The failure of a command.
pub(crate) fn failure(error: StudyError) -> Failure {
    Failure::new(error.exit(), error.to_string())
}

/// Reads an invitation of this kind.
pub(crate) fn load_invitation(path: &Path, kind: Kind) -> Outcome<Invitation> {
    let invitation = Invitation::load(path).map_err(failure)?;
    if invitation.kind == kind {
        return Ok(invitation);
    }
    let command = match invitation.kind {
        Kind::Site => "windlass site INVITATION",
        Kind::Combiner => "windlass serve STUDY --upstream INVITATION",
        Kind::Viewer => "windlass dashboard INVITATION",
    };
    Err(Failure::usage(format!("{} is the invitation of a {}", path.display(), invitation.kind))
        .with_hint(format!("use it with `{command}`")))
}

/// Says where the models of a complete run are.
fn print_result(run: &str, directory: &Path, result: Option<&RunResult>) -> Outcome<()> {
    let subject = if run == DEFAULT_RUN { "the study".to_owned() } else { format!("the run {run}") };
    if let Some(round) = result.and_then(|result| result.best_round) {
        let file = shell::path(&directory.join(BEST_FILE));
        remark(&format!("the best model is the one after round {round}: {file}"));
    }
    print(&format!("{subject} is complete; its model is {}\n", shell::path(&directory.join(MODEL_FILE))))
}
