//! A deterministic simulator that runs the real cores on a virtual clock, with a seeded network and faults in
//! every role.
//!
//! A [`Config`] describes a run and its faults, and [`Config::random`] generates one from a seed.
//! [`simulate`] runs it until every process has exited and returns a `SimOutcome`. The same configuration
//! always produces the same run.
//!
//! `World` holds the processes, the network, the disk and the event queue. It models the I/O shells around
//! the cores, which connect, rejoin, time out and leave. [`crate::check`] defines the invariants that every
//! run must satisfy.

mod config;
mod coordinator_effects;
mod delivery;
mod disk;
mod event;
mod faults;
mod local_shards;
mod log;
mod lookups;
mod network;
mod outcome;
mod promote;
mod queue;
mod random_config;
mod random_tables;
mod replicas;
mod request;
mod restore;
mod resume;
pub mod scripts;
mod server;
mod stray_requests;
pub mod study;
mod watchdog;
mod worker;

use std::collections::BTreeMap;

use windlass_common::ids::{Lineage, RunId, ServerId, ShardId, WorkerId};
use windlass_common::layout::Layout;
use windlass_common::placement::Placement;
use windlass_common::plan::Plan;
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::wire::{self, InitialState, Replicas, StopReason};
use windlass_ps_core::Time;
use windlass_ps_core::coordinator::{self, Coordinator, RunState};
use windlass_ps_core::shard::{Shard, ShardImage, ShardState};
use windlass_ps_core::store::Snapshot;

pub use config::{ComputeTime, Config, DiskConfig, Fault, FaultKind, LauncherConfig, NetworkConfig};
pub use log::EventCounts;
pub use network::ProcessId;
pub use random_config::{MODE_NAMES, mode_name};
pub use random_tables::random_tables;
pub(crate) use replicas::ReplicationMessage;
pub use resume::{SavedCheckpoint, simulate_from};

use crate::cluster::Run;
use crate::cluster::links::Message;
use disk::SimDisk;
use event::{Process, SimEvent};
use local_shards::LocalShard;
use log::Log;
use network::{SimNetwork, StreamKind};
use promote::CoordinatorLog;
use queue::EventQueue;
use restore::LineageHistory;
use worker::SimWorkerSlot;

/// A connection that receives no packets for this long is considered lost.
const IDLE_TIMEOUT_US: u64 = 10_000_000;
/// The maximum number of events in a run. A run that needs more is considered stuck.
const EVENTS_MAX: u64 = 20_000_000;
/// The lowest session ID for injected requests, whose replies are discarded.
const FIRST_STRAY_SESSION: u64 = 1 << 40;
/// The lowest session ID for forged requests, which no process in the cluster sent.
pub(crate) const FIRST_FORGED_SESSION: u64 = 1 << 41;

/// The outcome of a simulated run.
#[derive(Debug)]
pub struct SimOutcome {
    /// The shard histories and the result of the final lineage.
    pub run: Run,
    /// The history of each earlier lineage, which ended in a rollback to a checkpoint or a failover to
    /// replicas.
    pub earlier_lineages: Vec<Run>,
    /// The checkpoints that exist at the end, the oldest first.
    pub checkpoints: Vec<SavedCheckpoint>,
    /// The number of events of each kind.
    pub counts: EventCounts,
    /// The log of the run. Empty unless logging was enabled.
    pub log: Vec<String>,
    /// The time and reason of each process's exit.
    pub exits: BTreeMap<ProcessId, (u64, String)>,
    /// The time at which the run ended or permanently lost its coordinator.
    pub ended_at: u64,
    /// The times at which the first and the last push were settled.
    pub settled_span: Option<(u64, u64)>,
}

