//! Makes a remote study look like a directory of runs, so that a viewer's dashboard can show them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use windlass_common::exit::Exit;
use windlass_hosts::PrivateDirectory;
use windlass_process::{Failure, OrExit, Outcome, remark};
use windlass_runs::run_dir::RUNS;
use windlass_runs::run_dir::discovery::RunDiscovery;
use windlass_study::{Kind, Member, Via};
use windlass_transport::Identity;
use windlass_worker::client::ClientError;
use windlass_worker::observer::{Observer, StatusEvent, StatusStream};

use super::mirror::RunMirror;
use crate::launcher::study::{failure, load_invitation};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A viewer's connection to a study.
pub(crate) struct Viewer {
    member: Member,
    study: RemoteStudy,
    first_run: WatchedRun,
}

/// How to reach a study's runs, and where to mirror them.
struct RemoteStudy {
    /// The file in which the member keeps its route to the server.
    address: String,
    identity: Identity,
    temporary: PrivateDirectory,
}

struct WatchedRun {
    statuses: StatusStream,
    mirror: RunMirror,
    _discovery: RunDiscovery,
}

impl Viewer {
    /// Waits until the server trains a run.
    pub(crate) async fn connect(invitation: &Path) -> Outcome<Self> {
        let invitation = load_invitation(invitation, Kind::Viewer)?;
        let (identity, temporary) =
            (invitation.identity().map_err(failure)?, PrivateDirectory::create().or_exit(Exit::System)?);
        let mut member =
            Member::open(invitation, temporary.path(), (Via::Auto, false), remark).map_err(failure)?;
        let study = RemoteStudy { address: member.address_file().display().to_string(), identity, temporary };
        loop {
            member.reach().await.map_err(failure)?;
            match study.subscribe().await {
                Ok(statuses) => return Ok(Self { member, first_run: study.mirror(statuses)?, study }),
                Err(error) if error.is_study_complete() => return Err(Failure::of(Exit::Run, error)),
                Err(error) => tracing::debug!(%error, "the study has not started yet"),
            }
        }
    }

    /// The directory of runs to show.
    pub(crate) fn directory(&self) -> PathBuf {
        self.study.runs_directory()
    }

    /// Follows the study from run to run, until the viewer is denied.
    pub(crate) async fn follow(self) -> Outcome<()> {
        let Self { mut member, study, first_run } = self;
        let routing = async {
            loop {
                member.reach().await.map_err(failure)?;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let recording = async {
            first_run.record().await?;
            loop {
                tokio::time::sleep(RETRY_INTERVAL).await;
                if let Ok(statuses) = study.subscribe().await {
                    study.mirror(statuses)?.record().await?;
                }
            }
        };
        tokio::select! {
            denied = routing => denied,
            failed = recording => failed,
        }
    }
}

impl RemoteStudy {
    fn runs_directory(&self) -> PathBuf {
        self.temporary.path().join(RUNS)
    }

    async fn subscribe(&self) -> Result<StatusStream, ClientError> {
        Observer::watch(&self.address, &self.identity, CONNECT_TIMEOUT).await
    }

    fn mirror(&self, statuses: StatusStream) -> Outcome<WatchedRun> {
        let mirror = RunMirror::open(&self.runs_directory(), statuses.plan())?;
        let discovery = RunDiscovery::open(mirror.directory(), &self.address, &self.identity)?;
        Ok(WatchedRun { statuses, mirror, _discovery: discovery })
    }
}

impl WatchedRun {
    /// Returns when the run has ended, or the connection is lost.
    async fn record(mut self) -> Outcome<()> {
        while let Ok(event) = self.statuses.next().await {
            match event {
                StatusEvent::Status(status) => self.mirror.add(*status)?,
                StatusEvent::Stopped(stop) => return self.mirror.finish(stop),
            }
        }
        Ok(())
    }
}
