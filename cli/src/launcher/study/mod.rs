//! Runs the server, the combiners and the sites of a study.

pub(crate) mod combiner;
pub(crate) mod description;
mod progress;
mod results;
pub(crate) mod server;
pub(crate) mod site;
mod uplink;

use std::path::Path;
use std::time::Duration;

use windlass_common::exit::Exit;
use windlass_common::wire::SiteActivity;
use windlass_study::{Invitation, Kind, Member, StudyError};

use super::initial_state::PREVIOUS_MODEL_FILE;
use crate::error::{Failure, OrExit, Outcome};
use crate::run_dir::MODEL_FILE;

/// How long a worker tries to reach its server: a site waits for as long as it takes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long a member that may already have the final model waits for an answer from the server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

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

/// Whether the model in a member's directory is still the final one. The organizer may have added rounds since.
async fn has_final_model(member: &mut Member, directory: &Path) -> Outcome<bool> {
    if !directory.join(MODEL_FILE).exists() {
        return Ok(false);
    }
    let Ok(polled) = tokio::time::timeout(PROBE_TIMEOUT, member.poll(SiteActivity::default())).await else {
        // The server exits once every member has the model.
        return Ok(true);
    };
    polled.map_err(failure)?;
    // If the study is complete, its model is fetched again, since it may be the result of further rounds.
    retire_model(directory).map(|()| false)
}

/// Preserves the result of a study that continues, if there is one, under another name.
fn retire_model(directory: &Path) -> Outcome<()> {
    let (model, previous) = (directory.join(MODEL_FILE), directory.join(PREVIOUS_MODEL_FILE));
    if !model.exists() {
        return Ok(());
    }
    std::fs::rename(&model, &previous)
        .and_then(|()| windlass_checkpoint::sync_parent(&previous))
        .or_fail(Exit::System, format!("could not write {}", previous.display()))
}