/// The whole state of a simulated run: its processes, network, disk and pending events.
#[derive(Debug)]
struct World<'a> {
    config: &'a Config,
    plan: Plan,
    /// The range of each model variable in the flat parameter buffer.
    layout: Layout,
    /// The assignment of parameter slices to shards.
    placement: Placement,
    run: RunId,
    /// The global virtual time, in microseconds.
    now: u64,
    event_count: u64,
    /// The number of messages delivered so far. Faults are scheduled by this count.
    delivered_messages: u64,
    /// The scheduled events, earliest first.
    queue: EventQueue<SimEvent>,
    rng: Rng,
    net: SimNetwork,
    /// The run state and clock of each server and worker.
    processes: BTreeMap<ProcessId, Process>,
    /// Each worker's state across restarts, indexed by worker ID.
    worker_slots: Vec<SimWorkerSlot>,
    shard_servers: Vec<server::ShardServer>,
    coordinator: Coordinator,
    /// The lineage of the coordinator.
    lineage: Lineage,
    /// Whether the coordinator is unavailable, because the run is being restored or server 0 is down.
    is_restoring: bool,
    /// The time until which the coordinator's process retries writing the new lineage to disk.
    lineage_write_deadline: u64,
    /// The initial history, if the run resumes from another run's checkpoint.
    resumed_history: Option<LineageHistory>,
    /// The coordinator's deadline for which a wake-up has been scheduled.
    deadline: Option<Time>,
    /// The primaries, keyed by server and shard.
    local_shards: BTreeMap<(ServerId, ShardId), LocalShard>,
    /// The standbys, keyed by server and shard.
    standbys: BTreeMap<(ServerId, ShardId), replicas::LocalStandby>,
    /// The replica placement and initial state from each server's latest welcome message.
    welcomes: Vec<(Vec<Replicas>, InitialState)>,
    /// The replica placement and push records that the coordinator has written to disk.
    coordinator_log: CoordinatorLog,
    /// The final state of each dropped replica and, for a standby, the number of log entries that it had
    /// applied.
    dropped_replicas: BTreeMap<(ServerId, ShardId, Lineage), (ShardState, Option<u64>)>,
    /// Whether the run is abandoning its replicas because they are incomplete.
    is_abandoning_replicas: bool,
    /// Whether the replicas may legitimately be incomplete. This is true from the start of the run or a
    /// rollback until every standby has synced, and again if a server exits while a standby is not synced.
    may_lose_state: bool,
    /// The most recently persisted membership version and incarnations.
    saved_membership: RunState,
    /// The images from which server 0 creates its shards when it receives its welcome message.
    first_server_images: Option<Vec<ShardImage>>,
    /// The recorded history of every lineage so far.
    lineages: BTreeMap<Lineage, LineageHistory>,
    disk: SimDisk,
    /// The streams between the coordinator and the shards of its own process.
    local_streams: Vec<usize>,
    /// The streams on which the coordinator sends shard commands to the other servers.
    command_streams: Vec<Option<usize>>,
    /// For each server, the commands for shards that it has not created yet.
    pending_commands: Vec<Vec<(ShardId, wire::ShardCommand)>>,
    /// The index of the next fault to inject among those in the configuration.
    next_fault: usize,
    /// Whether the next write of the final result fails because the disk is full.
    is_disk_full: bool,
    /// The number of session IDs allocated for injected requests.
    stray_session_count: u64,
    /// The total duration of all process pauses and network partitions.
    total_downtime_us: u64,
    /// Each shard's final parameters, and the number of pushes that only other shards applied.
    results: BTreeMap<ShardId, (Snapshot, u64)>,
    /// Why the coordinator ended the run, or `None` if it has not.
    stop: Option<StopReason>,
    /// The time in microseconds at which the run ended or permanently lost its coordinator.
    ended_at: Option<u64>,
    /// The time in microseconds of the last settled push or other progress, for detecting stalls.
    last_progress_at: u64,
    /// The times in microseconds at which the first and the latest push were settled.
    settled_span: Option<(u64, u64)>,
    /// The time in microseconds and the reason of each process's exit.
    exits: BTreeMap<ProcessId, (u64, String)>,
    log: Log,
    /// How often each kind of event has occurred.
    counts: EventCounts,
}

/// Simulates a run until every process has exited. If `is_logged` is true, every message is logged.
///
/// # Panics
/// Panics if the run violates an invariant. The message describes the violation.
pub fn simulate(config: &Config, is_logged: bool) -> SimOutcome {
    run_to_end(World::new(config, is_logged), is_logged)
}

fn run_to_end(mut world: World<'_>, is_logged: bool) -> SimOutcome {
    let _log = PrintLogOnPanic(is_logged);
    world.schedule_starts();
    while let Some((at, event)) = world.queue.pop() {
        world.event_count += 1;
        assert!(world.event_count < EVENTS_MAX, "the run does not end: {}", world.describe_waits());
        assert!(at >= world.now, "an event was scheduled in the past: {event:?}");
        world.now = at;
        world.handle_event(event);
        if is_logged {
            LINES.with_borrow_mut(|lines| lines.append(&mut world.log.lines));
        }
        if world.is_done() {
            break;
        }
    }
    world.into_outcome()
}

