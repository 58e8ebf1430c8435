//! Runs a whole cluster deterministically in one thread, using the real cores, in-memory messages and virtual
//! time.
//!
//! A [`Config`] describes a run, and [`run`] simulates it to the end and returns a `Run` with the history of
//! every shard. Each link delivers its messages in order, and a single seed decides how the links interleave.
//!
//! Faults are injected here and never in the cores. To add a kind of fault, add a field to [`Config`] and a
//! branch between the delivery of a message and its handling.

mod config;
pub(crate) mod driver;
mod faults;
mod history;
pub(crate) mod links;
mod push_contents;
mod recorded_image;
pub(crate) mod result;

use std::collections::{BTreeMap, VecDeque};

use windlass_common::exit::FailureKind;
use windlass_common::ids::{Incarnation, Lineage, RunId, ServerId, ShardId, Step, WorkerId};
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::Plan;
use windlass_common::wire::{
    self, Body, ClientTask, Report, SettledPushRecord, ShardCommand, StopReason, Traffic, WorkerReport,
};
use windlass_ps_core::coordinator::{self, Coordinator};
use windlass_ps_core::shard::{self, Shard};
use windlass_ps_core::store::Snapshot;
use windlass_ps_core::{SessionId, Time};

pub use config::{
    Config, JOIN_TIMEOUT_S, REJOIN_TIMEOUT_S, WorkerFault, constant_schedule, fedavg, local_work, pull_codecs,
};
pub use driver::{PushedRows, RecordedPush, RecordedPushes};
pub(crate) use history::RecordedLookup;
pub use history::{History, HistoryEntry, RecordedRequest, RestoreSource, ShardAnswer};
pub use links::{Link, LinkSpeeds, Node};
pub use push_contents::PushContents;
pub use recorded_image::RecordedImage;
pub use result::Run;

use crate::problem::Problem;
use driver::{Driver, DriverRequest, DriverState};
use links::{Links, Message};

/// The maximum number of message deliveries in a run. A run that needs more is considered stuck.
pub const DELIVERIES_MAX: u64 = 1_000_000;
/// The virtual time that each delivery takes.
const DELIVERY_TIME_US: u64 = 1000;
/// The number of deliveries between coordinator ticks. The interval between shard ticks is four times as
/// long.
const DELIVERIES_PER_TICK: u64 = 250;

/// Simulates a run to its end.
///
/// # Panics
/// Panics if the run cannot end or violates an invariant. A line that shows how to replay the run is also
/// printed.
pub fn run(config: &Config, problem: &dyn Problem) -> Run {
    let _replay = ReplayHintGuard(config, problem);
    let mut cluster = Cluster::new(config, problem);
    cluster.simulate();
    cluster.into_run()
}

/// Prints the seed, configuration and problem on a panic, so that the failed run can be replayed.
struct ReplayHintGuard<'a>(&'a Config, &'a dyn Problem);

impl Drop for ReplayHintGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut problem = format!("{:?}", self.1);
            problem.truncate(80);
            eprintln!(
                "{}={} replays this: {:?} on {problem}",
                crate::seeds::SEED_ENV_VAR,
                self.0.seed,
                self.0
            );
        }
    }
}

/// The cluster's state for one worker ID, across restarts of the worker's process.
#[derive(Debug)]
struct WorkerSlot {
    /// The number of times that the worker has restarted or reconnected.
    process_number: u32,
    /// The running worker, or `None` while it is dead or disconnected.
    driver: Option<Driver>,
    /// The state of a worker that has lost its connections, retained until it reconnects.
    disconnected_driver: Option<Driver>,
    /// The worker's control session with the coordinator.
    session: SessionId,
}

/// The coordinator, shards, workers and links of one in-memory run.
#[derive(Debug)]
struct Cluster<'a> {
    config: &'a Config,
    /// The synthetic model and data from which workers compute gradients.
    problem: &'a dyn Problem,
    plan: Plan,
    /// The range of each model variable in the flat parameter buffer.
    layout: Layout,
    /// The assignment of parameter slices to shards.
    placement: Placement,
    run: RunId,
    now: Time,
    /// The number of messages delivered so far.
    deliveries: u64,
    /// The number of worker processes killed so far.
    deaths: u64,
    /// The number of times that a worker has been disconnected.
    connection_losses: u64,
    links: Links,
    coordinator: Coordinator,
    shards: Vec<Shard<PushContents>>,
    /// The recorded inputs and outputs of each shard.
    histories: Vec<History>,
    /// Each shard's records that have not yet been reported to the coordinator.
    unreported: Vec<Vec<SettledPushRecord>>,
    /// Each worker's current process and control session.
    worker_slots: BTreeMap<WorkerId, WorkerSlot>,
    /// The link that carries the replies of each session.
    sessions: BTreeMap<SessionId, Link>,
    next_session: u64,
    /// The worker kills that have not been injected yet.
    kills: Vec<WorkerFault>,
    /// The worker disconnections that have not been injected yet.
    disconnects: Vec<WorkerFault>,
    /// The delivery counts at which dead workers restart and disconnected workers rejoin.
    restarts: Vec<(u64, WorkerId)>,
    /// Every pushed gradient, by worker, incarnation and sequence number.
    gradients: RecordedPushes,
    /// Each round that the coordinator opened, with its assignment of clients to workers.
    opened_rounds: Vec<(Step, Vec<ClientTask>)>,
    /// Each step that the coordinator closed, with the pushes in its cohort.
    closed_steps: Vec<(Step, Vec<wire::CohortEntry>)>,
    /// Each shard's final parameters, and the number of pushes that only other shards applied.
    results: BTreeMap<ShardId, (Snapshot, u64)>,
    /// Why the run ended, or `None` while it is in progress.
    stop: Option<StopReason>,
}

