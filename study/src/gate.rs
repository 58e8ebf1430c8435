//! Accepts the connections of a study over UDP and through tunnels, and admits only the keys in its roster.
//!
//! A gate serves one run. A site's certificate names the run that it was issued for, so a process that is left over
//! from another run cannot open a training connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};
use windlass_common::ids::WorkerId;
use windlass_common::wire::{RunState, STUDY_COMPLETE, Site, SiteActivity};
use windlass_transport::tunnel::{TunnelListener, WebCertificate};
use windlass_transport::{Connection, Endpoint, Incoming, Limits, Role};

use crate::directory::StudyDirectory;
use crate::error::StudyError;
use crate::offer::Offer;
use crate::roster::{Invitee, Line, Roster};
use crate::setup::SetupPool;
use crate::{Notify, now_s, registry};

/// The most connections that one key may have open. A further one replaces the oldest.
pub const CONNECTIONS_PER_KEY_MAX: usize = 8;
/// The time between two readings of the roster, which bounds how long a revoked member stays connected.
const ROSTER_INTERVAL: Duration = Duration::from_millis(500);
/// How long the activity that a member has reported holds. It polls about once a second.
const ACTIVITY_LIFETIME: Duration = Duration::from_secs(10);
/// How long the last responses may take to arrive.
const FAREWELL: Duration = Duration::from_secs(3);

/// How a study's server listens.
#[derive(Debug)]
pub struct GateOptions {
    /// The address of both the UDP socket and the TCP listener.
    pub listen: SocketAddr,
    /// The limits of each.
    pub limits: Limits,
    /// The certificate for the TLS connection around a tunnel, if not the study's own.
    pub web_certificate: Option<WebCertificate>,
    /// How long a site's certificate is valid.
    pub certificate_lifetime: Duration,
    /// Whether sites may enroll only to validate, which requires rounds.
    pub allows_validators: bool,
    /// The calls that the scripts of this run make before they train.
    pub setup: SetupPool,
    /// Reports enrollments and deliveries.
    pub notify: Notify,
}

/// The front of a study's server. Dropping it stops accepting connections.
#[derive(Debug)]
pub struct Gate {
    shared: Arc<Shared>,
    udp: Endpoint,
    training: Endpoint,
    tasks: OnceLock<JoinSet<()>>,
}

/// What the tasks of a gate share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) study: StudyDirectory,
    pub(crate) certificate_lifetime: Duration,
    pub(crate) allows_validators: bool,
    pub(crate) setup: SetupPool,
    pub(crate) notify: Notify,
    pub(crate) plan: watch::Sender<String>,
    pub(crate) run: String,
    pub(crate) run_number: u32,
    pub(crate) offer: watch::Sender<Option<Offer>>,
    best_rounds: watch::Sender<Vec<u64>>,
    roster: watch::Sender<Roster>,
    /// Held from reading the file until the result is published, so that an older roster cannot replace a newer one.
    reading: Mutex<()>,
    activities: Mutex<BTreeMap<WorkerId, (SiteActivity, Instant)>>,
    pub(crate) sites: watch::Sender<Vec<Site>>,
    /// The admitted connections, oldest first.
    connections: Mutex<Vec<Connection>>,
    tunnels: TunnelListener,
    to_training: mpsc::Sender<Connection>,
}

impl Gate {
    /// Opens the ports for the study's current run. Sites that enroll get `plan`.
    ///
    /// # Errors
    /// If the study's files cannot be read, or the address cannot be bound.
    pub fn open(study: StudyDirectory, plan: String, options: GateOptions) -> Result<Self, StudyError> {
        let GateOptions { listen, limits, web_certificate, .. } = options;
        let (identity, roster) = (study.server()?, study.roster()?);
        let udp = Endpoint::bind(listen, &identity, &limits)?;
        let tunnels =
            TunnelListener::bind(udp.local_address().unwrap_or(listen), &identity, &limits, web_certificate)?;
        let (training, to_training) = udp.gated();
        let shared = Arc::new(Shared {
            study,
            certificate_lifetime: options.certificate_lifetime,
            allows_validators: options.allows_validators,
            setup: options.setup,
            notify: options.notify,
            plan: watch::Sender::new(plan),
            run: roster.current_run().to_owned(),
            run_number: roster.run_number(),
            offer: watch::Sender::default(),
            best_rounds: watch::Sender::default(),
            roster: watch::Sender::default(),
            reading: Mutex::default(),
            activities: Mutex::default(),
            sites: watch::Sender::default(),
            connections: Mutex::default(),
            tunnels,
            to_training,
        });
        shared.publish(roster);
        Ok(Self { shared, udp, training, tasks: OnceLock::new() })
    }

