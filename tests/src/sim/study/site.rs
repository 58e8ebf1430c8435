//! Simulates a site, which validates each global model, trains on it, pushes the update, and rejoins without
//! a retry limit.

mod requests;

use windlass_common::ids::{ClientId, Incarnation, Lineage, Step, WorkerId};
use windlass_common::plan::Plan;
use windlass_common::wire::{Body, ControlRequest, Reject, SiteKind, Welcome, WorkerReport};
use windlass_ps_core::coordinator::Event;
use windlass_ps_core::{SessionId, shard};
use windlass_worker_core::{self as worker, AckPolicy, Effect, Reply, Work, Worker};

use super::config::{Disconnect, PARAMETER_COUNT, SECOND_US, UpdateFlaw};
use super::network::{Stream, StudySimEvent, ToServer, ToSite};
use super::update::{Update, metrics};
use super::world::World;

/// The delay before a rejected site reconnects.
const REJOIN_DELAY_US: u64 = SECOND_US / 5;

/// A simulated participant in a federated study, across restarts of its process.
#[derive(Debug)]
pub(super) struct Site {
    /// The site's current session with the server, or `None` while it is disconnected.
    pub(super) session: Option<SessionId>,
    /// The lineage and incarnation under which the coordinator admitted the current connection.
    admitted: Option<(Lineage, Incarnation)>,
    /// The number of the latest connection attempt, which supersedes earlier ones. It starts no earlier than
    /// `offline_until`.
    attempt: u64,
    /// The earliest time at which the site may reconnect, in microseconds.
    offline_until: u64,
    /// The total number of epochs in the site's script. A restarted script continues after `epochs_done`.
    epochs: u64,
    epochs_done: u64,
    /// Increases with each restart, so that events for an earlier process are ignored.
    process_number: u32,
    /// The in-memory state that is lost when the site crashes.
    process: Process,
}

/// A site's in-memory state, which is lost when the site crashes.
#[derive(Debug)]
struct Process {
    /// The real worker state machine, which sequences pushes and pulls.
    core: Worker,
    activity: Activity,
    /// The latest global model that the site has received, initially NaN.
    parameters: Vec<f32>,
    /// The update from the latest epoch, retained so that it can be sent again.
    update: Option<Update>,
    /// The latest validation result, which is sent again after rejoining.
    validation: Option<ControlRequest>,
}

/// The phase that a site's script is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    /// The site has not enrolled, has crashed permanently, or was revoked.
    Off,
    Starting,
    /// The site is waiting for a model, for the final result, or for the outcome of its push for step
    /// `pushed`.
    Exchanging {
        pushed: Option<Step>,
    },
    Validating {
        is_final: bool,
    },
    Training,
    /// The site has received the final model and left.
    Left,
}

impl Process {
    fn new(plan: &Plan, activity: Activity) -> Self {
        let core = Worker::new(plan.cluster.shards() as usize, AckPolicy::from_plan(plan));
        Self { core, activity, parameters: vec![f32::NAN; PARAMETER_COUNT], update: None, validation: None }
    }
}

impl Site {
    pub(super) fn new(plan: &Plan, epochs: u64) -> Self {
        Self {
            session: None,
            admitted: None,
            attempt: 0,
            offline_until: 0,
            epochs,
            epochs_done: 0,
            process_number: 0,
            process: Process::new(plan, Activity::Off),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        !matches!(self.process.activity, Activity::Off | Activity::Left)
    }

    pub(super) fn awaits_result(&self) -> bool {
        self.process.core.is_done()
    }

    pub(super) fn forget_connection(&mut self) {
        (self.session, self.admitted) = (None, None);
    }
}

impl World<'_> {
    pub(super) fn enroll(&mut self, site: usize) {
        self.oracle.enroll(site);
        self.restart_process(site, Some(0));
    }

    /// Replaces a site's process with one that starts after the given delay, or never if `after` is `None`.
    pub(super) fn restart_process(&mut self, index: usize, after: Option<u64>) {
        let site = &mut self.sites[index];
        site.process_number += 1;
        site.process = Process::new(&self.plan, after.map_or(Activity::Off, |_| Activity::Starting));
        self.send_roster();
        self.reconnect_after(index, after.unwrap_or_default());
    }

    /// Starts a site's script from the beginning, with enough epochs for any study.
    pub(super) fn rerun_script(&mut self, site: usize) {
        self.sites[site].epochs = u64::MAX;
        if self.oracle.is_enrolled(site) {
            self.restart_process(site, Some(0));
        }
    }

    pub(super) fn return_with_more_epochs(&mut self, site: usize) {
        if self.sites[site].is_running() && self.sites[site].awaits_result() {
            self.counts.add("sites returned with more epochs", 1);
            self.disconnect(site, Disconnect::Closed);
            self.rerun_script(site);
        }
    }

    pub(super) fn reconnect_after(&mut self, index: usize, pause: u64) {
        let site = &mut self.sites[index];
        site.attempt += 1;
        site.offline_until = site.offline_until.max(self.net.now + pause);
        let connect = StudySimEvent::Connect { site: index, attempt: site.attempt };
        self.net.schedule_after(site.offline_until - self.net.now, connect);
    }

