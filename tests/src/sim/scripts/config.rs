//! Generates the configuration of a simulated run of training scripts from a seed.

use std::fmt;

use windlass_common::codec::Codec;
use windlass_common::ids::WorkerId;
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{
    CUSTOM_MODEL, Cadence, Checkpoints, Clients, Cluster, Codecs, Data, FORMAT, Fedavg, Hosting, Membership,
    Mode, Model, Plan, ROUNDS_MAX, ShareStrategy, StaleGradientPolicy, StalenessScaling, Training,
};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_worker_core::collective::Chunking;

use crate::cluster::{constant_schedule, fedavg, local_work, pull_codecs};
use crate::sim::random_tables;

/// The configuration of a simulated run of training scripts, including its faults.
#[derive(Clone, Debug)]
pub struct Config {
    pub(super) plan: Plan,
    /// The chunk sizes of collective calls, and how many chunks may be in flight.
    pub(super) chunking: Chunking,
    /// For each training stage, the number of operations or pushes that each worker performs.
    pub(super) operation_counts: Vec<Vec<usize>>,
    /// Whether rank 0 of a pushing run also publishes between its pushes.
    pub(super) publishes_midway: bool,
    /// The number of shard requests per 1,000 that break their stream. `duplicates_per_mille` is the number
    /// that are duplicated.
    pub(super) breaks_per_mille: u64,
    /// The number of shard requests per 1,000 that are delivered twice.
    pub(super) duplicates_per_mille: u64,
    /// The maximum number of times that a worker is killed, possibly along with a server.
    pub(super) kills_max: u32,
    /// Whether an observer asks for checkpoints.
    pub(super) requests_checkpoints: bool,
    /// A worker that runs on a different node than the plan specifies, as can happen after a resume.
    pub(super) displaced_worker: Option<WorkerId>,
}

/// Returns the random stream for one part of a script simulation, separate from the streams that generate the
/// cluster simulation of the same seed.
pub(super) fn rng(seed: u64, part: u64) -> Rng {
    Rng::new(seed, RngPurpose::Simulation(1 << 60 | part))
}

pub(in crate::sim) fn pick<T: Clone>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize].clone()
}

impl Config {
    /// Generates a configuration from a seed. Half of all seeds give averaging runs, and the rest give
    /// pushing runs.
    pub fn random(seed: u64) -> Self {
        let rng = &mut rng(seed, 0);
        let (workers, is_averaging) = (1 + rng.below(4) as u32, rng.below(2) == 0);
        Self::sample(seed, rng, workers, is_averaging)
    }

    /// Generates an averaging run in which each node sums its workers' chunks locally. Some nodes have only
    /// one worker, or no server.
    pub fn random_with_node_sums(seed: u64) -> Self {
        let rng = &mut rng(seed, 1 << 50);
        let layouts: [&[u32]; 6] =
            [&[0, 1, 1], &[0, 0, 1, 1], &[0, 1, 0, 1], &[0, 1, 1, 1], &[0, 0, 1, 2, 2], &[0, 1, 0, 0, 1]];
        let nodes = pick(rng, &layouts).to_vec();
        let mut config = Self::sample(seed, rng, nodes.len() as u32, true);
        let plan = &mut config.plan;
        (plan.topology.nodes, plan.cluster.servers) = (nodes, 2 + rng.below(2) as u32);
        plan.model = random_model(rng, plan.cluster.shards());
        if rng.below(8) > 0 {
            plan.codecs = Codecs::default();
        }
        plan.check().expect("a drawn plan is valid");
        config.chunking.summed_from = Some(pick(rng, &[1, 65]));
        config.displaced_worker = (rng.below(8) == 0).then(|| WorkerId(rng.below(3) as u32));
        config
    }

    fn sample(seed: u64, rng: &mut Rng, workers: u32, is_averaging: bool) -> Self {
        let mut plan = random_plan(seed, rng, workers);
        if is_averaging {
            let pulls = Vec::from_iter(pull_codecs().into_iter().filter(|codec| codec.is_stateless()));
            let coded = Codecs { push: pick(rng, &Codec::all()), pull: pick(rng, &pulls) };
            plan.codecs = pick(rng, &[Codecs::default(), coded, coded]);
        } else {
            (plan.training.share, plan.mode) = (Some(ShareStrategy::Updates), random_mode(rng, workers));
            let elastic = Membership::Elastic { workers_max: workers };
            plan.cluster.membership = pick(rng, &[Membership::Fixed, Membership::Fixed, elastic]);
            if plan.mode.name() != "fedasync" && rng.below(4) == 0 {
                plan.optimizer = "momentum".parse().expect("it is an optimizer");
            }
        }
        plan.check().expect("a drawn plan is valid");
        let training = |rng: &mut Rng| {
            let (longest, is_even) = (1 + rng.below(12), rng.below(2) == 0);
            Vec::from_iter(
                (0..workers).map(|_| if is_even { longest } else { rng.below(longest + 1) } as usize),
            )
        };
        let (elements, window) = (64 << rng.below(3), 1 + rng.below(8) as u32);
        Self {
            plan,
            chunking: Chunking {
                elements,
                first_bytes: 16,
                bytes: 40,
                window,
                summed_from: None,
                server_nodes: 1,
            },
            operation_counts: (0..=rng.below(3)).map(|_| training(rng)).collect(),
            publishes_midway: rng.below(3) == 0,
            breaks_per_mille: pick(rng, &[0, 10, 60]),
            duplicates_per_mille: pick(rng, &[0, 30, 200]),
            kills_max: pick(rng, &[0, 0, 1, 3]),
            requests_checkpoints: rng.below(3) == 0,
            displaced_worker: None,
        }
    }