    /// Starts admitting connections. For a complete run, [`Self::offer`] does that instead, so that no site takes the
    /// run for one that has been extended.
    pub fn start(&self) {
        self.tasks.get_or_init(|| {
            let mut tasks = JoinSet::new();
            tasks.spawn(accept(self.udp.clone(), Arc::clone(&self.shared)));
            tasks.spawn(accept(self.shared.tunnels.endpoint().clone(), Arc::clone(&self.shared)));
            tasks.spawn(follow_roster(Arc::clone(&self.shared)));
            tasks
        });
    }

    /// The endpoint that accepts the admitted connections for training.
    pub fn training(&self) -> &Endpoint {
        &self.training
    }

    /// The sites that have been invited.
    pub fn sites(&self) -> watch::Receiver<Vec<Site>> {
        self.shared.sites.subscribe()
    }

    /// The calls that the scripts of this run make before they train.
    pub fn setup(&self) -> &SetupPool {
        &self.shared.setup
    }

    /// Replaces the plan that sites get.
    pub fn set_plan(&self, plan: String) {
        self.shared.plan.send_replace(plan);
    }

    /// Sets the [`RunState::best_rounds`] that sites get.
    pub fn best_rounds(&self) -> watch::Sender<Vec<u64>> {
        self.shared.best_rounds.clone()
    }

    /// Ends training, and offers its result.
    pub fn offer(&self, offer: Offer) {
        self.shared.offer.send_replace(Some(offer));
        self.shared.enforce();
        self.start();
    }

    /// The names of the sites that lack the offered result and can still fetch it. A site that has not enrolled counts
    /// only if it was invited at `invited_since` or later, in seconds since 1970.
    pub fn undelivered(&self, invited_since: Option<u64>) -> Vec<String> {
        let result = self.shared.offered_result();
        let is_awaited = |site: &&Invitee| {
            let is_expected = invited_since.is_some_and(|since| site.invited_at.unwrap_or(0) >= since);
            let can_fetch = site.slot.is_some() && !site.is_revoked && site.expires() > now_s();
            (site.enrollment.is_some() || is_expected) && can_fetch && !site.delivered.contains(&result)
        };
        self.shared
            .roster
            .borrow()
            .invitees()
            .iter()
            .filter(is_awaited)
            .map(|site| site.name.clone())
            .collect()
    }

    /// Waits until no site is [undelivered](Self::undelivered), and the last one knows that.
    pub async fn delivered(&self, invited_since: Option<u64>) {
        let mut changes = self.shared.roster.subscribe();
        while !self.undelivered(invited_since).is_empty() {
            let _ = timeout(ROSTER_INTERVAL, changes.changed()).await;
        }
        let open = self.shared.connections.lock().clone();
        let closed = async {
            for connection in open.iter().filter(|connection| matches!(connection.peer(), Role::Worker(_))) {
                connection.closed().await;
            }
        };
        let _ = timeout(FAREWELL, closed).await;
    }

    /// Closes all connections, and tells their peers.
    pub async fn close(self) {
        tokio::join!(self.udp.shutdown(FAREWELL), self.shared.tunnels.endpoint().shutdown(FAREWELL));
    }
}

impl Shared {
    /// The number of the invitation that a connection's peer holds, if the roster still admits it.
    pub(crate) fn invitation_of(&self, connection: &Connection) -> Result<u32, String> {
        self.roster.borrow().admit(connection.peer(), connection.peer_key()).map(|invitee| invitee.number)
    }

    /// The state of the run, as this member sees it.
    pub(crate) fn state(&self, member: WorkerId) -> RunState {
        let is_trainer = self.sites.borrow().iter().any(|site| site.worker == member && site.trains());
        let (offer, result) = (self.offer.borrow().clone(), self.offered_result());
        let has_confirmed = |site: &Invitee| site.slot == Some(member) && site.delivered.contains(&result);
        RunState {
            has_confirmed: self.roster.borrow().invitees().iter().any(has_confirmed),
            is_trainer,
            run: self.run.clone(),
            best_rounds: self.best_rounds.borrow().clone(),
            result: offer.as_ref().map(|offer| offer.result.clone()),
            has_validated: offer.as_ref().is_some_and(|offer| offer.validated_by.contains(&member)),
        }
    }

    /// Appends to the roster, off the runtime's threads.
    pub(crate) async fn change(
        self: &Arc<Self>,
        decide: impl FnOnce(&Roster) -> Result<Vec<Line>, StudyError> + Send + 'static,
    ) -> Result<Roster, StudyError> {
        self.refresh(|study| study.change(decide)).await
    }