impl<'a> Cluster<'a> {
    fn new(config: &'a Config, problem: &'a dyn Problem) -> Self {
        let plan = config.plan(problem);
        let run = RunId(7);
        let shard =
            |id| Shard::new(&plan, run, Lineage(0), ShardId(id)).expect("a checked plan can be placed");
        let shards: Vec<_> = (0..config.shards).map(shard).collect();
        Self {
            config,
            problem,
            layout: plan.layout().expect("a checked plan has a layout"),
            placement: plan.placement().expect("a checked plan can be placed"),
            run,
            now: Time(1_000_000_000),
            deliveries: 0,
            deaths: 0,
            connection_losses: 0,
            links: Links::new(config.seed, config.link_speeds),
            coordinator: Coordinator::new(plan.clone(), Time(1_000_000_000)),
            histories: vec![History::default(); shards.len()],
            unreported: vec![Vec::new(); shards.len()],
            shards,
            worker_slots: BTreeMap::new(),
            sessions: BTreeMap::new(),
            next_session: 0,
            kills: config.kills.clone(),
            disconnects: config.disconnects.clone(),
            restarts: Vec::new(),
            gradients: RecordedPushes::new(),
            opened_rounds: Vec::new(),
            closed_steps: Vec::new(),
            results: BTreeMap::new(),
            stop: None,
            plan,
        }
    }

    fn simulate(&mut self) {
        for server in (0..self.plan.cluster.servers).map(ServerId) {
            let node = Node::Server(server);
            let session = self.open_session(Node::Coordinator, node);
            let (address, copies) = (format!("{server}"), Vec::new());
            let joined = coordinator::Event::ServerJoined { session, server, address, copies };
            self.send_to_coordinator(node, joined);
        }
        for worker in self.plan.cluster.worker_ids() {
            self.start_worker(worker);
        }
        while self.stop.is_none() {
            assert!(self.deliveries < DELIVERIES_MAX, "the run does not end: {}", self.describe_waits());
            self.inject_due_faults();
            match self.links.deliver() {
                Some((link, message)) => self.handle(link, message),
                None => self.advance_when_idle(),
            }
        }
    }

    /// Starts, restarts or reconnects a worker.
    fn start_worker(&mut self, worker: WorkerId) {
        let slot = self.worker_slots.remove(&worker);
        let process_number = slot.as_ref().map_or(0, |slot| slot.process_number + 1);
        let node = Node::Worker(worker, process_number);
        let shards = 0..self.config.shards;
        let sessions: Vec<_> =
            shards.map(|shard| self.open_session(Node::Shard(ShardId(shard)), node)).collect();
        let session = self.open_session(Node::Coordinator, node);
        let silent = self.config.silent_workers.contains(&worker);
        let driver = match slot.and_then(|slot| slot.disconnected_driver) {
            Some(away) => away.reconnect(sessions),
            None => Driver::new((worker, process_number), self.run, &self.plan, sessions, silent),
        };
        self.worker_slots.insert(
            worker,
            WorkerSlot { process_number, driver: Some(driver), disconnected_driver: None, session },
        );
        self.send_to_coordinator(
            node,
            coordinator::Event::WorkerJoined { session, worker, process: 0, is_loading: false },
        );
    }

    /// Opens a session whose replies are sent from node `from` to node `to`.
    fn open_session(&mut self, from: Node, to: Node) -> SessionId {
        let session = SessionId(self.next_session);
        self.next_session += 1;
        self.sessions.insert(session, Link { from, to });
        session
    }

