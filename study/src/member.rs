//! Keeps a site enrolled in its study: its key, its certificate and its route to the server.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use windlass_common::plan::Plan;
use windlass_common::wire::{
    Body, HEADER_BYTES_MAX, ModelChoice, RegistryMessage, RunResult, RunState, SetupAnswer, SetupCall,
    SiteActivity, SumReply, Validation,
};
use windlass_transport::tunnel::{SCHEME, retry_delay};
use windlass_transport::{FrameReceiver, Identity, Priority, PrivateKey};

use crate::error::StudyError;
use crate::invitation::{Invitation, check_name};
use crate::registry::{PATIENCE, PIECE_BYTES, encode, receive};
use crate::route::{self, Route, Via};
use crate::runs::{DEFAULT_RUN, run_directory};
use crate::validity::{self, CHECK_SERVER_CLOCK, INVITE_AGAIN};
use crate::{Notify, files, now_s, short_fingerprint};

/// The address at which training reaches the server. It is read again for every attempt to connect.
const ADDRESS_FILE: &str = "coordinator";
const STUDY_ID_FILE: &str = "private/study";
/// The name of the run that the member entered last.
const RUN_FILE: &str = "private/run";
const LOCK_FILE: &str = "private/site.lock";
/// The most reasons that are reported for one outage, which may last for weeks.
const REASONS_MAX: usize = 16;
const FAREWELL: Duration = Duration::from_secs(1);

/// A site, a combiner or a viewer, on its own machine.
///
/// Requests wait for the server for as long as it takes, and are cancel safe. The first one enters the server's current run.
/// If the server moves on, they fail with [`StudyError::OtherRun`] until the member [leaves](Self::leave_run) that run.
#[derive(Debug)]
pub struct Member {
    invitation: Invitation,
    directory: PathBuf,
    key: PrivateKey,
    via: Via,
    validates_only: bool,
    notify: Notify,
    route: Option<Route>,
    /// The last known state of the run that it entered last, possibly before this process started.
    state: RunState,
    is_in_run: bool,
    /// When the certificate is half expired, in seconds since 1970.
    renew_at_s: u64,
    outage: Option<Outage>,
    _lock: File,
}

/// A period in which the server cannot be reached.
#[derive(Debug)]
struct Outage {
    since: Instant,
    /// The reasons that the operator has been shown.
    reported: BTreeSet<String>,
}

impl Member {
    /// Opens or creates the member's directory. Its key is saved before the server learns of it.
    ///
    /// # Errors
    /// If the directory belongs to another study, is in use, or cannot be written.
    pub fn open(
        invitation: Invitation,
        directory: &Path,
        (via, validates_only): (Via, bool),
        notify: Notify,
    ) -> Result<Self, StudyError> {
        let (shown, id_file) = (directory.display(), directory.join(STUDY_ID_FILE));
        let lock = files::lock(&directory.join(LOCK_FILE), || format!("another process is using {shown}"))?;
        if !id_file.exists() {
            files::write_private(&id_file, &invitation.study_id)?;
        } else if files::read_small(&id_file)? != invitation.study_id {
            return Err(StudyError::Usage(format!(
                "{shown} belongs to another study; hint: use another directory"
            )));
        }
        let key = files::load_or_generate_key(&directory.join(format!("private/{}.key", invitation.number)))?;
        let run = files::read_small(&directory.join(RUN_FILE)).unwrap_or_else(|_| DEFAULT_RUN.into());
        let directory = std::path::absolute(directory).map_err(StudyError::reading(directory))?;
        Ok(Self {
            invitation,
            directory,
            key,
            via,
            validates_only,
            notify,
            route: None,
            state: RunState { run, ..RunState::default() },
            is_in_run: false,
            renew_at_s: 0,
            outage: None,
            _lock: lock,
        })
    }

    /// The identity with which a holder of this invitation connects: its own if it has enrolled in this directory.
    ///
    /// # Errors
    /// If that has expired, and so has the invitation.
    pub fn identity_in(invitation: &Invitation, directory: &Path) -> Result<Identity, StudyError> {
        let is_same_study =
            files::read_small(&directory.join(STUDY_ID_FILE)).is_ok_and(|id| id == invitation.study_id);
        let file = identity_file(invitation, directory);
        if !is_same_study || !file.exists() {
            return invitation.identity();
        }
        Identity::load(&file).or_else(|error| {
            let subject = format!("the certificate of {}", invitation.name);
            invitation.identity().map_err(|_| validity::explain(error, &subject, INVITE_AGAIN))
        })
    }

    /// The short fingerprint of this member's key, which the organizer sees too.
    pub fn fingerprint(&self) -> String {
        short_fingerprint(&self.key.public().fingerprint()).to_owned()
    }

    /// The last known state of this member's run.
    pub fn state(&self) -> &RunState {
        &self.state
    }

    /// The directory for the files of this member's run.
    pub fn run_directory(&self) -> PathBuf {
        run_directory(&self.directory, &self.state.run)
    }