    /// Generates a [random](Self::random) configuration with embedding tables and without compression.
    /// Returns `None` unless the seed gives an averaging run.
    pub fn random_with_tables(seed: u64) -> Option<Self> {
        let mut config = Some(Self::random(seed)).filter(|config| config.plan.is_averaging())?;
        (config.plan.model.tables, config.plan.codecs) = (random_tables(seed), Codecs::default());
        config.plan.check().expect("a drawn plan is valid");
        Some(config)
    }

    /// The number of elements in each variable.
    pub(super) fn tensor_lengths(&self) -> Vec<usize> {
        self.plan.model.variables.iter().map(|variable| variable.len() as usize).collect()
    }
}

fn random_model(rng: &mut Rng, shards: u32) -> Model {
    let variable = |index| Variable::new(format!("v{index}"), &[1 + rng.below(150)], Initializer::Zeros);
    Model::new(CUSTOM_MODEL, (0..=shards).map(variable).collect())
}

fn random_plan(seed: u64, rng: &mut Rng, workers: u32) -> Plan {
    let (servers, shards_per_server) = (1 + rng.below(2) as u32, 1 + rng.below(2) as u32);
    let model = random_model(rng, servers * shards_per_server);
    let steps = Cadence::Steps(1 + rng.below(4));
    Plan {
        format: FORMAT,
        metric: None,
        aggregation: Default::default(),
        aggregator: Default::default(),
        study: None,
        topology: Default::default(),
        name: "scripts".into(),
        seed,
        log: Default::default(),
        mode: Mode::Sync { backup: 0 },
        cluster: Cluster {
            servers,
            dedicated: false,
            shards_per_server,
            replicas: 0,
            workers,
            membership: Membership::Fixed,
            join_deadline_s: 60,
            rejoin_deadline_s: 60,
            // The simulated workers send no heartbeats.
            lease_s: 3600,
            stall_deadline_s: 3600,
        },
        clients: Clients::one_per_worker(workers),
        heterogeneity: Default::default(),
        training: Training {
            batch: 4,
            passes: f64::INFINITY,
            compute_threads: 1,
            evaluate_every: 5 + rng.below(40),
            overlap: true,
            evaluate_early: false,
            balance: false,
            process_group: None,
            interval: None,
            share: Some(ShareStrategy::Average),
        },
        codecs: Codecs::default(),
        optimizer: "sgd".parse().expect("it is an optimizer"),
        schedule: constant_schedule(1.0),
        checkpoints: Checkpoints {
            adaptive: false,
            every: pick(rng, &[Cadence::Never, Cadence::Seconds(1), steps, steps, steps]),
            keep: 2,
        },
        data: Data {
            path: String::new(),
            label_column: String::new(),
            validation: 0,
            train_examples: 100,
            fingerprint: String::new(),
            schema: Default::default(),
        },
        model,
    }
}

fn random_mode(rng: &mut Rng, workers: u32) -> Mode {
    let (scaling, buffer, local) = (StalenessScaling::None, 1 << rng.below(3), local_work(0.1));
    let rounds = |cohort| Mode::Fedavg(Fedavg { hosting: Hosting::Fixed, ..fedavg(ROUNDS_MAX, cohort, 0.1) });
    let modes = [
        Mode::Sync { backup: 0 },
        Mode::Sync { backup: workers / 2 },
        Mode::Async { scaling, compensation: None, in_flight: 1 },
        Mode::Ssp { staleness: Some(rng.below(3)), scaling, compensation: None, in_flight: 1 },
        Mode::Softsync { buffer, scaling, stale: StaleGradientPolicy::Kept },
        Mode::Softsync { buffer, scaling, stale: StaleGradientPolicy::Late },
        rounds(workers),
        rounds(workers.div_ceil(2)),
        Mode::Fedbuff { buffer, scaling, local },
        Mode::Fedasync { scaling, local },
    ];
    pick(rng, &modes)
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            plan,
            chunking,
            operation_counts,
            publishes_midway,
            breaks_per_mille,
            duplicates_per_mille,
            kills_max,
            requests_checkpoints,
            displaced_worker,
        } = self;
        let Plan { seed, mode, cluster, codecs, optimizer, checkpoints, .. } = plan;
        let kind = if plan.is_averaging() { "averaging" } else { "pushing" };
        write!(
            f,
            "scripts of seed {seed}: {kind} in {mode}, {:?}, {}x{} shards, {optimizer}, {} up, {} down, checkpoints \
             {} (requested: {requests_checkpoints}), lengths {operation_counts:?}, publishes midway: {publishes_midway}, \
             {chunking:?}, {breaks_per_mille} breaks and {duplicates_per_mille} duplicates in 1000, {kills_max} kills",
            cluster.membership,
            cluster.servers,
            cluster.shards_per_server,
            codecs.push,
            codecs.pull,
            checkpoints.every,
        )?;
        plan.summed_nodes()
            .iter()
            .try_for_each(|nodes| write!(f, ", nodes {nodes:?}, displaced: {displaced_worker:?}"))?;
        plan.model.tables.iter().try_for_each(|table| write!(f, ", {table:?}"))
    }
}
