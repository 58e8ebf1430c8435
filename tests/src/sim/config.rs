//! Describes a simulated run: the plan, the nodes, the network and the faults.

use std::fmt;

use windlass_common::embedding::TableSpec;
use windlass_common::ids::{ClientId, ServerId, WorkerId};
use windlass_common::optimizer::{Optimizer, Sgd};
use windlass_common::plan::{
    Cadence, Checkpoints, Clients, Cluster, Codecs, Data, FORMAT, Heterogeneity, LEASE_S, Membership, Mode,
    Model, Partition, Plan, STALL_TIMEOUT_S, Training,
};
use windlass_common::schedule::Schedule;

use super::network::ProcessId;
use crate::cluster::constant_schedule;
use crate::problem::{NoisyQuadratic, Problem};

/// The configuration of a simulated run. Fields that end in `_us` are in microseconds, and fields that end in
/// `_ppm` are in parts per million.
#[derive(Clone, Debug)]
pub struct Config {
    /// The seed that determines every random choice.
    pub seed: u64,
    /// The training mode.
    pub mode: Mode,
    /// The initial number of worker processes.
    pub workers: u32,
    /// The number of server processes. Server 0 hosts the coordinator.
    pub servers: u32,
    /// The number of shards per server.
    pub shards_per_server: u32,
    /// The number of standbys per shard, either 0 or 1.
    pub replicas: u32,
    /// The number of clients, or `None` for one client per worker.
    pub clients: Option<u32>,
    /// The probability, from 0 to 1, that a client drops out of a round.
    pub dropout: f64,
    /// Whether the set of workers is fixed or elastic, which determines how the run handles a dead worker.
    pub membership: Membership,
    /// The optimizer of the shards.
    pub optimizer: Optimizer,
    /// The codecs of pushes and pulls.
    pub codecs: Codecs,
    /// The learning rate schedule.
    pub schedule: Schedule,
    /// The number of examples after which training ends. Fedavg ignores it.
    pub target_examples: u64,
    /// Examples or rounds between two evaluation points.
    pub evaluation_interval: u64,
    /// The number of steps after which each worker stops, unless training ends first. All workers then wait
    /// for the final parameters. If the list is empty, workers have no limit and do not wait.
    pub step_limits: Vec<u64>,
    /// The problem to train on.
    pub problem: NoisyQuadratic,
    /// The model's embedding tables.
    pub tables: Vec<TableSpec>,
    /// The time that a worker computes for each step.
    pub compute: ComputeTime,
    /// The delay, loss and bandwidth of the network links.
    pub network: NetworkConfig,
    /// The maximum drift of a process's clock, either fast or slow.
    pub clock_drift_ppm: i64,
    /// The interval between a shard's ticks, measured on its server's clock.
    pub shard_tick_interval_us: u64,
    /// The number of seconds that step 0 waits for all processes to join.
    pub join_timeout_s: u64,
    /// The number of seconds that the run waits for a lost worker to rejoin.
    pub rejoin_timeout_s: u64,
    /// The number of seconds without a message after which a worker is considered unresponsive.
    pub lease_s: u64,
    /// How the launcher handles the exit of a worker process.
    pub launcher: LauncherConfig,
    /// The probability that a push is delivered twice.
    pub duplicate_push_ppm: u64,
    /// The probability that a push is followed by an invalid push, which the shard must reject.
    pub probe_ppm: u64,
    /// The faults to inject.
    pub faults: Vec<Fault>,
    /// How often a checkpoint is written, and how many are kept.
    pub checkpoints: Checkpoints,
    /// The disk that checkpoints are written to.
    pub disk: DiskConfig,
    /// The minimum and maximum delay before a failed server restarts, or `None` if servers never restart.
    pub server_restart_delay_us: Option<(u64, u64)>,
}

