//! Carries the messages between the scripts and the cores, injects faults, and checks what the servers store.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};

use windlass_common::blob::Blob;
use windlass_common::embedding::Tables;
use windlass_common::ids::{Lineage, RunId, ServerId, ShardId, WorkerId};
use windlass_common::rng::Rng;
use windlass_common::slice_map::SliceMap;
use windlass_common::wire::{Envelope, Report, ShardCommand, StopReason};
use windlass_ps_core::coordinator::{self, CheckpointParts, Coordinator, RestorePoint, RunState};
use windlass_ps_core::node_sums::{self, WorkerChunk};
use windlass_ps_core::shard::{self, Shard, ShardImage};
use windlass_ps_core::store::SharedSlice;
use windlass_ps_core::{SessionId, Time};

use super::client::{Client, Incoming, Mailbox, Observations, Outgoing};
use super::config::{Config, pick, rng};
use super::node_sums::{SumKey, SumTask};
use super::oracle::Oracle;
use super::rows::assert_tables;
use super::{averaging, pushing};
use crate::audit::assert_bitwise_eq;
use crate::sim::EventCounts;
use crate::sim::queue::EventQueue;

/// The arbitrary run ID of the simulation.
const RUN: RunId = RunId(7);
/// The interval at which the coordinator, shards and summing tasks check their timeouts.
const TICK_INTERVAL_US: u64 = 200_000;
/// A run that takes this much virtual time is considered hung.
const HANG_TIMEOUT_US: u64 = 600_000_000;
/// The observer's control session. The servers' sessions follow it, and worker sessions are numbered from 1.
const OBSERVER_SESSION: SessionId = SessionId(1 << 40);
/// The control session ID of server 0. Each other server adds its own ID to it.
const FIRST_SERVER_SESSION: u64 = OBSERVER_SESSION.0 + 1;

#[derive(Debug)]
enum ScriptSimEvent {
    Tick,
    Start(WorkerId),
    ToCoordinator(coordinator::Event),
    ToShard(ShardId, shard::Event<Vec<f32>>),
    ToSums(SumKey, node_sums::Event),
    /// A message for the worker with this control session, or for the summing task with this stream to a
    /// shard.
    ToWorker(SessionId, Incoming),
    ManifestWritten(Box<CheckpointParts>),
}

/// One direction of a stream, in which messages keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Channel {
    Up(SessionId),
    Down(SessionId),
    Commands(ShardId),
    Reports(ShardId),
}

/// A simulated worker process that runs a training script.
struct Process<'a> {
    rank: WorkerId,
    /// The queues through which the script exchanges messages with the simulator.
    mailbox: Rc<RefCell<Mailbox>>,
    /// The running script, as a future that is polled whenever a message arrives.
    script: Pin<Box<dyn Future<Output = ()> + 'a>>,
}

/// The whole state of a simulated run of scripts: its workers, servers and pending events.
pub(super) struct World<'a> {
    config: &'a Config,
    /// The operations of an averaging run, with their expected results.
    oracle: Rc<Oracle>,
    /// The counts and results that all scripts share with the simulator for cross-checking.
    observations: Rc<RefCell<Observations>>,
    /// Whether events are printed as they are handled.
    is_logged: bool,
    rng: Rng,
    /// The virtual time, in microseconds.
    now: u64,
    /// The pending events of the current lineage.
    queue: EventQueue<ScriptSimEvent>,
    /// Each channel's maximum delay, and the arrival time of its last message.
    channels: BTreeMap<Channel, (u64, u64)>,
    coordinator: Coordinator,
    shards: Vec<Shard<Vec<f32>>>,
    /// The tasks that sum workers' chunks within a node, by server, shard and group.
    sums: BTreeMap<SumKey, SumTask>,
    /// The server of a node that has been lost in this lineage.
    lost_node: Option<ServerId>,
    /// The ranges of the flat parameter buffer that each shard owns.
    slice_map: SliceMap,
    /// The worker processes, keyed by control session. `stream_owners` maps every other stream to its
    /// process.
    processes: BTreeMap<SessionId, Process<'a>>,
    /// Maps each stream to its worker's control session, or to itself for a summing task.
    stream_owners: BTreeMap<SessionId, SessionId>,
    /// The saved shard states, by checkpoint number and shard.
    images: BTreeMap<u64, BTreeMap<ShardId, ShardImage>>,
    latest_checkpoint: Option<CheckpointParts>,
    /// The number of worker kills that may still be injected.
    remaining_kills: u32,
    /// The kills in the current lineage of an averaging run. It is `Some(true)` if only workers were killed,
    /// `Some(false)` if a server was killed, and otherwise `None`.
    killed_worker: Option<bool>,
    /// The number of examples in shard 0's push records, including those in a restored checkpoint.
    recorded_examples: u64,
    /// Each shard's final parameter slices and embedding tables.
    results: BTreeMap<ShardId, (Vec<SharedSlice>, Tables)>,
    is_over: bool,
}