    pub(super) fn connect(&mut self, index: usize, attempt: u64) {
        let site = &mut self.sites[index];
        if attempt != site.attempt {
            return;
        }
        match site.process.activity {
            Activity::Validating { is_final } => self.handle_validated(index, is_final),
            Activity::Starting | Activity::Exchanging { .. } if self.server.is_none() => {
                self.reconnect_after(index, SECOND_US);
            }
            Activity::Starting | Activity::Exchanging { .. } => {
                let (session, worker) = (SessionId(self.sessions.len() as u64), WorkerId(index as u32));
                let (process, is_loading) =
                    (site.process_number, site.process.activity == Activity::Starting);
                site.session = Some(session);
                if !site.awaits_result() {
                    self.oracle.joined_to_train(index);
                }
                self.sessions.push(index);
                // The join is delivered without delay, because a real handshake prevents it from overtaking
                // the site's previous join request.
                self.handle_coordinator_event(Event::WorkerJoined { session, worker, process, is_loading });
            }
            // A site rejoins only when it makes its next request.
            Activity::Off | Activity::Training | Activity::Left => {}
        }
    }

    /// Sends a message to the coordinator, unless the site has no connection.
    pub(super) fn send_to_coordinator(&mut self, site: usize, event: impl FnOnce(SessionId) -> Event) {
        if let Some(session) = self.sites[site].session {
            self.send_to_server(Stream::Up(session, None), ToServer::Coordinator(event(session)));
        }
    }

    pub(super) fn receive(&mut self, site: usize, session: SessionId, message: ToSite) {
        if self.sites[site].session != Some(session) {
            return;
        }
        match message {
            ToSite::Reply(shard, reply) => self.handle_shard_reply(site, shard.index(), reply),
            ToSite::Control(body, lineage, incarnation) => match *body {
                Body::Welcome(welcome) => self.handle_welcome(site, &welcome, (lineage, incarnation)),
                Body::Answer { number, .. } => match self.sites[site].process.activity {
                    Activity::Validating { is_final } if number == 1 => self.handle_validated(site, is_final),
                    _ => {}
                },
                Body::ControlRejected(Reject::Revoked) => {
                    self.disconnect(site, Disconnect::Closed);
                    self.restart_process(site, None);
                }
                Body::ControlRejected(reason) => self.handle_rejection(site, &reason),
                _ => {}
            },
        }
    }

    fn handle_rejection(&mut self, site: usize, reason: &Reject) {
        use Reject::{Ended, LeaseExpired, NotAdmitted, StaleIncarnation, Stalled};
        match reason {
            // The coordinator is about to give the reason.
            StaleIncarnation { .. } | NotAdmitted { .. } => {}
            Ended | LeaseExpired { .. } | Stalled { .. } => {
                self.disconnect(site, Disconnect::Closed);
                self.reconnect_after(site, REJOIN_DELAY_US);
            }
            _ => panic!("site {site} fails: {reason}"),
        }
    }

    fn handle_welcome(&mut self, index: usize, welcome: &Welcome, admitted: (Lineage, Incarnation)) {
        assert_eq!(welcome.validates_only, self.config.sites[index].kind == SiteKind::Validator);
        let (site, mut effects) = (&mut self.sites[index], Vec::new());
        site.admitted = Some(admitted);
        let event = worker::Event::Admitted { lineage: admitted.0, next: welcome.next, from_replicas: false };
        site.process.core.handle(event, &mut effects);
        if site.process.activity == Activity::Starting {
            self.send_to_coordinator(index, |session| Event::WorkerLoaded { session });
            return self.request(index, worker::Event::Pull);
        }
        if let Some(question) = site.process.validation.clone() {
            self.send_to_coordinator(index, |session| Event::WorkerRequest { session, number: 0, question });
        }
        if self.sites[index].process.core.is_done() {
            self.send_to_coordinator(index, |session| Event::WorkerDone { session });
        }
        self.perform_site_effects(index, effects);
    }

    fn request(&mut self, index: usize, event: worker::Event) {
        let (process, mut effects) = (&mut self.sites[index].process, Vec::new());
        let pushed = matches!(event, worker::Event::Push { .. }).then(|| process.core.step());
        process.activity = Activity::Exchanging { pushed };
        process.core.handle(event, &mut effects);
        match self.sites[index].session {
            Some(_) => self.perform_site_effects(index, effects),
            None => self.reconnect_after(index, 0),
        }
    }