    pub(crate) fn set_activity(&self, member: WorkerId, activity: SiteActivity) {
        self.activities.lock().insert(member, (activity, Instant::now()));
    }

    /// The entry of [`Invitee::delivered`] for the result that is being offered.
    fn offered_result(&self) -> (String, String) {
        (
            self.run.clone(),
            self.offer.borrow().as_ref().map(|offer| offer.result.id.clone()).unwrap_or_default(),
        )
    }

    fn activity_of(&self, member: WorkerId) -> SiteActivity {
        match self.activities.lock().get(&member) {
            Some((activity, at)) if at.elapsed() < ACTIVITY_LIFETIME => *activity,
            _ => SiteActivity::default(),
        }
    }

    async fn refresh(
        self: &Arc<Self>,
        read: impl FnOnce(&StudyDirectory) -> Result<Roster, StudyError> + Send + 'static,
    ) -> Result<Roster, StudyError> {
        let shared = Arc::clone(self);
        let reading = spawn_blocking(move || {
            let _reading = shared.reading.lock();
            read(&shared.study).inspect(|roster| shared.publish(roster.clone()))
        });
        reading.await.unwrap_or_else(|_| Err(StudyError::Unreachable("the server is shutting down".into())))
    }

    fn publish(&self, roster: Roster) {
        let sites = roster.sites(|member| self.activity_of(member));
        self.sites.send_if_modified(|known| std::mem::replace(known, sites.clone()) != sites);
        self.roster.send_replace(roster);
        self.enforce();
    }

    /// Closes the connections that would no longer be admitted.
    fn enforce(&self) {
        let mut connections = self.connections.lock();
        connections.retain(|connection| {
            self.check(connection).inspect_err(|reason| connection.deny(reason)).is_ok()
                && !connection.is_closed()
        });
    }

    fn check(&self, connection: &Connection) -> Result<(), String> {
        let (role, is_for_registry) = (connection.peer(), connection.is_for_registry());
        if role != Role::Observer {
            self.invitation_of(connection)?;
        }
        match role {
            _ if is_for_registry => Ok(()),
            Role::Invite(_) => Err("an invitation may only enroll".into()),
            Role::Worker(_) if connection.peer_run() != Some(self.run_number) => {
                Err(StudyError::OtherRun(self.run.clone()).to_string())
            }
            _ if self.offer.borrow().is_some() => Err(STUDY_COMPLETE.into()),
            _ => Ok(()),
        }
    }

    fn add(&self, connection: &Connection) {
        let mut connections = self.connections.lock();
        connections.retain(|open| !open.is_closed());
        connections.push(connection.clone());
        let mut of_key = connections.iter().rev().filter(|open| open.peer_key() == connection.peer_key());
        if let Some(oldest) = of_key.nth(CONNECTIONS_PER_KEY_MAX) {
            oldest.close(0, "this key has too many connections");
        }
    }
}

async fn accept(endpoint: Endpoint, shared: Arc<Shared>) {
    while let Some(incoming) = endpoint.accept().await {
        incoming.spawn(|incoming| admit(incoming, Arc::clone(&shared)));
    }
}

async fn admit(incoming: Incoming, shared: Arc<Shared>) {
    let check = |connection: &Connection| {
        let (role, address) = (connection.peer(), connection.remote_address());
        if role != Role::Observer {
            // An invitation or a revocation may be newer than the last reading of the roster.
            let _reading = shared.reading.lock();
            shared.study.roster().into_iter().for_each(|roster| shared.publish(roster));
        }
        shared.check(connection).inspect_err(|reason| {
            if reason != STUDY_COMPLETE {
                tracing::warn!(%role, %address, reason, "denied a connection");
            }
        })
    };
    let Ok(connection) = incoming.finish_if(check).await else { return };
    shared.add(&connection);
    let _trust = shared.tunnels.trust(connection.remote_address());
    if connection.is_for_registry() {
        registry::serve(&connection, &shared).await;
    } else if shared.to_training.try_send(connection.clone()).is_err() {
        connection.close(0, "the server is busy");
    }
    connection.closed().await;
}

/// Rereads the roster. While it cannot be read, the last valid one applies.
async fn follow_roster(shared: Arc<Shared>) {
    let mut was_valid = true;
    loop {
        sleep(ROSTER_INTERVAL).await;
        let read = shared.refresh(StudyDirectory::roster).await;
        if let (Err(error), true) = (&read, was_valid) {
            tracing::error!(%error, "the members cannot change until the roster is repaired");
        }
        was_valid = read.is_ok();
    }
}
