//! Simulates worker processes, which join, send requests, compute, rejoin and leave as the real client does.

use std::collections::BTreeSet;

use windlass_common::ids::{Incarnation, Lineage, Sequence, ServerId, ShardId, WorkerId};
use windlass_common::wire::{Body, InitialState, Reject, ResumePoint};
use windlass_ps_core::{SessionId, coordinator};

use super::delivery::CloseKind;
use super::network::{ProcessId, StreamKind, UP};
use super::server::{CONNECT_TIMEOUT_US, RECOVERY_CONNECT_TIMEOUT_US};
use super::{SimEvent, World};
use crate::cluster::driver::{Driver, DriverState};
use crate::cluster::links::Message;

/// The maximum number of times that a worker rejoins to retry one request.
const REJOINS_MAX: u32 = 5;
/// The delay before the first rejoin. It grows linearly with each attempt.
const REJOIN_BACKOFF_US: u64 = 100_000;
/// The maximum interval between heartbeats. A worker also sends at least four heartbeats per lease period.
const HEARTBEAT_INTERVAL_US: u64 = 2_000_000;
/// The phase of a worker's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkerPhase {
    /// The worker is not running.
    Off,
    ConnectingToCoordinator,
    /// The worker has asked to join and is waiting for its welcome message.
    Joining,
    /// The worker has been welcomed and is connecting to the other servers.
    ConnectingToServers,
    /// The worker is computing or waiting for replies.
    Working,
    /// The worker has lost a connection and is waiting before it rejoins.
    BackingOff,
    /// The worker has sent its final message.
    Leaving,
}

/// The simulator's state for one worker ID, across restarts of the worker's process.
#[derive(Debug)]
pub(super) struct SimWorkerSlot {
    /// Increases with each process start, so that events for an earlier process are ignored.
    pub(super) generation: u32,
    pub(super) phase: WorkerPhase,
    /// The worker's training state, which exists from when it starts working until it exits.
    pub(super) driver: Option<Driver>,
    /// The index of the control stream to the coordinator.
    pub(super) control: Option<usize>,
    /// The connection to each server, or `None` if it is not established yet.
    pub(super) connections: Vec<Option<usize>>,
    /// The stream to each shard.
    pub(super) streams: Vec<usize>,
    /// The server that hosts each shard's primary.
    pub(super) primaries: Vec<ServerId>,
    /// The resume point, incarnation and lineage that the coordinator last admitted the worker with.
    pub(super) welcome: Option<(ResumePoint, Incarnation, Lineage)>,
    /// Whether the lineage that the worker joined was resumed from replicas.
    pub(super) is_from_replicas: bool,
    /// The reason why the coordinator stopped this worker.
    pub(super) stop_reason: Option<String>,
    /// Whether the coordinator has rejected this incarnation but would admit a new one.
    pub(super) is_evicted: bool,
    /// Whether the worker has been asked to leave.
    pub(super) is_leave_requested: bool,
    /// The number of rejoin attempts for the current request.
    pub(super) rejoins: u32,
    /// The time at which the worker stops trying to connect to the servers that it needs.
    pub(super) connect_deadline: u64,
    /// The number of requests made, which is used to ignore the timeouts of requests that were already
    /// answered.
    pub(super) request_count: u64,
    /// The time of the last message from each shard. `control_received_at` is the same for the coordinator.
    pub(super) shard_received_at: Vec<u64>,
    /// The time of the last message from the coordinator, in microseconds.
    pub(super) control_received_at: u64,
    /// The sequence number of the latest push that this process has sent.
    pub(super) last_push: Option<Sequence>,
    pub(super) computed_steps: u64,
    pub(super) remaining_restarts: u32,
    pub(super) is_restart_scheduled: bool,
    /// Whether the worker left gracefully.
    pub(super) has_left: bool,
}