impl<'a> World<'a> {
    pub(super) fn new(config: &'a Config, is_logged: bool) -> Self {
        let plan = &config.plan;
        let mut world = Self {
            config,
            oracle: Rc::new(Oracle::new(config)),
            observations: Rc::default(),
            is_logged,
            rng: rng(plan.seed, 2),
            now: 0,
            queue: EventQueue::new(),
            channels: BTreeMap::new(),
            coordinator: Coordinator::new(plan.clone(), Time(0)),
            shards: Vec::new(),
            sums: BTreeMap::new(),
            lost_node: None,
            slice_map: SliceMap::new(
                &plan.layout().expect("it is checked"),
                &plan.placement().expect("it is checked"),
            ),
            processes: BTreeMap::new(),
            stream_owners: BTreeMap::new(),
            images: BTreeMap::new(),
            latest_checkpoint: None,
            remaining_kills: config.kills_max,
            killed_worker: None,
            recorded_examples: 0,
            results: BTreeMap::new(),
            is_over: false,
        };
        world.begin_lineage();
        world
    }

    pub(super) fn simulate(mut self) -> EventCounts {
        while !self.is_over {
            let (at, sim_event) = self.queue.pop().expect("there is always a next tick");
            self.now = at;
            assert!(at < HANG_TIMEOUT_US, "the run hangs: {:?}", self.coordinator.status().blocked);
            if self.is_logged && !matches!(sim_event, ScriptSimEvent::Tick) {
                println!("{:10.6} {:.330}", at as f64 / 1e6, format!("{sim_event:?}"));
            }
            match sim_event {
                ScriptSimEvent::Tick => self.tick(),
                ScriptSimEvent::Start(rank) => self.start(rank),
                ScriptSimEvent::ToCoordinator(event) => self.handle_coordinator_event(event),
                ScriptSimEvent::ToShard(shard, event) => self.handle_shard_event(shard, event),
                ScriptSimEvent::ToSums(key, event) => self.handle_node_sum_event(key, event),
                ScriptSimEvent::ToWorker(control, incoming) => self.receive(control, incoming),
                ScriptSimEvent::ManifestWritten(complete) => {
                    let number = self.latest_checkpoint.insert(*complete).number;
                    self.handle_coordinator_event(coordinator::Event::CheckpointSaved {
                        number,
                        result: Ok(()),
                    });
                }
            }
        }
        self.observations.take().counts
    }

    fn count(&self, what: &'static str) {
        self.observations.borrow_mut().counts.add(what, 1);
    }

    /// Schedules an event at a random time within `within_us`, with no ordering guarantee.
    fn schedule_within(&mut self, within_us: u64, sim_event: ScriptSimEvent) {
        self.queue.push(self.now + self.rng.below(within_us), sim_event);
    }