    /// Lets the next request enter another run.
    pub fn leave_run(&mut self) {
        self.is_in_run = false;
    }

    /// The identity for training in this member's run, and in no other. It exists after [`Self::enroll`], and is
    /// replaced by each renewal.
    pub fn identity_file(&self) -> PathBuf {
        self.directory.join(format!("private/runs/{}.pem", self.state.run))
    }

    /// The file with the server's address, which follows the route that works.
    pub fn address_file(&self) -> PathBuf {
        self.directory.join(ADDRESS_FILE)
    }

    /// Enrolls or renews, and returns the run's plan.
    ///
    /// # Errors
    /// If the server rejects this member, or its files cannot be written.
    pub async fn enroll(&mut self) -> Result<Plan, StudyError> {
        let (public_key, validates_only) = (self.key.public().as_bytes().to_vec(), self.validates_only);
        let (RegistryMessage::Enrolled { certificate, lifetime_s, plan, state }, _) =
            self.request(RegistryMessage::Enroll { public_key, validates_only }).await?
        else {
            return Err(unexpected());
        };
        let was_invited = self.route.as_ref().is_some_and(Route::is_of_invitation);
        let identity = self.key.identity(&certificate).map_err(|error| {
            validity::explain(
                error,
                &format!("the new certificate of {}", self.invitation.name),
                CHECK_SERVER_CLOCK,
            )
        })?;
        files::write_private(&identity_file(&self.invitation, &self.directory), identity.to_pem())?;
        if was_invited {
            self.disconnect().await;
        }
        self.set_state(state)?;
        files::write_private(&self.identity_file(), identity.to_pem())?;
        self.renew_at_s = now_s() + lifetime_s / 2;
        Plan::parse(&plan)
            .map_err(|error| StudyError::Rejected(format!("the study's plan cannot be used: {error}")))
    }

    /// Returns the state of the run, and renews the certificate if that is due. Unless the run is complete, this takes
    /// about a second.
    ///
    /// # Errors
    /// As [`Self::enroll`].
    pub async fn poll(&mut self, activity: SiteActivity) -> Result<&RunState, StudyError> {
        self.enroll_if_due().await?;
        self.request_state(RegistryMessage::Poll { run: self.state.run.clone(), activity }).await
    }

    /// Asks for the result of the setup call at this position. With this member's own call, it waits for about a second.
    ///
    /// # Errors
    /// As [`Self::enroll`].
    pub async fn call_setup(
        &mut self,
        index: usize,
        call: Option<SetupCall>,
        reply: Option<SumReply>,
        activity: SiteActivity,
    ) -> Result<SetupAnswer, StudyError> {
        self.enroll_if_due().await?;
        let request = RegistryMessage::Setup {
            run: self.state.run.clone(),
            index: index as u32,
            call,
            reply,
            activity,
        };
        match self.request(request).await?.0 {
            RegistryMessage::SetupResult(answer)
                if answer.agreed.iter().all(|call| call.check(index).is_ok()) =>
            {
                Ok(answer)
            }
            RegistryMessage::State(state) => self.set_state(state).map(|()| SetupAnswer::default()),
            _ => Err(unexpected()),
        }
    }

    /// Saves a model of this result. Returns false if the transfer breaks, or the server no longer offers the result.
    ///
    /// # Errors
    /// As [`Self::enroll`].
    pub async fn download(
        &mut self,
        result: &RunResult,
        model: ModelChoice,
        path: &Path,
    ) -> Result<bool, StudyError> {
        match self.request(RegistryMessage::FetchModel { result: result.id.clone(), model }).await? {
            (RegistryMessage::Model { payload_bytes }, mut receiver) => {
                save(&mut receiver, payload_bytes, path).await.map_err(StudyError::writing(path))
            }
            _ => Ok(false),
        }
    }

    /// Reports the metrics of this result's models. Returns false if the server no longer offers the result.
    ///
    /// # Errors
    /// As [`Self::enroll`].
    pub async fn report_validations(
        &mut self,
        result: &RunResult,
        validations: Vec<Validation>,
    ) -> Result<bool, StudyError> {
        let request = RegistryMessage::Evaluated { result: result.id.clone(), validations };
        Ok(self.request_state(request).await?.result.as_ref() == Some(result))
    }

    /// Tells the server that this member has the result. The server may exit before its response arrives, so this
    /// gives up after a while.
    pub async fn confirm(&mut self, result: &RunResult) {
        let _ =
            timeout(PATIENCE, self.request(RegistryMessage::HasModel { result: result.id.clone() })).await;
        self.disconnect().await;
    }

    /// Waits until the server can be reached, and updates the [address](Self::address_file).
    ///
    /// # Errors
    /// As [`Self::enroll`].
    pub async fn reach(&mut self) -> Result<(), StudyError> {
        loop {
            match self.connect().await {
                Err(StudyError::Unreachable(reason)) => self.wait_after(&reason).await,
                connected => return connected.map(drop),
            }
        }
    }