thread_local! {
    static LINES: std::cell::RefCell<Vec<String>> = const { std::cell::RefCell::new(Vec::new()) };
}

/// Prints the log when a logged run fails.
struct PrintLogOnPanic(bool);

impl Drop for PrintLogOnPanic {
    fn drop(&mut self) {
        if self.0 && std::thread::panicking() {
            LINES.with_borrow_mut(|lines| lines.drain(..).for_each(|line| println!("{line}")));
        }
    }
}

impl<'a> World<'a> {
    fn new(config: &'a Config, is_logged: bool) -> Self {
        let plan = config.plan();
        let run = RunId(7);
        let mut rng = Rng::new(config.seed, RngPurpose::Simulation(3));
        let mut process = |_| Process {
            is_running: false,
            last_pause: (0, 0),
            clock_drift_ppm: rng.below(2 * config.clock_drift_ppm as u64 + 1) as i64 - config.clock_drift_ppm,
            clock_offset_us: 1_000_000_000 + rng.below(10_000_000),
        };
        let servers = (0..config.servers).map(|s| ProcessId::Server(ServerId(s)));
        let workers = (0..config.workers_max()).map(|w| ProcessId::Worker(WorkerId(w)));
        let processes: BTreeMap<_, _> = servers.chain(workers).map(|p| (p, process(p))).collect();
        let began = Time(processes[&server::COORDINATOR_PROCESS].local_time(0));
        let shard =
            |id| Shard::new(&plan, run, Lineage(0), ShardId(id)).expect("a checked plan can be placed");
        let mut local_shards = BTreeMap::new();
        for id in (0..config.shards()).map(ShardId).filter(|_| config.replicas == 0) {
            local_shards
                .insert((plan.cluster.server_of(id), id), LocalShard::new(shard(id.0), Lineage(0), None));
        }
        let shard_server =
            server::ShardServer { is_serving: config.replicas == 0, ..server::ShardServer::default() };
        let mut disk = SimDisk::new(config.seed, config.disk);
        disk.begin_lineage(0, Lineage(0)).expect("the disk is not full yet");
        let mut net = SimNetwork::new(config);
        let local_streams =
            (0..config.shards()).map(|s| net.open_stream(StreamKind::Local(ShardId(s)), None));
        let local_streams = local_streams.collect();
        Self {
            config,
            layout: plan.layout().expect("a checked plan has a layout"),
            placement: plan.placement().expect("a checked plan can be placed"),
            run,
            now: 0,
            event_count: 0,
            delivered_messages: 0,
            queue: EventQueue::new(),
            rng,
            net,
            processes,
            worker_slots: (0..config.workers_max())
                .map(|_| SimWorkerSlot::new(config.launcher.restarts_max))
                .collect(),
            shard_servers: vec![shard_server; config.servers as usize],
            coordinator: Coordinator::new(plan.clone(), began),
            lineage: Lineage(0),
            is_restoring: false,
            lineage_write_deadline: 0,
            resumed_history: None,
            deadline: None,
            lineages: BTreeMap::from([(Lineage(0), LineageHistory::new(config.shards()))]),
            disk,
            command_streams: vec![None; config.servers as usize],
            pending_commands: vec![Vec::new(); config.servers as usize],
            local_shards,
            standbys: BTreeMap::new(),
            welcomes: vec![(Vec::new(), InitialState::Fresh); config.servers as usize],
            coordinator_log: CoordinatorLog::new(config.shards()),
            dropped_replicas: BTreeMap::new(),
            is_abandoning_replicas: false,
            may_lose_state: true,
            saved_membership: RunState::default(),
            first_server_images: None,
            local_streams,
            next_fault: 0,
            is_disk_full: false,
            stray_session_count: 0,
            total_downtime_us: 0,
            results: BTreeMap::new(),
            stop: None,
            ended_at: None,
            last_progress_at: 0,
            settled_span: None,
            exits: BTreeMap::new(),
            log: Log::new(is_logged),
            counts: EventCounts::default(),
            plan,
        }
    }