    fn send(&mut self, channel: Channel, sim_event: ScriptSimEvent) {
        let draw = || (pick(&mut self.rng, &[100, 100, 3000, 40_000]), 0);
        let (delay, last) = self.channels.entry(channel).or_insert_with(draw);
        *last = (self.now + self.rng.below(*delay)).max(*last);
        self.queue.push(*last, sim_event);
    }

    /// Starts the servers from the latest checkpoint, and schedules all scripts to start.
    fn begin_lineage(&mut self) {
        let (plan, lineage) = (&self.config.plan, self.coordinator.lineage());
        let shard = |id| match &self.latest_checkpoint {
            Some(latest) => Shard::restored(plan, RUN, lineage, id, self.images[&latest.number][&id].clone()),
            None => Shard::new(plan, RUN, lineage, id),
        };
        let shards = (0..plan.cluster.shards()).map(ShardId).map(shard);
        self.shards = shards.collect::<Result<_, _>>().expect("the plan is checked");
        let state = self.shards[0].state();
        self.recorded_examples = state.examples.0;
        let observations = &mut *self.observations.borrow_mut();
        (observations.checkpointed_steps, observations.published_examples) = (state.open.0, state.examples.0);
        observations.signals.clear();
        (self.queue, self.sums, self.lost_node) = (EventQueue::new(), BTreeMap::new(), None);
        self.queue.push(self.now, ScriptSimEvent::Tick);
        for server in (0..plan.cluster.servers).map(ServerId) {
            let (session, address, copies) =
                (SessionId(FIRST_SERVER_SESSION + u64::from(server.0)), String::new(), Vec::new());
            let joined = coordinator::Event::ServerJoined { session, server, address, copies };
            self.queue.push(self.now, ScriptSimEvent::ToCoordinator(joined));
        }
        self.queue.push(
            self.now,
            ScriptSimEvent::ToCoordinator(coordinator::Event::WatcherJoined { session: OBSERVER_SESSION }),
        );
        for rank in plan.cluster.worker_ids() {
            self.queue.push(self.now + self.rng.below(300_000), ScriptSimEvent::Start(rank));
        }
    }

    fn roll_back(&mut self, why: &str) {
        let killed_worker =
            self.killed_worker.take().unwrap_or_else(|| panic!("the run rolled back without a fault: {why}"));
        let next = self.images.keys().next_back().map_or(1, |last| last + 1);
        let (restore, start) = match &self.latest_checkpoint {
            None => (RestorePoint::from_scratch(RunState::default(), next), 0),
            Some(CheckpointParts { number, state, .. }) => {
                let images = &self.images[number];
                let states = Vec::from_iter(images.values().map(|image| image.state.clone()));
                (
                    RestorePoint::new(*number, state.clone(), &states, next),
                    averaging::parse_state(&script_state(images)).0,
                )
            }
        };
        let saved = std::mem::replace(&mut self.observations.borrow_mut().checkpointed_operation, start);
        assert!(
            !killed_worker || start >= saved,
            "a rollback to {start} loses the checkpoint of operation {saved}"
        );
        if start > 0 {
            self.count("script restarts in the middle");
        }
        let (plan, lineage) = (self.config.plan.clone(), Lineage(self.coordinator.lineage().0 + 1));
        self.coordinator = Coordinator::restored(plan, lineage, restore, Time(self.now));
        self.results.clear();
        self.begin_lineage();
        // The launcher may report the exits of the old processes after the new ones have started training.
        for (control, Process { rank: worker, .. }) in std::mem::take(&mut self.processes) {
            let (process, exit_reason) = (control.0 as u32, "it was restarted".into());
            self.schedule_within(
                600_000,
                ScriptSimEvent::ToCoordinator(coordinator::Event::WorkerExited {
                    session: OBSERVER_SESSION,
                    worker,
                    process,
                    exit_reason,
                }),
            );
        }
    }