/// The latency and failure rates of the simulated disk that stores checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskConfig {
    /// The minimum and maximum time to read or write one file.
    pub latency_us: (u64, u64),
    /// The maximum delay before a newly written file is visible to readers.
    pub visibility_delay_us: u64,
    /// The probability that a write is acknowledged without being synced, so that a node crash can lose the
    /// file.
    pub unsynced_ppm: u64,
    /// The probability that a file is corrupted when it is written.
    pub corruption_ppm: u64,
}

impl Default for DiskConfig {
    fn default() -> Self {
        Self { latency_us: (100, 1_000), visibility_delay_us: 0, unsynced_ppm: 0, corruption_ppm: 0 }
    }
}

/// How long a worker computes for one push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ComputeTime {
    /// The mean compute time.
    pub mean_us: u64,
    /// Whether compute times follow an exponential distribution. Otherwise they all equal the mean.
    pub is_exponential: bool,
    /// A slow worker and the factor by which its compute time is multiplied.
    pub straggler: Option<(WorkerId, u64)>,
}

/// The delay, loss and bandwidth of the simulated network links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The minimum and maximum one-way delay. Each link draws a fixed delay from this range.
    pub delay_us: (u64, u64),
    /// The maximum random delay added to each message.
    pub jitter_us: u64,
    /// The probability that a message is lost. The sender retransmits it after detecting the loss.
    pub loss_ppm: u64,
    /// The processes with slow links, each with its bandwidth per direction in bytes per second.
    pub bandwidth_limits: Vec<(ProcessId, u64)>,
}

/// How the simulated launcher handles a failed worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LauncherConfig {
    /// The maximum number of restarts per worker.
    pub restarts_max: u32,
    /// The minimum and maximum delay before a restart.
    pub restart_delay_us: (u64, u64),
    /// Whether the launcher reports process exits to the coordinator.
    pub reports_exits: bool,
}

/// A fault to inject, and when to inject it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The number of delivered messages after which the fault occurs.
    pub after_messages: u64,
    /// The kind of fault.
    pub kind: FaultKind,
}

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// A process is suspended for the given number of microseconds.
    Pause(ProcessId, u64),
    /// A worker is killed.
    CrashWorker(WorkerId),
    /// A worker that is not running is started.
    Join(WorkerId),
    /// A worker is asked to leave the run.
    Leave(WorkerId),
    /// A worker's connection to a server breaks, and the worker notices at once.
    Disconnect(WorkerId, ServerId),
    /// A network partition temporarily blocks all messages from one process to another.
    Partition {
        /// The sender of the blocked messages.
        from: ProcessId,
        /// The receiver of the blocked messages.
        to: ProcessId,
        /// Whether the opposite direction is also blocked.
        is_bidirectional: bool,
        /// The duration of the partition.
        duration_us: u64,
    },
    /// A server is killed. Killing server 0 also kills the coordinator.
    CrashServer(ServerId),
    /// A server's node crashes and loses the writes that were acknowledged but not synced.
    CrashNode(ServerId),
    /// All writes to the checkpoint disk fail for the given number of microseconds.
    UnwritableDisk(u64),
    /// Writing the final result fails.
    DiskFull,
    /// A worker requests an abort of the whole run.
    Abort(WorkerId),
    /// An observer requests an early stop after the current round.
    Conclude,
}