    fn handle(&mut self, link: Link, message: Message) {
        self.deliveries += 1;
        self.now.0 += DELIVERY_TIME_US;
        match (link.to, message) {
            (Node::Coordinator, Message::Coordinator(event)) => self.deliver_to_coordinator(event),
            (Node::Shard(shard), Message::Shard(event)) => self.deliver_to_shard(shard, event),
            // Messages to a dead process are dropped.
            (node @ Node::Worker(..), _) if !self.is_alive(node) => {}
            (Node::Worker(worker, _), message) => self.deliver_to_worker(worker, link, message),
            // A server node only joins, so it ignores control messages.
            (Node::Server(_), Message::Control(..)) => {}
            (to, message) => panic!("{to:?} received an unexpected message: {message:?}"),
        }
        if self.coordinator.deadline().is_some_and(|deadline| self.now >= deadline) {
            self.deliver_to_coordinator(coordinator::Event::Tick);
        }
        if self.deliveries.is_multiple_of(DELIVERIES_PER_TICK) {
            self.report_records();
            self.deliver_to_coordinator(coordinator::Event::Tick);
            if self.deliveries.is_multiple_of(4 * DELIVERIES_PER_TICK) {
                (0..self.config.shards)
                    .for_each(|shard| self.deliver_to_shard(ShardId(shard), shard::Event::Tick));
            }
        }
    }

    fn deliver_to_worker(&mut self, worker: WorkerId, link: Link, message: Message) {
        let node = link.to;
        let Some(driver) = self.worker_slots.get_mut(&worker).and_then(|slot| slot.driver.as_mut()) else {
            return;
        };
        let mut requests = Vec::new();
        match (link.from, message) {
            (Node::Shard(shard), Message::Reply(reply)) => {
                driver.handle_reply(shard, reply, &mut self.gradients, &mut requests);
            }
            (_, Message::Control(Body::Ping, ..)) => {
                let (step, traffic) = (driver.step(), Traffic::default());
                let session = self.worker_slots[&worker].session;
                let heartbeat = coordinator::Event::Heartbeat { session, step, local_steps: 0, traffic };
                return self.send_to_coordinator(node, heartbeat);
            }
            (_, Message::Control(body, incarnation, _)) => {
                driver.handle_control(body, incarnation, &mut self.gradients, &mut requests);
            }
            (from, message) => panic!("{worker} received an unexpected {message:?} from {from:?}"),
        }
        if driver.state == DriverState::Superseded {
            self.restarts.push((self.deliveries, worker));
            self.kill(worker);
            return;
        }
        let mut requests = VecDeque::from(requests);
        while let Some(driver_request) = requests.pop_front() {
            match driver_request {
                DriverRequest::Compute => {
                    let Some(driver) =
                        self.worker_slots.get_mut(&worker).and_then(|slot| slot.driver.as_mut())
                    else {
                        return;
                    };
                    let mut further = Vec::new();
                    driver.compute(self.problem, &mut self.gradients, &mut further);
                    requests.extend(further);
                }
                DriverRequest::GradientDiscarded => {}
                DriverRequest::Lookup(..) => panic!("this run has no embedding tables"),
                DriverRequest::SendResiduals(shard, residuals) => {
                    panic!("{worker} sent residuals to {shard} outside a checkpoint: {residuals:?}")
                }
                DriverRequest::Send(shard, request) => {
                    let link = Link { from: node, to: Node::Shard(shard) };
                    self.links.send(link, Message::Shard(shard::Event::Request(request)));
                }
                DriverRequest::ClientDropped(client, step) => {
                    let session = self.worker_slots[&worker].session;
                    self.send_to_coordinator(
                        node,
                        coordinator::Event::ClientDropped { session, client, step },
                    );
                }
                DriverRequest::Done => {
                    let session = self.worker_slots[&worker].session;
                    self.send_to_coordinator(node, coordinator::Event::WorkerDone { session });
                }
                DriverRequest::Leave { steps } => {
                    let session = self.worker_slots[&worker].session;
                    let report = WorkerReport { finished: true, steps, ..WorkerReport::default() };
                    self.send_to_coordinator(node, coordinator::Event::WorkerLeft { session, report });
                }
                DriverRequest::Abort { reason } => {
                    let session = Some(self.worker_slots[&worker].session);
                    let kind = Some(FailureKind::Diverged);
                    self.send_to_coordinator(node, coordinator::Event::Abort { session, reason, kind });
                }
            }
        }
    }

