//! Makes a remote study look like a run directory, so that a viewer's dashboard can show its status.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;
use windlass_common::exit::Exit;
use windlass_study::{Kind, Member, Via};
use windlass_worker::observer::Observer;

use crate::error::{Failure, OrExit, Outcome};
use crate::launcher::study::{failure, load_invitation};
use crate::run_dir::{self, OBSERVER_FILE, PLAN_FILE};
use crate::ui::remark;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// A viewer's connection to a study.
pub(crate) struct Viewer {
    member: Member,
    directory: PathBuf,
    _temporary: TempDir,
}

impl Viewer {
    /// Waits for the server, and fetches the study's plan.
    pub(crate) async fn connect(invitation: &Path) -> Outcome<Self> {
        let invitation = load_invitation(invitation, Kind::Viewer)?;
        let (identity, temporary) =
            (invitation.identity().map_err(failure)?, tempfile::tempdir().or_exit(Exit::System)?);
        let is_name = windlass_study::check_name(&invitation.study).is_ok();
        let directory = temporary.path().join(if is_name { &invitation.study } else { "study" });
        let mut member = Member::open(invitation, &directory, (Via::Auto, false), remark).map_err(failure)?;
        identity.save(&directory.join(OBSERVER_FILE)).or_exit(Exit::System)?;
        let address = member.address_file().display().to_string();
        let plan = loop {
            member.reach().await.map_err(failure)?;
            match Observer::watch(&address, &identity, CONNECT_TIMEOUT).await {
                Ok(statuses) => break statuses.plan().to_text(),
                Err(error) if error.is_study_complete() => return Err(Failure::of(Exit::Run, error)),
                Err(error) => tracing::debug!(%error, "the study has not started yet"),
            }
        };
        run_dir::write_whole(&directory, PLAN_FILE, &plan)?;
        Ok(Self { member, directory, _temporary: temporary })
    }

    /// The directory to show.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Keeps the route to the server up to date, until the viewer is denied.
    pub(crate) async fn follow(&mut self) -> Failure {
        loop {
            if let Err(error) = self.member.reach().await {
                return failure(error);
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}