impl Config {
    /// A run on one server with one shard, constant steps of 10 ms, fast links and no faults.
    pub fn new(seed: u64, mode: Mode, workers: u32, target_examples: u64) -> Self {
        Self {
            seed,
            mode,
            workers,
            servers: 1,
            shards_per_server: 1,
            replicas: 0,
            clients: None,
            dropout: 0.0,
            membership: Membership::Fixed,
            optimizer: Optimizer::Sgd(Sgd::default()),
            codecs: Codecs::default(),
            schedule: constant_schedule(0.1),
            target_examples,
            evaluation_interval: 1 << 40,
            step_limits: Vec::new(),
            problem: NoisyQuadratic { has_large_variable: false, small_variables: 6, batch: 1 },
            tables: Vec::new(),
            compute: ComputeTime { mean_us: 10_000, is_exponential: false, straggler: None },
            network: NetworkConfig {
                delay_us: (20, 50),
                jitter_us: 5,
                loss_ppm: 0,
                bandwidth_limits: Vec::new(),
            },
            clock_drift_ppm: 0,
            shard_tick_interval_us: 1_000_000,
            join_timeout_s: 60,
            rejoin_timeout_s: 60,
            lease_s: LEASE_S,
            launcher: LauncherConfig { restarts_max: 0, restart_delay_us: (0, 1), reports_exits: false },
            duplicate_push_ppm: 0,
            probe_ppm: 0,
            faults: Vec::new(),
            checkpoints: Checkpoints::default(),
            disk: DiskConfig::default(),
            server_restart_delay_us: None,
        }
    }

    /// Returns whether the run can survive the loss of a server, either by failing over to standbys or by
    /// rolling back to the latest checkpoint when the server restarts.
    pub fn survives_server_loss(&self) -> bool {
        self.replicas > 0 || self.saves_checkpoints() && self.server_restart_delay_us.is_some()
    }

    /// Returns whether the run saves periodic checkpoints.
    pub fn saves_checkpoints(&self) -> bool {
        self.checkpoints.every != Cadence::Never
    }

    /// Returns the maximum number of workers that can participate.
    pub fn workers_max(&self) -> u32 {
        match self.membership {
            Membership::Fixed => self.workers,
            Membership::Elastic { workers_max } => workers_max,
        }
    }

    /// Number of shards over all servers.
    pub fn shards(&self) -> u32 {
        self.servers * self.shards_per_server
    }

    /// Builds the plan for this run.
    ///
    /// # Panics
    /// Panics if the configuration produces an invalid plan.
    pub fn plan(&self) -> Plan {
        let clients = self.clients.unwrap_or(self.workers_max());
        let plan = Plan {
            format: FORMAT,
            metric: None,
            aggregation: Default::default(),
            aggregator: Default::default(),
            study: None,
            topology: Default::default(),
            name: "simulated".into(),
            seed: 1 + self.seed % 1000,
            mode: self.mode.clone(),
            cluster: Cluster {
                servers: self.servers,
                dedicated: false,
                shards_per_server: self.shards_per_server,
                replicas: self.replicas,
                workers: self.workers,
                membership: self.membership,
                join_deadline_s: self.join_timeout_s,
                rejoin_deadline_s: self.rejoin_timeout_s,
                lease_s: self.lease_s,
                stall_deadline_s: STALL_TIMEOUT_S,
            },
            clients: Clients {
                count: clients,
                partition: Partition::Iid,
                held_out: 0.0,
                feature_noise: 0.0,
                shared_state: false,
                driven_by_app: false,
                sizes: (0..clients).map(|c| self.problem.client(ClientId(c)).examples).collect(),
            },
            log: Default::default(),
            heterogeneity: Heterogeneity { dropout: self.dropout, ..Heterogeneity::default() },
            training: Training {
                batch: 1,
                passes: 1.0,
                compute_threads: 1,
                interval: None,
                share: None,
                process_group: None,
                evaluate_every: self.evaluation_interval,
                overlap: true,
                evaluate_early: false,
                balance: false,
            },
            codecs: self.codecs,
            optimizer: self.optimizer,
            schedule: self.schedule.clone(),
            checkpoints: self.checkpoints,
            data: Data {
                path: String::new(),
                label_column: String::new(),
                validation: 0,
                train_examples: self.target_examples,
                fingerprint: "0".repeat(16),
                schema: Default::default(),
            },
            model: Model { tables: self.tables.clone(), ..Model::new("simulated", self.problem.variables()) },
        };
        plan.check().unwrap_or_else(|e| panic!("{e}: {self}"));
        plan
    }