    fn tick(&mut self) {
        self.queue.push(self.now + TICK_INTERVAL_US, ScriptSimEvent::Tick);
        for shard in (0..self.shards.len() as u32).map(ShardId) {
            self.handle_shard_event(shard, shard::Event::Tick);
        }
        for key in Vec::from_iter(self.sums.keys().copied()) {
            self.handle_node_sum_event(key, node_sums::Event::Tick);
        }
        self.handle_coordinator_event(coordinator::Event::Tick);
    }

    fn start(&mut self, rank: WorkerId) {
        let (config, control, mailbox) =
            (self.config, self.observations.borrow_mut().new_session(), Rc::<RefCell<_>>::default());
        let (client, oracle) = (
            Client::join(config, (rank, control), mailbox.clone(), self.observations.clone()),
            self.oracle.clone(),
        );
        let script = Box::pin(async move {
            match config.plan.is_averaging() {
                true => averaging::run(client.await, &oracle).await,
                false => pushing::run(client.await).await,
            }
        });
        self.processes.insert(control, Process { rank, mailbox, script });
        self.deliver(control, None);
    }

    fn receive(&mut self, stream: SessionId, incoming: Incoming) {
        let Some((&key, task)) = self.sums.iter_mut().find(|(_, task)| task.stream == Some(stream)) else {
            return self.deliver(stream, Some(incoming));
        };
        task.receive(incoming).into_iter().for_each(|event| self.handle_node_sum_event(key, event));
    }

    /// Sends a worker's chunk to the server on its node. The chunk may be duplicated, or its stream may
    /// break.
    fn send_summand(&mut self, control: SessionId, key: SumKey, summand: Box<WorkerChunk>) {
        let (session, event) = (summand.session, node_sums::Event::WorkerChunk(summand));
        self.stream_owners.insert(session, control);
        if self.rng.below(1000) < self.config.duplicates_per_mille {
            self.schedule_within(200_000, ScriptSimEvent::ToSums(key, event.clone()));
        }
        let breaks = self.rng.below(1000) < self.config.breaks_per_mille;
        if !breaks || self.rng.below(2) == 0 {
            self.send(Channel::Up(session), ScriptSimEvent::ToSums(key, event));
        }
        if breaks {
            self.send(Channel::Down(session), ScriptSimEvent::ToWorker(control, Incoming::Broken(session)));
        }
    }

    fn handle_node_sum_event(&mut self, key: SumKey, event: node_sums::Event) {
        if self.lost_node == Some(key.server) {
            return;
        }
        let (task, mut effects) = (self.sums.entry(key).or_default(), Vec::new());
        task.core.handle(Time(self.now), event, &mut effects);
        let stream = *task.stream.get_or_insert_with(|| self.observations.borrow_mut().new_session());
        for effect in effects {
            match effect {
                node_sums::Effect::Reply(session, reply) => {
                    let is_faultless = self.config.breaks_per_mille + self.config.duplicates_per_mille == 0
                        && self.config.kills_max == 0;
                    assert!(
                        !is_faultless || matches!(reply, shard::Reply::ChunkResult { .. }),
                        "the node sum {key:?} stalled in a run without faults"
                    );
                    self.reply(session, reply);
                }
                node_sums::Effect::Forward(sum, parts) => {
                    self.count("script node sums");
                    let ((worker, incarnation, _), lineage) = (&sum.chunks[0], self.coordinator.lineage());
                    let from = Envelope {
                        run: RUN,
                        lineage,
                        worker: *worker,
                        incarnation: *incarnation,
                        ..Envelope::default()
                    };
                    let payload = Blob::concat(&Vec::from_iter(parts.iter().map(|part| &part[..])));
                    let request = shard::ScriptRequest {
                        session: stream,
                        from,
                        kind: shard::ScriptRequestKind::NodeSum(sum, payload),
                    };
                    self.request(stream, key.shard, stream, shard::Event::Script(request));
                }
            }
        }
    }

    fn reply(&mut self, session: SessionId, reply: shard::Reply) {
        self.send(
            Channel::Down(session),
            ScriptSimEvent::ToWorker(self.stream_owners[&session], Incoming::Reply(session, reply)),
        );
    }