    /// Schedules the servers and the initial workers to start at random times, so server 0 is not always
    /// first.
    fn schedule_starts(&mut self) {
        let process_ids: Vec<ProcessId> = self.processes.keys().copied().collect();
        let spread = if self.rng.below(4) == 0 { 4_000_000 } else { 200_000 };
        let is_initial = |process_id: &ProcessId| !matches!(process_id, ProcessId::Worker(w) if w.0 >= self.config.workers);
        for process_id in process_ids.into_iter().filter(is_initial) {
            let at = self.rng.below(spread);
            self.queue.push(at, SimEvent::Start(process_id));
        }
        self.queue.push(watchdog::CHECK_INTERVAL_US, SimEvent::Watchdog);
    }

    /// Returns the process that handles an event. The event is postponed while that process is paused.
    fn owner(&self, event: &SimEvent) -> Option<ProcessId> {
        Some(match event {
            SimEvent::Arrival { stream, direction } => self.net.sender_and_receiver(*stream, *direction).1,
            SimEvent::Connect { from, .. } => *from,
            SimEvent::IdleTimeout { connection, end, .. } | SimEvent::PeerClosed { connection, end, .. } => {
                self.net.connections[*connection].process_at(*end)
            }
            SimEvent::StreamEnded { stream } => self.net.sender_and_receiver(*stream, network::UP).1,
            SimEvent::ShardTick(server, ..)
            | SimEvent::DuplicateRequest(server, ..)
            | SimEvent::ConnectToStandby { server, .. }
            | SimEvent::DuplicateLogEntry { server, .. }
            | SimEvent::PartWritten { server, .. } => ProcessId::Server(*server),
            SimEvent::CoordinatorTick(_)
            | SimEvent::Deadline(_)
            | SimEvent::ResultStored(_)
            | SimEvent::Restore { .. }
            | SimEvent::ManifestWritten { .. }
            | SimEvent::Exited { .. } => server::COORDINATOR_PROCESS,
            SimEvent::ShardStateLoaded { server, .. } => ProcessId::Server(*server),
            SimEvent::DrainAndExit { server, .. } => ProcessId::Server(*server),
            SimEvent::Computed { worker, .. }
            | SimEvent::Rejoin { worker, .. }
            | SimEvent::ReplyTimeout { worker, .. }
            | SimEvent::LeaveAcknowledged { worker, .. }
            | SimEvent::Heartbeat { worker, .. }
            | SimEvent::RejectionReasonTimeout { worker, .. }
            | SimEvent::LeaveTimeout { worker, .. } => ProcessId::Worker(*worker),
            SimEvent::Start(_)
            | SimEvent::PartitionHealed { .. }
            | SimEvent::Resumed(_)
            | SimEvent::Watchdog => {
                return None;
            }
        })
    }