    /// Returns whether the run must complete despite its faults. It must if a federation retains a healthy
    /// quorum, or if no server is down for long and workers rejoin before they time out.
    pub fn must_complete(&self) -> bool {
        self.has_healthy_quorum() || self.has_only_transient_faults()
    }

    /// Returns whether this is a federation whose faults spare all servers and enough sites to form a quorum.
    fn has_healthy_quorum(&self) -> bool {
        let Mode::Fedavg(fedavg) = &self.mode else { return false };
        let mut faulty = Vec::new();
        for fault in &self.faults {
            match fault.kind {
                FaultKind::CrashWorker(site)
                | FaultKind::Abort(site)
                | FaultKind::Join(site)
                | FaultKind::Leave(site)
                | FaultKind::Disconnect(site, _)
                | FaultKind::Pause(ProcessId::Worker(site), _)
                | FaultKind::Partition { from: ProcessId::Worker(site), .. }
                | FaultKind::Partition { to: ProcessId::Worker(site), .. } => faulty.push(site),
                _ => return false,
            }
        }
        let plan = self.plan();
        let healthy =
            (0..plan.clients.count).filter(|client| !faulty.contains(&WorkerId(client % self.workers)));
        plan.is_federation() && self.network.loss_ppm <= 1_000 && healthy.count() >= fedavg.quorum as usize
    }

    fn has_only_transient_faults(&self) -> bool {
        let server_downtime_us = |fault: &Fault| match fault.kind {
            FaultKind::DiskFull => 0,
            FaultKind::Abort(_) => u64::MAX,
            FaultKind::CrashServer(_) | FaultKind::CrashNode(_) if self.server_restart_delay_us.is_none() => {
                u64::MAX
            }
            _ if self.survives_server_loss() && self.saves_checkpoints() => 0,
            FaultKind::CrashServer(_) | FaultKind::CrashNode(_) => u64::MAX,
            // The silence can last up to one keep-alive interval longer both before and after the fault.
            FaultKind::Pause(ProcessId::Server(_), duration_us) => duration_us + 6_800_000,
            FaultKind::Partition {
                from: ProcessId::Server(_),
                to: ProcessId::Server(_),
                duration_us,
                ..
            } => duration_us + 6_800_000,
            FaultKind::Pause(..)
            | FaultKind::Partition { .. }
            | FaultKind::CrashWorker(_)
            | FaultKind::Join(_)
            | FaultKind::Leave(_)
            | FaultKind::Disconnect(..)
            | FaultKind::UnwritableDisk(_)
            | FaultKind::Conclude => 0,
        };
        // Servers disconnect from each other after the idle timeout. The limit is slightly lower because
        // their clocks drift.
        self.faults.iter().map(server_downtime_us).fold(0, u64::saturating_add) <= 9_900_000
            // With heavy loss, a worker's final message may be lost, and the worker must restart to send it
            // again.
            && (self.faults.is_empty() && self.network.loss_ppm <= 1_000
                || (self.launcher.restarts_max >= 100
                    && self.launcher.restart_delay_us.1 <= 5_000_000
                    && self.rejoin_timeout_s >= 150
                    && self.join_timeout_s >= 150))
    }
}