    /// Delivers a message to a script, runs the script until it waits again, and sends its outgoing messages.
    fn deliver(&mut self, control: SessionId, incoming: Option<Incoming>) {
        let Some(Process { rank, mailbox, script }) = self.processes.get_mut(&control) else { return };
        mailbox.borrow_mut().incoming.extend(incoming);
        let has_ended = script.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
        let (rank, is_training) = (*rank, mailbox.borrow().is_training);
        let outgoing = std::mem::take(&mut mailbox.borrow_mut().outgoing);
        let is_killed = is_training && self.remaining_kills > 0 && self.rng.below(60) == 0;
        let sent =
            if is_killed { self.rng.below(outgoing.len() as u64 + 1) as usize } else { outgoing.len() };
        for outgoing in outgoing.into_iter().take(sent) {
            match outgoing {
                Outgoing::Control(event) => {
                    self.send(Channel::Up(control), ScriptSimEvent::ToCoordinator(event))
                }
                Outgoing::Shard(shard, session, event) => self.request(control, shard, session, event),
                Outgoing::Summand(key, summand) => self.send_summand(control, key, summand),
            }
        }
        if has_ended || is_killed {
            self.processes.remove(&control);
            self.lose_session(control);
        }
        if is_killed {
            self.kill(rank);
        }
        if self.config.requests_checkpoints && self.rng.below(40) == 0 {
            self.schedule_within(
                1000,
                ScriptSimEvent::ToCoordinator(coordinator::Event::CheckpointRequested {
                    session: OBSERVER_SESSION,
                }),
            );
        }
    }

    fn lose_session(&mut self, session: SessionId) {
        let lost = coordinator::Event::SessionLost {
            session,
            reason: "its process has ended".into(),
            is_timeout: false,
        };
        self.send(Channel::Up(session), ScriptSimEvent::ToCoordinator(lost));
    }

    /// Handles a killed worker. In an averaging run, sometimes also kills a server or the worker's whole
    /// node.
    fn kill(&mut self, rank: WorkerId) {
        self.remaining_kills -= 1;
        self.count("script workers killed");
        self.observations.borrow_mut().has_killed = true;
        if !self.config.plan.is_averaging() {
            return self.schedule_within(500_000, ScriptSimEvent::Start(rank));
        }
        let kills_server = self.rng.below(3) == 0;
        self.killed_worker = Some(!kills_server && self.killed_worker != Some(false));
        if let Some((server, workers)) = self.config.plan.summing_server(rank).filter(|_| kills_server) {
            self.count("script nodes lost");
            self.lost_node = Some(server);
            let lost = self.processes.extract_if(.., |_, process| workers.contains(&process.rank));
            for session in Vec::from_iter(lost.map(|(control, _)| control)) {
                self.lose_session(session);
            }
            self.lose_session(SessionId(FIRST_SERVER_SESSION + u64::from(server.0)));
        } else if kills_server {
            self.count("script servers killed");
            let server = self.rng.below(self.config.plan.cluster.servers.into());
            self.lose_session(SessionId(FIRST_SERVER_SESSION + server));
        }
    }

    /// Sends a request to a shard. A `ScriptRequest` may be duplicated, or its stream may break.
    fn request(
        &mut self,
        control: SessionId,
        shard: ShardId,
        session: SessionId,
        event: shard::Event<Vec<f32>>,
    ) {
        self.stream_owners.insert(session, control);
        let shard::Event::Script(request) = &event else {
            return self.send(Channel::Up(session), ScriptSimEvent::ToShard(shard, event));
        };
        let is_fetch = matches!(request.kind, shard::ScriptRequestKind::Fetch(_));
        if !is_fetch && self.rng.below(1000) < self.config.duplicates_per_mille {
            self.count("script duplicates");
            self.schedule_within(
                200_000,
                ScriptSimEvent::ToShard(shard, shard::Event::Script(request.clone())),
            );
        }
        let breaks = self.rng.below(1000) < self.config.breaks_per_mille;
        if !breaks || self.rng.below(2) == 0 {
            self.send(Channel::Up(session), ScriptSimEvent::ToShard(shard, event));
        }
        if breaks {
            self.count("script streams broken");
            self.send(
                Channel::Up(session),
                ScriptSimEvent::ToShard(shard, shard::Event::SessionClosed { session }),
            );
            self.send(Channel::Down(session), ScriptSimEvent::ToWorker(control, Incoming::Broken(session)));
        }
    }