    /// Closes the connection to the registry.
    pub async fn disconnect(&mut self) {
        if let Some(route) = self.route.take() {
            route.endpoint.shutdown(FAREWELL).await;
        }
    }

    async fn enroll_if_due(&mut self) -> Result<(), StudyError> {
        if !self.is_in_run || now_s() >= self.renew_at_s {
            self.enroll().await?;
        }
        Ok(())
    }

    fn set_state(&mut self, state: RunState) -> Result<(), StudyError> {
        if state.run != self.state.run {
            // The name becomes part of a path.
            check_name(&state.run).map_err(|_| unexpected())?;
            if self.is_in_run {
                return Err(StudyError::OtherRun(state.run));
            }
            files::write_private(&self.directory.join(RUN_FILE), &state.run)?;
        }
        (self.state, self.is_in_run) = (state, true);
        Ok(())
    }

    async fn request_state(&mut self, request: RegistryMessage) -> Result<&RunState, StudyError> {
        match self.request(request).await? {
            (RegistryMessage::State(state), _) => self.set_state(state).map(|()| &self.state),
            _ => Err(unexpected()),
        }
    }

    async fn request(
        &mut self,
        request: RegistryMessage,
    ) -> Result<(RegistryMessage, FrameReceiver), StudyError> {
        loop {
            match self.try_request(request.clone()).await {
                Err(StudyError::Unreachable(reason)) => self.wait_after(&reason).await,
                response => return response,
            }
        }
    }

    async fn try_request(
        &mut self,
        request: RegistryMessage,
    ) -> Result<(RegistryMessage, FrameReceiver), StudyError> {
        while self.connect().await?.is_of_invitation() && !matches!(request, RegistryMessage::Enroll { .. }) {
            (self.notify)("the certificate is no longer valid; requesting a new one with the invitation");
            Box::pin(self.enroll()).await?;
        }
        let connection = self.connect().await?.connection.clone();
        let exchange = async {
            let (mut sender, mut receiver) = connection.open_stream(Priority::Normal).await.ok()?;
            sender.send(&encode(Body::Registry(request)), []).await.and_then(|()| sender.finish()).ok()?;
            receiver.set_stall_timeout(PATIENCE);
            Some((receive(&mut receiver, HEADER_BYTES_MAX).await?, receiver))
        };
        match timeout(PATIENCE, exchange).await {
            Ok(Some((Body::Registry(response), receiver))) => Ok((response, receiver)),
            Ok(Some((Body::ControlRejected(reason), _))) => {
                Err(StudyError::Rejected(reason.to_string().replace(char::is_control, " ")))
            }
            Ok(Some(_)) => Err(unexpected()),
            // The next attempt to connect tells whether the server is gone or has revoked this member.
            Ok(None) | Err(_) => Err(StudyError::Unreachable(String::new())),
        }
    }

    async fn connect(&mut self) -> Result<&Route, StudyError> {
        if let Some(route) = self.route.take().filter(|route| !route.connection.is_closed()) {
            return Ok(self.route.insert(route));
        }
        let identity = Self::identity_in(&self.invitation, &self.directory)?;
        let route = route::connect(&self.invitation.address, &identity, self.via).await?;
        let is_new = !files::read_small(&self.address_file()).is_ok_and(|known| known == route.address);
        if is_new {
            files::write_private(&self.address_file(), &route.address)?;
        }
        if self.outage.take().is_some_and(|outage| !outage.reported.is_empty()) || is_new {
            let how = if route.address.starts_with(SCHEME) { "through a TCP tunnel" } else { "over UDP" };
            (self.notify)(&format!("connected to {} {how}", self.invitation.address));
        }
        Ok(self.route.insert(route))
    }

    async fn wait_after(&mut self, reason: &str) {
        self.route = None;
        let outage =
            self.outage.get_or_insert_with(|| Outage { since: Instant::now(), reported: BTreeSet::new() });
        if !reason.is_empty()
            && outage.reported.len() < REASONS_MAX
            && outage.reported.insert(reason.to_owned())
        {
            (self.notify)(&format!("waiting for the server: {reason}"));
        }
        sleep(retry_delay(outage.since.elapsed())).await;
    }
}

fn identity_file(invitation: &Invitation, directory: &Path) -> PathBuf {
    directory.join(format!("private/{}.pem", invitation.number))
}

fn unexpected() -> StudyError {
    StudyError::Rejected("the server sent an unexpected response".into())
}

/// Writes a payload to a file, whole or not at all. Returns false if the stream breaks.
async fn save(receiver: &mut FrameReceiver, bytes: u64, path: &Path) -> std::io::Result<bool> {
    let (mut file, mut buffer) = (files::temporary_for(path)?, vec![0; PIECE_BYTES]);
    for start in (0..bytes).step_by(PIECE_BYTES) {
        let piece = &mut buffer[..(bytes - start).min(PIECE_BYTES as u64) as usize];
        if receiver.payload(piece).await.is_err() {
            return Ok(false);
        }
        file.write_all(piece)?;
    }
    files::persist(file, path).map(|()| true)
}
