//! Describes a simulated run: the plan, the machines, the network and the faults.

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

/// A simulated run. All times are in microseconds, all chances per million.
#[derive(Clone, Debug)]
pub struct Config {
    /// Decides everything that is left to chance.
    pub seed: u64,
    /// The mode of training.
    pub mode: Mode,
    /// Worker processes.
    pub workers: u32,
    /// Server processes; the first has the coordinator.
    pub servers: u32,
    /// Shards of each server.
    pub shards_per_server: u32,
    /// Copies of each shard on other servers: 0 or 1.
    pub replicas: u32,
    /// Number of clients; `None` is one for each worker.
    pub clients: Option<u32>,
    /// The chance of a client to drop out of a round.
    pub dropout: f64,
    /// What happens when a worker dies.
    pub membership: Membership,
    /// The optimizer of the shards.
    pub optimizer: Optimizer,
    /// The codecs of pushes and pulls.
    pub codecs: Codecs,
    /// The learning rate.
    pub schedule: Schedule,
    /// Examples at which the training ends. Fedavg ignores it.
    pub target_examples: u64,
    /// Examples or rounds between two evaluation points.
    pub evaluation_interval: u64,
    /// For each worker after how many steps it is done, if the training is not over before. All then wait for
    /// the result. Empty if nobody does.
    pub step_limits: Vec<u64>,
    /// The problem to train on.
    pub problem: NoisyQuadratic,
    /// The model's embedding tables.
    pub tables: Vec<TableSpec>,
    /// How long a step takes.
    pub compute: ComputeTime,
    /// The properties of the links.
    pub network: NetworkConfig,
    /// The largest error of a clock's rate, in either direction.
    pub clock_drift_ppm: i64,
    /// The time between two ticks of a shard, by its own clock.
    pub shard_tick_interval_us: u64,
    /// Seconds that step 0 waits for everyone.
    pub join_timeout_s: u64,
    /// Seconds that a worker is waited for.
    pub rejoin_timeout_s: u64,
    /// Seconds after which a worker that is not heard of is silent.
    pub lease_s: u64,
    /// The launcher's reaction when a process ends.
    pub launcher: LauncherConfig,
    /// The chance of a push to be delivered a second time.
    pub duplicate_push_ppm: u64,
    /// The chance that a push is followed by one that must be refused.
    pub probe_ppm: u64,
    /// The faults to inject.
    pub faults: Vec<Fault>,
    /// How often a checkpoint is written, and how many are kept.
    pub checkpoints: Checkpoints,
    /// The disk that checkpoints are written to.
    pub disk: DiskConfig,
    /// The shortest and the longest time until a server that has failed is started again; `None` is never.
    pub server_restart_delay_us: Option<(u64, u64)>,
}

/// The disk that checkpoints are written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskConfig {
    /// The shortest and the longest time that writing or reading one file takes.
    pub latency_us: (u64, u64),
    /// The longest time until a new file can be seen.
    pub visibility_delay_us: u64,
    /// The chance that a file is lost with its machine although it was reported as written.
    pub unsynced_ppm: u64,
    /// The chance that a file has other bytes than were written.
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
    /// The mean.
    pub mean_us: u64,
    /// Whether times are drawn from an exponential distribution; otherwise all are the mean.
    pub is_exponential: bool,
    /// A worker that takes this many times as long.
    pub straggler: Option<(WorkerId, u64)>,
}

/// The properties of the links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// Shortest and longest delay of a link; each has one of its own.
    pub delay_us: (u64, u64),
    /// Most that is added to the delay of a message.
    pub jitter_us: u64,
    /// The chance of a message to be lost, and sent again when the sender notices.
    pub loss_ppm: u64,
    /// Processes with a slow link in each direction, in bytes per second.
    pub bandwidth_limits: Vec<(ProcessId, u64)>,
}

/// The launcher's reaction when a worker fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LauncherConfig {
    /// How often each worker is started again.
    pub restarts_max: u32,
    /// The shortest and the longest time that this takes.
    pub restart_delay_us: (u64, u64),
    /// Whether it reports to the coordinator that a process has ended.
    pub reports_exits: bool,
}

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The number of delivered messages after which it happens.
    pub after_messages: u64,
    /// Its kind.
    pub kind: FaultKind,
}

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// A process handles nothing for this long.
    Pause(ProcessId, u64),
    /// A worker is killed.
    CrashWorker(WorkerId),
    /// A worker that is off is started.
    Join(WorkerId),
    /// A worker is told to leave.
    Leave(WorkerId),
    /// A worker's connection to a server breaks, and the worker notices at once.
    Disconnect(WorkerId, ServerId),
    /// Nothing gets from the first process to the second for this long.
    Partition {
        /// The first process.
        from: ProcessId,
        /// The second process.
        to: ProcessId,
        /// Whether nothing gets back, either.
        is_bidirectional: bool,
        /// How long it lasts.
        duration_us: u64,
    },
    /// A server is killed, and with server 0 the coordinator.
    CrashServer(ServerId),
    /// A server's machine goes down, and data that its disk had only promised to keep are gone.
    CrashNode(ServerId),
    /// Nothing can be written to the disk of checkpoints for this long.
    UnwritableDisk(u64),
    /// The result cannot be written.
    DiskFull,
    /// A worker ends the run for all.
    Abort(WorkerId),
    /// An observer wants the open round to be the last.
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

    /// Whether a run gets over the loss of a server: others have copies, or it goes back to its last
    /// checkpoint when the server is started again.
    pub fn survives_server_loss(&self) -> bool {
        self.replicas > 0 || self.saves_checkpoints() && self.server_restart_delay_us.is_some()
    }

    /// Whether there may be a checkpoint to go back to.
    pub fn saves_checkpoints(&self) -> bool {
        self.checkpoints.every != Cadence::Never
    }

    /// Most workers that may take part.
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

    /// The plan of this run.
    ///
    /// # Panics
    /// If the plan is not possible: then the configuration is wrong.
    pub fn plan(&self) -> Plan {
        let clients = self.clients.unwrap_or(self.workers_max());
        let plan = Plan {
            format: FORMAT,
            aggregation: Default::default(),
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

    /// Whether the run must get over all of its faults: no server is away for long, and workers come back
    /// before the others give them up.
    pub fn must_complete(&self) -> bool {
        self.has_healthy_quorum() || self.has_only_transient_faults()
    }

    /// Whether this is a federation in which no fault touches a server, or the sites of some quorum.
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
            // Before and after the fault, up to a keep-alive may pass in which nothing is heard.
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
        // Servers give each other up when nothing is heard for the idle timeout, by clocks that differ.
        self.faults.iter().map(server_downtime_us).fold(0, u64::saturating_add) <= 9_900_000
            // If many messages are lost, a last one may be, and its sender has to come back for it.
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
        let ComputeTime { mean_us, is_exponential, straggler: bandwidth_limits } = self.compute;
        write!(f, "steps {}{mean_us}us", if is_exponential { "exponential " } else { "" })?;
        if let Some((worker, factor)) = bandwidth_limits {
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