    fn handle_shard_event(&mut self, id: ShardId, event: shard::Event<Vec<f32>>) {
        let begins_training =
            matches!(event, shard::Event::Command(ShardCommand::EnterStage { stage }) if !stage.is_idle());
        let (shard, mut effects) = (&mut self.shards[id.index()], Vec::new());
        shard.handle(Time(self.now), event, &mut effects);
        // A shard may buffer one window of chunks per worker and one of results, both in the world group and
        // in the groups of two.
        let (chunking, workers) = (self.config.chunking, u64::from(self.config.plan.cluster.workers));
        let chunks = 2 * u64::from(chunking.window) * (workers + 1);
        assert!(shard.call_bytes() <= chunks * (4 * chunking.elements as u64 + 200), "{id} buffers too much");
        if begins_training && !self.config.plan.is_averaging() {
            let ShardImage { slices, state, .. } = shard.image();
            assert!(
                slices.iter().all(|slice| slice.optimizer_state.updates == 0),
                "a training stage must start with a reset optimizer"
            );
            assert!(
                state.workers.is_sorted_by(|a, b| a.clock == b.clock),
                "a training stage must start with equal clocks"
            );
        }
        for effect in effects {
            let report = match effect {
                shard::Effect::Reply { session, reply } => {
                    self.reply(session, reply);
                    continue;
                }
                shard::Effect::Replicate => continue,
                shard::Effect::Export { .. } | shard::Effect::ExportRound { .. } => {
                    panic!("this run is not a study")
                }
                shard::Effect::Report(report) => report,
                shard::Effect::Record(record) => {
                    self.recorded_examples += if id == ShardId(0) { record.work } else { 0 };
                    Report::Records(vec![record])
                }
                shard::Effect::SaveImage { checkpoint, image } => {
                    self.images.entry(checkpoint).or_default().insert(id, *image);
                    let report = Report::CheckpointSaved { checkpoint, part: Ok(String::new()) };
                    let disk = pick(&mut self.rng, &[1000, 300_000]);
                    self.schedule_within(
                        disk,
                        ScriptSimEvent::ToCoordinator(coordinator::Event::Report { shard: id, report }),
                    );
                    continue;
                }
                shard::Effect::FinalResult { snapshot, tables, partial } => {
                    self.results.insert(id, (snapshot.parameters().cloned().collect(), tables));
                    Report::Final {
                        version: snapshot.version,
                        examples: snapshot.examples,
                        partial,
                        payload_bytes: 0,
                    }
                }
            };
            self.send(
                Channel::Reports(id),
                ScriptSimEvent::ToCoordinator(coordinator::Event::Report { shard: id, report }),
            );
        }
    }