    fn handle_event(&mut self, event: SimEvent) {
        if let Some(owner) = self.owner(&event) {
            let process = self.processes[&owner];
            if process.is_running && process.is_paused(self.now) {
                self.queue.push(process.last_pause.1, event);
                return;
            }
        }
        match event {
            SimEvent::Arrival { stream, direction } => self.handle_arrival(stream, direction),
            SimEvent::Start(process_id) => self.start_process(process_id),
            SimEvent::Connect { from, generation, to, is_handshake_done } => {
                self.try_connect(from, generation, to, is_handshake_done)
            }
            SimEvent::IdleTimeout { connection, end, since } => {
                self.handle_idle_timeout(connection, end, since)
            }
            SimEvent::PeerClosed { connection, end, is_graceful } => {
                self.handle_peer_closed(connection, end, is_graceful)
            }
            SimEvent::StreamEnded { stream } => self.handle_stream_ended(stream),
            SimEvent::PartitionHealed { from, to } => self.handle_partition_healed(from, to),
            SimEvent::Resumed(process_id) => self.handle_resumed(process_id),
            SimEvent::ShardTick(server, shard, generation) => {
                self.handle_shard_tick(server, shard, generation)
            }
            SimEvent::ConnectToStandby { server, shard, lineage, is_handshake_done } => {
                self.connect_to_standby(server, shard, lineage, is_handshake_done)
            }
            SimEvent::DuplicateLogEntry { server, shard, entry } => {
                self.handle_duplicate_log_entry(server, shard, *entry)
            }
            SimEvent::CoordinatorTick(generation) => self.handle_coordinator_tick(generation),
            SimEvent::Deadline(at) => self.handle_deadline(at),
            SimEvent::ResultStored(lineage) => self.handle_result_stored(lineage),
            SimEvent::PartWritten { lineage, checkpoint, server, shard, generation } => {
                self.handle_part_written((lineage, checkpoint), server, shard, generation)
            }
            SimEvent::ManifestWritten { lineage, number, generation } => {
                self.handle_manifest_written(lineage, number, generation)
            }
            SimEvent::Restore { generation } => self.restore(generation),
            SimEvent::ShardStateLoaded { server, generation, lineage } => {
                self.handle_shard_state_loaded(server, generation, lineage)
            }
            SimEvent::DrainAndExit { server, until } => self.drain_and_exit(server, until),
            SimEvent::Computed { worker, generation } => self.handle_computed(worker, generation),
            SimEvent::Rejoin { worker, generation } => self.rejoin(worker, generation),
            SimEvent::ReplyTimeout { worker, generation, request } => {
                self.handle_reply_timeout(worker, generation, request)
            }
            SimEvent::LeaveAcknowledged { worker, generation } => {
                self.handle_leave_acknowledged(worker, generation)
            }
            SimEvent::LeaveTimeout { worker, generation } => self.handle_leave_timeout(worker, generation),
            SimEvent::Heartbeat { worker, generation, control } => {
                self.send_heartbeat(worker, generation, control)
            }
            SimEvent::RejectionReasonTimeout { worker, generation, request } => {
                self.handle_rejection_reason_timeout(worker, generation, request)
            }
            SimEvent::Exited { worker, generation } => {
                let (session, exit_reason) = (server::LAUNCHER_SESSION, "its process ended".into());
                self.handle_coordinator_event(coordinator::Event::WorkerExited {
                    session,
                    worker,
                    process: generation,
                    exit_reason,
                });
            }
            SimEvent::DuplicateRequest(server, shard, request) => {
                self.handle_duplicate_request(server, shard, *request)
            }
            SimEvent::Watchdog => self.check_liveness(),
        }
    }

    /// Sends a message on a stream.
    fn send(&mut self, stream: usize, direction: usize, message: Message) {
        if let Some(arrives) = self.net.send(self.now, stream, direction, message) {
            self.queue.push(arrives, SimEvent::Arrival { stream, direction });
        }
    }

    fn process(&self, process_id: ProcessId) -> Process {
        self.processes[&process_id]
    }

    fn process_mut(&mut self, process_id: ProcessId) -> &mut Process {
        self.processes.get_mut(&process_id).expect("every process ID has a process")
    }

    /// Returns the current time on a process's clock.
    fn local_time(&self, process_id: ProcessId) -> Time {
        Time(self.processes[&process_id].local_time(self.now))
    }

    /// Returns the global time at which `local` more microseconds will have passed on a process's clock.
    fn time_after(&self, process_id: ProcessId, local: u64) -> u64 {
        self.now + self.processes[&process_id].global_duration(local)
    }

    fn is_running(&self, process_id: ProcessId) -> bool {
        self.processes[&process_id].is_running
    }

    fn is_done(&self) -> bool {
        self.ended_at.is_some()
            && self.processes.values().all(|p| !p.is_running)
            && self.worker_slots.iter().all(|seat| !seat.is_restart_scheduled)
    }
}

/// Simulates a run and verifies all its invariants, whether the run completes or fails.
///
/// # Panics
/// Panics if the run violates an invariant. The message describes the violation.
pub fn simulate_and_verify(config: &Config, is_logged: bool) -> SimOutcome {
    let mut outcome = simulate(config, is_logged);
    LINES.set(std::mem::take(&mut outcome.log));
    let log = PrintLogOnPanic(is_logged);
    for run in &outcome.earlier_lineages {
        outcome.counts.merge(&crate::check::verify(run, &config.problem));
    }
    let counts = crate::check::verify(&outcome.run, &config.problem);
    outcome.counts.merge(&counts);
    match &outcome.run.stop {
        StopReason::Completed => outcome.counts.add("completed", 1),
        StopReason::Failed { reason, .. } => {
            let may_fail = !config.must_complete() || outcome.counts.get("diverged") > 0;
            assert!(may_fail, "the run should have survived its faults, but failed: {reason}");
            assert!(!reason.is_empty(), "a failed run must report a reason");
            outcome.counts.add("failed by name", 1);
        }
    }
    drop(log);
    outcome.log = LINES.take();
    outcome
}
