//! Describes a simulated run in one line that replays it.

use windlass_common::codec::Codec;
use windlass_common::ids::{ClientId, WorkerId};
use windlass_common::optimizer::{Optimizer, Sgd};
use windlass_common::plan::{
    ClientWeighting, Clients, Cluster, Codecs, Data, FORMAT, Fedavg, Heterogeneity, Hosting, LocalWork,
    Membership, Mode, Model, Partition, Plan, Sampler, Training,
};
use windlass_common::schedule::{Schedule, ScheduleShape};

use super::links::LinkSpeeds;
use crate::problem::Problem;

/// Seconds that a lost worker is waited for.
pub const REJOIN_TIMEOUT_S: u64 = 600;
/// Seconds that step 0 waits for everyone.
pub const JOIN_TIMEOUT_S: u64 = 600;

/// A simulated run.
#[derive(Clone, Debug)]
pub struct Config {
    /// Decides in which order messages arrive, and everything else that is left to chance.
    pub seed: u64,
    /// The mode of training.
    pub mode: Mode,
    /// Workers.
    pub workers: u32,
    /// Number of clients; `None` is one for each worker.
    pub clients: Option<u32>,
    /// The chance of a client to drop out of a round.
    pub dropout: f64,
    /// Server processes, each with one shard.
    pub shards: u32,
    /// The codecs of pushes and pulls.
    pub codecs: Codecs,
    /// The optimizer of the shards.
    pub optimizer: Optimizer,
    /// The learning rate.
    pub schedule: Schedule,
    /// Examples at which the training ends.
    pub target_examples: u64,
    /// How the links share the deliveries.
    pub link_speeds: LinkSpeeds,
    /// Workers that join, pull for step 0 and are never heard of again.
    pub silent_workers: Vec<WorkerId>,
    /// Workers that die.
    pub kills: Vec<WorkerFault>,
    /// Workers that lose every connection and join again with the values and gradients that they have.
    pub disconnects: Vec<WorkerFault>,
}

/// The death of a worker, or the loss of its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerFault {
    /// The worker.
    pub worker: WorkerId,
    /// The number of deliveries after which it happens.
    pub at_delivery: u64,
    /// The number of further deliveries after which it is started again, or when nothing else can happen;
    /// `None` is never.
    pub restart_after_deliveries: Option<u64>,
}

/// The local work of a client with this learning rate. The problem says how many steps it takes.
pub fn local_work(rate: f64) -> LocalWork {
    LocalWork { rate, ..LocalWork::default() }
}

/// Rounds that wait for all clients that they ask, each with the same chance.
pub fn fedavg(rounds: u64, cohort: u32, rate: f64) -> Fedavg {
    Fedavg {
        rounds,
        cohort,
        asked: cohort,
        quorum: cohort,
        deadline_ms: None,
        sampler: Sampler::Uniform,
        weights: ClientWeighting::Examples,
        hosting: Hosting::Balanced,
        local: local_work(rate),
    }
}

/// A rate that never changes.
pub fn constant_schedule(rate: f64) -> Schedule {
    Schedule { rate, warm_up: 0.0, shape: ScheduleShape::Constant }
}

/// One of each kind of codec that parameters can be pulled in.
pub fn pull_codecs() -> [Codec; 6] {
    ["f32", "bf16", "f16", "int8", "topk:2%", "int4"].map(|name| name.parse().expect("the codec exists"))
}

impl Config {
    /// A run with plain SGD at a constant rate of 0.1 on one shard.
    pub fn new(seed: u64, mode: Mode, workers: u32, target_examples: u64) -> Self {
        Self {
            seed,
            mode,
            workers,
            clients: None,
            dropout: 0.0,
            shards: 1,
            codecs: Codecs::default(),
            optimizer: Optimizer::Sgd(Sgd::default()),
            schedule: constant_schedule(0.1),
            target_examples,
            link_speeds: if seed.is_multiple_of(2) { LinkSpeeds::Uniform } else { LinkSpeeds::Skewed },
            silent_workers: Vec::new(),
            kills: Vec::new(),
            disconnects: Vec::new(),
        }
    }

    /// Rounds of federated averaging over this many clients, whose mean is added as it is.
    pub fn federated(seed: u64, fedavg: Fedavg, workers: u32, clients: u32) -> Self {
        Self {
            clients: Some(clients),
            schedule: constant_schedule(1.0),
            ..Self::new(seed, Mode::Fedavg(fedavg), workers, 1)
        }
    }

    /// The plan of this run.
    ///
    /// # Panics
    /// If the plan is not possible: then the test is wrong.
    pub fn plan(&self, problem: &dyn Problem) -> Plan {
        let clients = self.clients.unwrap_or(self.workers);
        let plan = Plan {
            format: FORMAT,
            aggregation: Default::default(),
            study: None,
            topology: Default::default(),
            name: "simulated".into(),
            // The initial values are the same whatever the order of delivery.
            seed: 1,
            mode: self.mode.clone(),
            cluster: Cluster {
                servers: self.shards,
                dedicated: false,
                shards_per_server: 1,
                replicas: 0,
                workers: self.workers,
                membership: Membership::Fixed,
                join_deadline_s: JOIN_TIMEOUT_S,
                rejoin_deadline_s: REJOIN_TIMEOUT_S,
                // There are no heartbeats here.
                lease_s: 3600,
                stall_deadline_s: 86_400,
            },
            clients: Clients {
                count: clients,
                partition: Partition::Iid,
                held_out: 0.0,
                feature_noise: 0.0,
                shared_state: false,
                sizes: (0..clients).map(|c| problem.client(ClientId(c)).examples).collect(),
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
                evaluate_every: 1 << 40,
                overlap: true,
            },
            codecs: self.codecs,
            optimizer: self.optimizer,
            schedule: self.schedule.clone(),
            checkpoints: Default::default(),
            data: Data {
                path: String::new(),
                label_column: String::new(),
                validation: 0,
                train_examples: self.target_examples,
                fingerprint: "0".repeat(16),
                schema: Default::default(),
            },
            model: Model::new("simulated", problem.variables()),
        };
        plan.check().unwrap_or_else(|e| panic!("{e}"));
        plan
    }
}