    fn handle_coordinator_event(&mut self, event: coordinator::Event) {
        let mut effects = Vec::new();
        self.coordinator.handle(Time(self.now), event, &mut effects);
        for effect in effects {
            match effect {
                coordinator::Effect::Command { shard, command } => {
                    self.send(
                        Channel::Commands(shard),
                        ScriptSimEvent::ToShard(shard, shard::Event::Command(command)),
                    );
                }
                coordinator::Effect::Send { session, body } => {
                    let Some(&Process { rank: worker, .. }) = self.processes.get(&session) else { continue };
                    let (lineage, incarnation) =
                        (self.coordinator.lineage(), self.coordinator.incarnation(worker));
                    let envelope = Envelope { run: RUN, lineage, worker, incarnation, ..Envelope::default() };
                    self.send(
                        Channel::Down(session),
                        ScriptSimEvent::ToWorker(session, Incoming::Control(envelope, body)),
                    );
                }
                coordinator::Effect::StepClosed { step, cohort, .. }
                    if self.config.plan.mode.name() == "fedavg" =>
                {
                    assert!(!cohort.is_empty(), "round {step} is abandoned");
                }
                coordinator::Effect::WriteManifest(complete) => {
                    self.check_checkpoint(&complete);
                    self.schedule_within(20_000, ScriptSimEvent::ManifestWritten(complete));
                }
                coordinator::Effect::RollBack { reason, .. } => return self.roll_back(&reason),
                coordinator::Effect::SaveResult => {
                    self.check_result();
                    self.schedule_within(
                        1000,
                        ScriptSimEvent::ToCoordinator(coordinator::Event::ResultSaved(Ok(()))),
                    );
                }
                coordinator::Effect::End(stop) => {
                    assert_eq!(stop, StopReason::Completed);
                    self.is_over = true;
                }
                _ => {}
            }
        }
    }

    /// Assembles the full parameter vector from the slices of every shard.
    fn join_slices(&self, shards: impl Iterator<Item = Vec<SharedSlice>>) -> Vec<f32> {
        let mut parameters = vec![0.0; self.config.tensor_lengths().iter().sum()];
        for (shard, slices) in shards.enumerate() {
            for (cut, slice) in self.slice_map.shard_slices(shard).iter().zip(slices) {
                parameters[cut.flat.clone()].copy_from_slice(&slice);
            }
        }
        parameters
    }

    fn check_checkpoint(&self, CheckpointParts { number, state: run, .. }: &CheckpointParts) {
        self.count("script checkpoints");
        let images = &self.images[number];
        let key = |image: &ShardImage| (image.state.publication, image.state.stage, image.script.total);
        assert!(images.values().is_sorted_by(|a, b| key(a) == key(b)), "checkpoint {number} is torn");
        if !self.config.plan.is_averaging() {
            return;
        }
        let expected = self.oracle.before(averaging::parse_state(&script_state(images)).0);
        let slices =
            images.values().map(|image| image.slices.iter().map(|slice| slice.parameters.clone()).collect());
        assert_bitwise_eq(
            &self.join_slices(slices),
            &expected.parameters,
            &format!("checkpoint {number} and its state"),
        );
        assert_tables(
            images.values().map(|image| &image.tables),
            &expected.tables,
            "the tables of a checkpoint",
        );
        let counts = images.values().map(|image| (image.state.steps(), image.state.examples.0));
        for found in counts.chain([(run.steps, run.examples.0)]) {
            assert_eq!(
                found,
                (expected.steps, expected.examples),
                "the steps and examples of checkpoint {number}"
            );
        }
    }

    fn check_result(&self) {
        let parameters = self.join_slices(self.results.values().map(|(slices, _)| slices.clone()));
        if !self.config.plan.is_averaging() {
            let observations = self.observations.borrow();
            let fetched = observations.results.get(&(self.config.operation_counts.len() - 1));
            assert!(fetched.is_some() || observations.has_killed, "the run ended before its last stage");
            return fetched
                .into_iter()
                .for_each(|fetched| assert_bitwise_eq(&parameters, fetched, "the final model"));
        }
        let (expected, status) =
            (self.oracle.before(self.oracle.operations.len()), self.coordinator.status());
        assert_bitwise_eq(&parameters, &expected.parameters, "the final model");
        assert_tables(self.results.values().map(|(_, tables)| tables), &expected.tables, "the final tables");
        assert_eq!(
            (status.steps, status.examples.0),
            (expected.steps, expected.examples),
            "the final status"
        );
        assert_eq!(self.recorded_examples, expected.examples, "the examples in the records");
    }
}

fn script_state(images: &BTreeMap<ShardId, ShardImage>) -> Vec<u8> {
    images.values().flat_map(|image| image.script.part.iter().copied()).collect()
}