    fn handle_shard_reply(&mut self, index: usize, shard: usize, reply: shard::Reply) {
        let process = &mut self.sites[index].process;
        let reply = match reply {
            shard::Reply::Held { sequence, has_new_clients, .. } => Reply::Held { sequence, has_new_clients },
            shard::Reply::Settled { sequence, outcome } => Reply::Settled { sequence, outcome },
            shard::Reply::Finished { .. } => Reply::Finished,
            shard::Reply::Parameters { step, snapshot, have, clients, .. } => {
                for (part, elements) in snapshot.changed_since(have, &[]) {
                    let slice = self.slice_map.shard_slices(shard).iter().find(|slice| slice.part == part);
                    let range = slice.expect("a shard sends its own slices").flat.clone();
                    process.parameters[range].copy_from_slice(&elements);
                }
                Reply::Parameters { step, version: snapshot.version, clients }
            }
            shard::Reply::CollectResiduals { checkpoint, next, all } => {
                Reply::CollectResiduals { checkpoint, next, all }
            }
            shard::Reply::Rejected { reason, .. } => return self.handle_rejection(index, &reason),
            other => panic!("site {index} received an unexpected reply: {other:?}"),
        };
        let mut effects = Vec::new();
        process.core.handle(worker::Event::Reply { shard, reply }, &mut effects);
        self.perform_site_effects(index, effects);
    }

    fn perform_site_effects(&mut self, index: usize, effects: Vec<Effect>) {
        for effect in effects {
            let Process { core, activity, parameters, .. } = &self.sites[index].process;
            match effect {
                Effect::Send { shard, push, pull } => self.send_request(index, shard, (push, pull)),
                Effect::SendResiduals { shard, checkpoint, as_of, .. } => {
                    self.send_residuals(index, shard, checkpoint, as_of)
                }
                Effect::Ready { step } if *activity == (Activity::Exchanging { pushed: Some(step) }) => {
                    self.counts.add("updates sent again", 1);
                    self.sites[index].process.core.repeat_push();
                    self.push(index);
                }
                Effect::Ready { .. } => self.validate(index, false),
                Effect::Finished if core.is_done() => {
                    assert_eq!(parameters, self.oracle.model(), "the final model of site {index}");
                    self.validate(index, true);
                }
                Effect::Finished => {
                    assert!(self.oracle.may_end(), "site {index} is told to stop before the study's end");
                    self.ask_for_result(index);
                }
                _ => {}
            }
        }
    }

    fn validate(&mut self, index: usize, is_final: bool) {
        let process = &mut self.sites[index].process;
        let version = match AckPolicy::from_plan(&self.plan) {
            AckPolicy::HeldInRound => process.core.step().0,
            _ => process.core.version().unwrap_or_default().0,
        };
        let round = (!is_final).then_some(version);
        let metrics = metrics(index, round, &process.parameters);
        let question = ControlRequest::Validated {
            round,
            examples: self.config.sites[index].examples.into(),
            metrics,
            coverage: None,
        };
        (process.activity, process.validation) = (Activity::Validating { is_final }, Some(question.clone()));
        self.send_to_coordinator(index, |session| Event::WorkerRequest { session, number: 1, question });
    }

    /// Continues after the coordinator has recorded a validation, or the connection has broken.
    fn handle_validated(&mut self, index: usize, is_final: bool) {
        let (site, config) = (&mut self.sites[index], &self.config.sites[index]);
        let (client, step) = (ClientId(index as u32), site.process.core.step());
        if is_final {
            site.process.activity = Activity::Left;
            let report = WorkerReport { finished: true, ..WorkerReport::default() };
            self.send_to_coordinator(index, |session| Event::WorkerLeft { session, report });
            self.disconnect(index, Disconnect::Closed);
            self.send_roster();
        } else if config.kind == SiteKind::Validator {
            self.send_to_coordinator(index, |session| Event::ClientDropped { session, client, step });
            self.request(index, worker::Event::Pull);
        } else if site.epochs_done < site.epochs {
            site.process.activity = Activity::Training;
            let duration = config.epoch_us / 2 + self.net.rng.below(config.epoch_us / 2);
            self.net.schedule_after(
                duration,
                StudySimEvent::Trained { site: index, process: site.process_number },
            );
        } else {
            self.oracle.ran_out_of_epochs(index);
            if let Some(delay_us) = config.returns_after_us {
                self.net.schedule_after(delay_us, StudySimEvent::Return(index));
            }
            self.ask_for_result(index);
        }
    }

    fn ask_for_result(&mut self, site: usize) {
        self.send_to_coordinator(site, |session| Event::WorkerDone { session });
        self.request(site, worker::Event::PullFinal);
    }

    pub(super) fn handle_trained(&mut self, index: usize, process: u32) {
        let (site, config) = (&mut self.sites[index], &self.config.sites[index]);
        if site.process_number != process {
            return;
        }
        let flaw = config.flaw.as_ref().filter(|(_, epochs)| epochs.contains(&site.epochs_done));
        let flaw = flaw.map(|(flaw, _)| *flaw);
        site.epochs_done += 1;
        site.process.update = Some(Update::random(&mut self.net.rng, flaw, &site.process.parameters));
        if flaw == Some(UpdateFlaw::DiscardedNan) {
            let (client, step) = (ClientId(index as u32), site.process.core.step());
            self.send_to_coordinator(index, |session| Event::NonFiniteUpdate { session, client, step });
            return self.request(index, worker::Event::Pull);
        }
        self.push(index);
    }

    fn push(&mut self, site: usize) {
        let examples = self.config.sites[site].examples;
        let work = Work { client: ClientId(site as u32), examples, work: examples.into(), loss: 1.0 };
        self.request(site, worker::Event::Push { work, pull: true });
    }
}