impl SimWorkerSlot {
    pub(super) fn new(remaining_restarts: u32) -> Self {
        Self {
            generation: 0,
            phase: WorkerPhase::Off,
            driver: None,
            control: None,
            connections: Vec::new(),
            streams: Vec::new(),
            primaries: Vec::new(),
            welcome: None,
            is_from_replicas: false,
            stop_reason: None,
            is_evicted: false,
            is_leave_requested: false,
            rejoins: 0,
            connect_deadline: 0,
            request_count: 0,
            shard_received_at: Vec::new(),
            control_received_at: 0,
            last_push: None,
            computed_steps: 0,
            remaining_restarts,
            is_restart_scheduled: false,
            has_left: false,
        }
    }

    /// Returns whether the process of this generation is still trying to connect to server `to`.
    pub(super) fn is_connecting_to(&self, generation: u32, to: ServerId) -> bool {
        self.generation == generation
            && match self.phase {
                WorkerPhase::ConnectingToCoordinator => to == ServerId(0),
                WorkerPhase::ConnectingToServers => self.connections[to.index()].is_none(),
                _ => false,
            }
    }

    fn is_fully_connected(&self) -> bool {
        self.primaries.iter().all(|server| self.connections[server.index()].is_some())
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.phase == WorkerPhase::Working && self.driver.as_ref().is_some_and(Driver::is_busy)
    }

    /// Returns whether the worker has already trained in this process and is now rejoining.
    pub(super) fn is_rejoining(&self) -> bool {
        let joins = matches!(
            self.phase,
            WorkerPhase::BackingOff
                | WorkerPhase::ConnectingToCoordinator
                | WorkerPhase::Joining
                | WorkerPhase::ConnectingToServers
        );
        joins && self.driver.is_some()
    }

    /// Returns whether the worker has diverged, in which case its final message aborts the whole run.
    pub(super) fn has_diverged(&self) -> bool {
        self.driver.as_ref().is_some_and(|driver| driver.state == DriverState::Diverged)
    }

    /// Describes the worker's phase and what it is waiting for.
    pub(super) fn describe(&self) -> String {
        let driver = self.driver.as_ref().map_or_else(String::new, Driver::describe_wait);
        format!("{:?} {driver}", self.phase)
    }
}

