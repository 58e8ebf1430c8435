//! The configuration of a simulated run, which is sufficient to reproduce it.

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

/// How long the run waits for a lost worker to rejoin, in seconds.
pub const REJOIN_TIMEOUT_S: u64 = 600;
/// How long the run waits for all processes to join before step 0, in seconds.
pub const JOIN_TIMEOUT_S: u64 = 600;

/// The configuration of a simulated run.
#[derive(Clone, Debug)]
pub struct Config {
    /// The random seed, which determines the order of message delivery and the simulator's other random
    /// choices.
    pub seed: u64,
    /// The training mode.
    pub mode: Mode,
    /// The number of workers.
    pub workers: u32,
    /// The number of clients, or `None` for one per worker.
    pub clients: Option<u32>,
    /// The probability that a client drops out of a round.
    pub dropout: f64,
    /// The number of server processes, each with one shard.
    pub shards: u32,
    /// The codecs of pushes and pulls.
    pub codecs: Codecs,
    /// The optimizer of the shards.
    pub optimizer: Optimizer,
    /// The learning rate schedule.
    pub schedule: Schedule,
    /// The number of examples after which training ends.
    pub target_examples: u64,
    /// The relative speeds at which the links deliver messages.
    pub link_speeds: LinkSpeeds,
    /// The workers that join, pull for step 0, and then hang.
    pub silent_workers: Vec<WorkerId>,
    /// The worker crashes to inject.
    pub kills: Vec<WorkerFault>,
    /// The disconnections to inject. The worker loses every connection, and rejoins with its parameters and
    /// gradients intact.
    pub disconnects: Vec<WorkerFault>,
}

/// A scheduled crash or disconnection of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerFault {
    /// The affected worker.
    pub worker: WorkerId,
    /// The number of message deliveries after which the fault occurs.
    pub at_delivery: u64,
    /// The number of further deliveries until the worker restarts, or `None` if it never does. An idle
    /// simulation skips ahead to the restart.
    pub restart_after_deliveries: Option<u64>,
}

/// Returns a client's local training settings with this learning rate. The `Problem` determines the number of
/// local steps.
pub fn local_work(rate: f64) -> LocalWork {
    LocalWork { rate, ..LocalWork::default() }
}

/// Returns federated averaging settings that sample clients uniformly and wait for every selected client.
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

/// Returns a schedule with a constant learning rate.
pub fn constant_schedule(rate: f64) -> Schedule {
    Schedule { rate, warm_up: 0.0, shape: ScheduleShape::Constant }
}

/// Returns one pull codec of each kind.
pub fn pull_codecs() -> [Codec; 6] {
    ["f32", "bf16", "f16", "int8", "topk:2%", "int4"].map(|name| name.parse().expect("the codec exists"))
}

impl Config {
    /// Creates a run with one shard and plain SGD at a constant learning rate of 0.1.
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

    /// Creates a federated averaging run with a server learning rate of 1, so that the mean client update is
    /// applied unscaled.
    pub fn federated(seed: u64, fedavg: Fedavg, workers: u32, clients: u32) -> Self {
        Self {
            clients: Some(clients),
            schedule: constant_schedule(1.0),
            ..Self::new(seed, Mode::Fedavg(fedavg), workers, 1)
        }
    }

    /// Builds the plan for this run.
    ///
    /// # Panics
    /// If the plan is invalid, which indicates a bug in the test.
    pub fn plan(&self, problem: &dyn Problem) -> Plan {
        let clients = self.clients.unwrap_or(self.workers);
        let plan = Plan {
            format: FORMAT,
            metric: None,
            aggregation: Default::default(),
            aggregator: Default::default(),
            study: None,
            topology: Default::default(),
            name: "simulated".into(),
            // A fixed seed keeps the initial parameters independent of the delivery order.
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
                // The lease is long because this simulator sends no heartbeats.
                lease_s: 3600,
                stall_deadline_s: 86_400,
            },
            clients: Clients {
                count: clients,
                partition: Partition::Iid,
                held_out: 0.0,
                feature_noise: 0.0,
                shared_state: false,
                driven_by_app: false,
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
                evaluate_early: false,
                balance: false,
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