impl fmt::Display for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(id) => write!(f, "s{}", id.0),
            Self::Worker(id) => write!(f, "w{}", id.0),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{} ", self.after_messages)?;
        match self.kind {
            FaultKind::Pause(process_id, duration_us) => {
                write!(f, "pause {process_id} {}ms", duration_us / 1000)
            }
            FaultKind::CrashWorker(worker) => write!(f, "crash w{}", worker.0),
            FaultKind::Join(worker) => write!(f, "join w{}", worker.0),
            FaultKind::Leave(worker) => write!(f, "leave w{}", worker.0),
            FaultKind::Disconnect(worker, server) => write!(f, "cut w{}-s{}", worker.0, server.0),
            FaultKind::Partition { from, to, is_bidirectional, duration_us } => {
                let arrow = if is_bidirectional { "<->" } else { "->" };
                write!(f, "partition {from}{arrow}{to} {}ms", duration_us / 1000)
            }
            FaultKind::CrashServer(server) => write!(f, "crash s{}", server.0),
            FaultKind::CrashNode(server) => write!(f, "crash machine s{}", server.0),
            FaultKind::UnwritableDisk(duration_us) => write!(f, "stuck disk {}ms", duration_us / 1000),
            FaultKind::DiskFull => f.write_str("disk full"),
            FaultKind::Abort(worker) => write!(f, "abort w{}", worker.0),
            FaultKind::Conclude => f.write_str("conclude"),
        }
    }
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, mode, workers, servers, shards_per_server, optimizer, target_examples, .. } = self;
        write!(f, "seed {seed}: {mode:?}, {workers} workers, {servers}x{shards_per_server} shards")?;
        if let Membership::Elastic { workers_max } = self.membership {
            write!(f, ", elastic up to {workers_max}")?;
        }
        if let Some(clients) = self.clients {
            write!(f, ", {clients} clients")?;
        }
        write!(f, ", {optimizer}, rate {}, target {target_examples}, ", self.schedule.rate)?;
        for table in &self.tables {
            write!(f, "{table:?}, ")?;
        }
        if !self.step_limits.is_empty() {
            write!(f, "done after {:?} steps, ", self.step_limits)?;
        }
        if self.codecs != Codecs::default() {
            write!(f, "{} up, {} down, ", self.codecs.push, self.codecs.pull)?;
        }
        let ComputeTime { mean_us, is_exponential, straggler } = self.compute;
        write!(f, "steps {}{mean_us}us", if is_exponential { "exponential " } else { "" })?;
        if let Some((worker, factor)) = straggler {
            write!(f, " w{} x{factor}", worker.0)?;
        }
        let NetworkConfig { delay_us, jitter_us, loss_ppm, bandwidth_limits } = &self.network;
        write!(f, ", delay {}-{}us jitter {jitter_us}us loss {loss_ppm}ppm", delay_us.0, delay_us.1)?;
        for (process_id, rate) in bandwidth_limits {
            write!(f, ", {process_id} {rate}B/s")?;
        }
        let LauncherConfig { restarts_max, restart_delay_us, reports_exits } = self.launcher;
        let (drift, rejoin, lease) = (self.clock_drift_ppm, self.rejoin_timeout_s, self.lease_s);
        write!(f, ", drift {drift}, rejoin {rejoin}s, lease {lease}s, {restarts_max} restarts")?;
        write!(
            f,
            " after {}-{}ms{}",
            restart_delay_us.0 / 1000,
            restart_delay_us.1 / 1000,
            if reports_exits { " told" } else { "" }
        )?;
        if self.replicas > 0 {
            write!(f, ", {} replicas", self.replicas)?;
        }
        if self.survives_server_loss() {
            let DiskConfig { latency_us, visibility_delay_us, unsynced_ppm, corruption_ppm } = self.disk;
            write!(f, ", checkpoints every {} keep {}", self.checkpoints.every, self.checkpoints.keep)?;
            write!(f, " ({}-{}us, unseen {visibility_delay_us}us", latency_us.0, latency_us.1)?;
            write!(f, ", unsynced {unsynced_ppm}ppm damaged {corruption_ppm}ppm)")?;
            if let Some((least, most)) = self.server_restart_delay_us {
                write!(f, ", servers again after {}-{}ms", least / 1000, most / 1000)?;
            }
        }
        f.write_str(", [")?;
        for (i, fault) in self.faults.iter().enumerate() {
            write!(f, "{}{fault}", if i == 0 { "" } else { ", " })?;
        }
        f.write_str("]")
    }
}