    fn deliver_to_shard(&mut self, id: ShardId, event: shard::Event<PushContents>) {
        let mut effects = Vec::new();
        self.histories[id.index()].begin_event(&event);
        self.shards[id.index()].handle(self.now, event, &mut effects);
        let latest = self.shards[id.index()].snapshot().version;
        self.histories[id.index()].end_event(self.now, &effects, latest);
        for effect in effects {
            match effect {
                shard::Effect::Record(record) => self.unreported[id.index()].push(record),
                shard::Effect::Reply { reply: shard::Reply::Held { .. }, .. }
                    if !self.shards[id.index()].needs_receipts() => {}
                shard::Effect::Reply { session, reply } => {
                    self.links.send(self.sessions[&session], Message::Reply(reply));
                }
                shard::Effect::Report(report) => self.report(id, report),
                shard::Effect::Replicate => panic!("{id} tried to replicate, but the plan has no standbys"),
                shard::Effect::Export { .. } | shard::Effect::ExportRound { .. } => {
                    panic!("this run is not a study")
                }
                shard::Effect::SaveImage { .. } => {
                    panic!("{id} took a checkpoint that was not requested")
                }
                shard::Effect::FinalResult { snapshot, partial, .. } => {
                    let (version, examples) = (snapshot.version, snapshot.examples);
                    let payload_bytes = self.placement.values_of(id) * 4;
                    self.results.insert(id, (snapshot, partial));
                    self.report(id, Report::Final { version, examples, partial, payload_bytes });
                }
            }
        }
    }

    fn is_alive(&self, node: Node) -> bool {
        let Node::Worker(worker, process_number) = node else { return true };
        self.worker_slots
            .get(&worker)
            .is_some_and(|slot| slot.process_number == process_number && slot.driver.is_some())
    }

    fn report(&mut self, shard: ShardId, report: Report) {
        self.send_to_coordinator(Node::Shard(shard), coordinator::Event::Report { shard, report });
    }

    fn report_records(&mut self) {
        for shard in (0..self.config.shards).map(ShardId) {
            let records = std::mem::take(&mut self.unreported[shard.index()]);
            if !records.is_empty() {
                self.report(shard, Report::Records(records));
            }
        }
    }

    fn send_to_coordinator(&mut self, from: Node, event: coordinator::Event) {
        self.links.send(Link { from, to: Node::Coordinator }, Message::Coordinator(event));
    }

    fn deliver_to_coordinator(&mut self, event: coordinator::Event) {
        let mut effects = Vec::new();
        self.coordinator.handle(self.now, event, &mut effects);
        for effect in effects {
            match effect {
                coordinator::Effect::Command { shard, command } => {
                    if let (ShardId(0), ShardCommand::Close { step, cohort }) = (shard, &command) {
                        self.closed_steps.push((*step, cohort.clone()));
                    }
                    let link = Link { from: Node::Coordinator, to: Node::Shard(shard) };
                    self.links.send(link, Message::Shard(shard::Event::Command(command)));
                }
                coordinator::Effect::Send { session, body } => self.send(session, body),
                coordinator::Effect::RoundOpened { step, tasks } => self.opened_rounds.push((step, tasks)),
                coordinator::Effect::Metrics { .. }
                | coordinator::Effect::WorkerEvent { .. }
                | coordinator::Effect::MembersChanged { .. }
                | coordinator::Effect::TasksReassigned { .. }
                | coordinator::Effect::Started
                | coordinator::Effect::ClientDropped { .. }
                | coordinator::Effect::StepClosed { .. } => {}
                coordinator::Effect::SaveResult => {
                    self.send_to_coordinator(Node::Coordinator, coordinator::Event::ResultSaved(Ok(())));
                }
                other @ (coordinator::Effect::CheckpointCut { .. }
                | coordinator::Effect::WriteManifest(_)
                | coordinator::Effect::Checkpointed { .. }
                | coordinator::Effect::RestartWithPlan(_)
                | coordinator::Effect::RollBack { .. }
                | coordinator::Effect::SavePlacement(_)
                | coordinator::Effect::StandbySynced { .. }) => {
                    panic!("unexpected effect in a run without checkpoints or standbys: {other:?}")
                }
                other @ (coordinator::Effect::UpdateRejected { .. }
                | coordinator::Effect::SitesChanged(_)
                | coordinator::Effect::SiteValidation { .. }
                | coordinator::Effect::ValidationSummary { .. }
                | coordinator::Effect::Aggregate { .. }
                | coordinator::Effect::Readiness(_)) => {
                    panic!("this run is not a study, and its updates are valid: {other:?}")
                }
                coordinator::Effect::End(stop) => {
                    assert_eq!(self.stop, None, "the run ended twice");
                    self.stop = Some(stop);
                }
            }
        }
    }

    fn send(&mut self, session: SessionId, body: Body) {
        let link = self.sessions[&session];
        let incarnation = match link.to {
            // Messages to a dead process are dropped.
            node if !self.is_alive(node) => return,
            Node::Worker(worker, _) => self.coordinator.incarnation(worker),
            _ => Incarnation(0),
        };
        self.links.send(link, Message::Control(body, incarnation, Lineage(0)));
    }
}