impl World<'_> {
    pub(super) fn worker_slot(&mut self, worker: WorkerId) -> &mut SimWorkerSlot {
        &mut self.worker_slots[worker.index()]
    }

    pub(super) fn start_worker(&mut self, worker: WorkerId) {
        let process_id = ProcessId::Worker(worker);
        self.worker_slot(worker).is_restart_scheduled = false;
        if self.ended_at.is_some() {
            return;
        }
        self.log.note(self.now, || format!("{process_id} starts"));
        self.last_progress_at = self.now;
        let process = self.process_mut(process_id);
        process.is_running = true;
        process.last_pause = (0, 0);
        let slot = self.worker_slot(worker);
        *slot = SimWorkerSlot {
            generation: slot.generation + 1,
            request_count: slot.request_count + 1,
            ..SimWorkerSlot::new(slot.remaining_restarts)
        };
        self.connect_worker(worker);
    }

    /// Returns how long a worker tries to connect to a server.
    fn connect_timeout_us(&self) -> u64 {
        if self.config.survives_server_loss() { RECOVERY_CONNECT_TIMEOUT_US } else { CONNECT_TIMEOUT_US }
    }

    fn connect_worker(&mut self, worker: WorkerId) {
        let process_id = ProcessId::Worker(worker);
        let deadline = self.time_after(process_id, self.connect_timeout_us());
        let servers = self.config.servers as usize;
        let slot = self.worker_slot(worker);
        slot.phase = WorkerPhase::ConnectingToCoordinator;
        slot.control = None;
        slot.stop_reason = None;
        slot.is_evicted = false;
        slot.connections = vec![None; servers];
        slot.streams.clear();
        slot.connect_deadline = deadline;
        let generation = slot.generation;
        self.try_connect(process_id, generation, ServerId(0), false);
    }

    pub(super) fn handle_worker_connected(&mut self, worker: WorkerId, connection: usize) {
        let server = self.net.connections[connection].server;
        self.worker_slot(worker).connections[server.index()] = Some(connection);
        if self.worker_slot(worker).phase == WorkerPhase::ConnectingToCoordinator {
            let control = self.net.open_stream(StreamKind::WorkerControl(worker), Some(connection));
            let session = SessionId(control as u64);
            let now = self.now;
            let slot = self.worker_slot(worker);
            let generation = slot.generation;
            slot.control = Some(control);
            slot.phase = WorkerPhase::Joining;
            slot.control_received_at = now;
            self.start_reply_timer(worker);
            let joined =
                coordinator::Event::WorkerJoined { session, worker, process: generation, is_loading: false };
            self.send(control, UP, Message::Coordinator(joined));
        } else if self.worker_slot(worker).is_fully_connected() {
            self.start_working(worker);
        }
    }

    pub(super) fn handle_worker_control(
        &mut self,
        worker: WorkerId,
        stream: usize,
        body: Body,
        (incarnation, lineage): (Incarnation, Lineage),
    ) {
        let now = self.now;
        let process_id = ProcessId::Worker(worker);
        let slot = self.worker_slot(worker);
        if slot.control != Some(stream) {
            return;
        }
        slot.control_received_at = now;
        match body {
            Body::NotReady { .. } | Body::AssignClients { .. } => {}
            Body::Ping => self.write_heartbeat(worker, stream),
            Body::ControlRejected(Reject::LeaseExpired { .. } | Reject::Stalled { .. }) => {
                slot.is_evicted = true;
                if slot.is_waiting() {
                    self.schedule_rejoin(worker);
                }
            }
            Body::Welcome(welcome) => {
                assert_eq!(slot.phase, WorkerPhase::Joining, "{worker} was welcomed while not joining");
                slot.welcome = Some((welcome.next, incarnation, lineage));
                slot.is_from_replicas = matches!(welcome.initial_state, InitialState::Copies { .. });
                slot.primaries = welcome.placement.iter().map(|replicas| replicas.primary).collect();
                slot.phase = WorkerPhase::ConnectingToServers;
                let generation = slot.generation;
                self.worker_slot(worker).connect_deadline =
                    self.time_after(process_id, self.connect_timeout_us());
                if self.worker_slot(worker).is_fully_connected() {
                    self.start_working(worker);
                    return;
                }
                let primaries: BTreeSet<ServerId> =
                    self.worker_slot(worker).primaries.iter().copied().collect();
                for server in primaries.into_iter().filter(|server| server.0 > 0) {
                    self.try_connect(process_id, generation, server, false);
                }
            }
            Body::Stop(stop) => self.stop_worker(worker, format!("the run has ended: {stop:?}")),
            // Only scripts stop on request.
            Body::Stopping => {}
            Body::ControlRejected(reason) => self.stop_worker(worker, reason.to_string()),
            other => panic!("{worker} received an unexpected control message: {other:?}"),
        }
    }

    fn stop_worker(&mut self, worker: WorkerId, reason: String) {
        let slot = self.worker_slot(worker);
        let notices = slot.phase == WorkerPhase::Joining || slot.is_waiting();
        slot.stop_reason = Some(reason.clone());
        if notices {
            self.exit_process(ProcessId::Worker(worker), reason, false);
        }
    }

    /// Opens the shard streams and starts training, once the worker has connected to every server that it
    /// needs.
    fn start_working(&mut self, worker: WorkerId) {
        let (connections, primaries) =
            (self.worker_slot(worker).connections.clone(), self.worker_slot(worker).primaries.clone());
        let shards = (0..self.config.shards()).map(ShardId);
        let streams: Vec<usize> = shards
            .map(|shard| {
                let server = primaries[shard.index()];
                self.net.open_stream(StreamKind::Shard(worker, shard), connections[server.index()])
            })
            .collect();
        let sessions: Vec<SessionId> = streams.iter().map(|&s| SessionId(s as u64)).collect();
        let slot = &mut self.worker_slots[worker.index()];
        slot.streams = streams;
        slot.phase = WorkerPhase::Working;
        slot.shard_received_at = vec![self.now; sessions.len()];
        if let Some(reason) = slot.stop_reason.take() {
            self.exit_process(ProcessId::Worker(worker), reason, false);
            return;
        }
        let (next, incarnation, lineage) = slot.welcome.expect("the worker has been welcomed");
        let from_copies = slot.is_from_replicas;
        let mut driver = match slot.driver.take() {
            Some(driver) => {
                self.counts.add("joined again", 1);
                self.counts.add("lookups retried", driver.is_looking_up().into());
                if driver.lineage() != lineage {
                    self.counts.add("workers went back", 1);
                }
                driver.reconnect(sessions)
            }
            None => {
                let step_limit = self.config.step_limits.get(worker.index()).copied();
                Driver::new((worker, slot.generation), self.run, &self.plan, sessions, false)
                    .with_step_limit(step_limit)
            }
        };
        let mut driver_requests = Vec::new();
        let lineage_history = self.lineages.get_mut(&lineage).expect("every lineage has a history");
        driver.handle_welcome(
            (next, from_copies),
            incarnation,
            lineage,
            &mut lineage_history.gradients,
            &mut driver_requests,
        );
        slot.driver = Some(driver);
        self.schedule_heartbeat(worker);
        self.perform_driver_requests(worker, driver_requests);
    }

    fn schedule_heartbeat(&mut self, worker: WorkerId) {
        let at = self
            .time_after(ProcessId::Worker(worker), HEARTBEAT_INTERVAL_US.min(self.config.lease_s * 250_000));
        let (generation, control) = (self.worker_slot(worker).generation, self.worker_slot(worker).control);
        self.queue.push(at, SimEvent::Heartbeat { worker, generation, control });
    }

    /// Sends a heartbeat and schedules the next one, if `control` is still the worker's control stream.
    pub(super) fn send_heartbeat(&mut self, worker: WorkerId, generation: u32, control: Option<usize>) {
        let slot = &self.worker_slots[worker.index()];
        let is_at_work = matches!(slot.phase, WorkerPhase::Working | WorkerPhase::BackingOff);
        let (Some(stream), Some(_)) = (control, &slot.driver) else { return };
        if slot.generation == generation && slot.control == control && is_at_work && self.is_open(stream) {
            self.write_heartbeat(worker, stream);
            self.schedule_heartbeat(worker);
        }
    }

    fn write_heartbeat(&mut self, worker: WorkerId, stream: usize) {
        let Some(driver) = &self.worker_slots[worker.index()].driver else { return };
        let (session, step) = (SessionId(stream as u64), driver.step());
        let event =
            coordinator::Event::Heartbeat { session, step, local_steps: 0, traffic: Default::default() };
        self.send(stream, UP, Message::Coordinator(event));
    }

    /// Makes a worker rejoin after a shard rejected it and the coordinator sent no reason in time.
    pub(super) fn handle_rejection_reason_timeout(
        &mut self,
        worker: WorkerId,
        generation: u32,
        request: u64,
    ) {
        let slot = self.worker_slot(worker);
        if slot.generation == generation
            && slot.request_count == request
            && slot.phase == WorkerPhase::Working
        {
            self.schedule_rejoin(worker);
        }
    }

    /// Makes a worker report a local failure, which aborts the whole run. In a federation, only the failed
    /// site exits.
    pub(super) fn abort(&mut self, worker: WorkerId) {
        let slot = self.worker_slot(worker);
        let control = slot.control.filter(|_| slot.phase == WorkerPhase::Working);
        if let Some(control) =
            control.filter(|&c| self.is_open(c) && self.is_running(ProcessId::Worker(worker)))
        {
            let session = Some(SessionId(control as u64));
            let reason = format!("{worker}: the loss is no number");
            self.send(
                control,
                UP,
                Message::Coordinator(coordinator::Event::Abort { session, reason, kind: None }),
            );
            if self.plan.is_federation() {
                self.counts.add("sites failed", 1);
                self.exit_process(ProcessId::Worker(worker), "it has failed".into(), false);
            }
        }
    }

    /// Handles the loss of a worker's connection.
    pub(super) fn handle_worker_connection_lost(&mut self, worker: WorkerId, connection: usize) {
        let slot = self.worker_slot(worker);
        if !slot.connections.contains(&Some(connection)) {
            return;
        }
        let reason = match slot.phase {
            WorkerPhase::Joining | WorkerPhase::ConnectingToServers => {
                "a connection was lost while it joined"
            }
            WorkerPhase::Leaving => "a connection was lost before its last word was heard",
            WorkerPhase::Working if slot.is_waiting() => return self.schedule_rejoin(worker),
            // The worker notices when it makes its next request.
            _ => return,
        };
        self.exit_process(ProcessId::Worker(worker), reason.into(), false);
    }

    /// Schedules a rejoin so that the worker can retry a request that can no longer be answered. After too
    /// many attempts, the worker exits.
    pub(super) fn schedule_rejoin(&mut self, worker: WorkerId) {
        let process_id = ProcessId::Worker(worker);
        let slot = self.worker_slot(worker);
        slot.rejoins += 1;
        if slot.rejoins > REJOINS_MAX {
            self.exit_process(process_id, "its connections broke too often".into(), false);
            return;
        }
        slot.phase = WorkerPhase::BackingOff;
        let (generation, pause) = (slot.generation, REJOIN_BACKOFF_US * u64::from(slot.rejoins));
        let at = self.time_after(process_id, pause);
        self.queue.push(at, SimEvent::Rejoin { worker, generation });
    }

    pub(super) fn rejoin(&mut self, worker: WorkerId, generation: u32) {
        let slot = self.worker_slot(worker);
        if slot.generation != generation || slot.phase != WorkerPhase::BackingOff {
            return;
        }
        for connection in self.worker_slot(worker).connections.clone().into_iter().flatten() {
            self.close_connection(connection, UP, CloseKind::Graceful);
        }
        self.connect_worker(worker);
    }

    /// Restarts a worker's reply timeouts after a pause, because it has not yet read the messages that
    /// arrived in the meantime.
    pub(super) fn handle_worker_resumed(&mut self, process_id: ProcessId) {
        let ProcessId::Worker(worker) = process_id else { return };
        let now = self.now;
        let slot = self.worker_slot(worker);
        slot.control_received_at = now;
        slot.shard_received_at.iter_mut().for_each(|heard| *heard = now);
    }

    pub(super) fn handle_leave_acknowledged(&mut self, worker: WorkerId, generation: u32) {
        if self.worker_slot(worker).generation == generation
            && self.worker_slot(worker).phase == WorkerPhase::Leaving
        {
            let is_success = !self.worker_slot(worker).has_diverged();
            self.exit_process(ProcessId::Worker(worker), "it has left".into(), is_success);
        }
    }

    pub(super) fn handle_leave_timeout(&mut self, worker: WorkerId, generation: u32) {
        if self.worker_slot(worker).generation == generation
            && self.worker_slot(worker).phase == WorkerPhase::Leaving
        {
            self.exit_process(
                ProcessId::Worker(worker),
                "its last word was not heard within 2 s".into(),
                false,
            );
        }
    }

    /// Handles the exit of a worker's process. The launcher may restart it.
    pub(super) fn handle_worker_exit(&mut self, worker: WorkerId, is_success: bool) {
        let (least, most) = self.config.launcher.restart_delay_us;
        let at = self.now + least + self.rng.below(most - least);
        let is_over = self.ended_at.is_some();
        let slot = self.worker_slot(worker);
        slot.phase = WorkerPhase::Off;
        let last_lineage = slot.driver.take().map(|driver| driver.lineage());
        slot.has_left = is_success;
        let generation = slot.generation;
        if self.config.launcher.reports_exits {
            let at = self.now + self.rng.below(50_000);
            self.queue.push(at, SimEvent::Exited { worker, generation });
        }
        // Check whether the lineage that the worker left has been rolled back or is about to be.
        let is_rolled_back = self.is_restoring || last_lineage.is_some_and(|lineage| lineage < self.lineage);
        if is_success && is_rolled_back && !is_over && worker.0 < self.config.workers {
            self.schedule_worker_restart(worker);
        }
        let slot = self.worker_slot(worker);
        if !is_success && slot.remaining_restarts > 0 && !is_over {
            slot.remaining_restarts -= 1;
            slot.is_restart_scheduled = true;
            self.counts.add("restarts", 1);
            self.queue.push(at, SimEvent::Start(ProcessId::Worker(worker)));
        }
    }
}
