//! Generates the complete configuration of a simulated run from a seed.

use windlass_common::codec::Codec;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::optimizer::{Adam, FedAdam, FedYogi, Momentum, Optimizer, Sgd};
use windlass_common::plan::{
    Cadence, Checkpoints, ClientWeighting, Codecs, Fedavg, Hosting, Membership, Mode, Sampler,
    StaleGradientPolicy, StalenessScaling,
};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_common::schedule::{Schedule, ScheduleShape};

use super::config::{ComputeTime, Config, DiskConfig, Fault, FaultKind, LauncherConfig, NetworkConfig};
use super::network::ProcessId;
use crate::cluster::{fedavg, local_work, pull_codecs};
use crate::problem::NoisyQuadratic;

/// The maximum duration of a generated pause, partition or disk outage.
const FAULT_DURATION_US_MAX: u64 = 30_000_000;

/// The names of the training mode variants that a seed can select.
pub const MODE_NAMES: [&str; 10] =
    ["sync", "backup", "async", "ssp", "softsync", "batchsync", "fedavg", "quorum", "fedbuff", "fedasync"];

/// A random number generator with the distributions needed to generate configurations.
struct ConfigRng(Rng);

impl ConfigRng {
    /// Draws uniformly from `min` to `max`, inclusive.
    fn uniform(&mut self, min: u64, max: u64) -> u64 {
        min + self.0.below(max - min + 1)
    }

    fn choose<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.0.below(of.len() as u64) as usize]
    }

    /// Returns true with probability `1 / of`.
    fn one_in(&mut self, of: u64) -> bool {
        self.0.below(of) == 0
    }

    /// Draws a number from `min` to `max`, with each order of magnitude equally likely.
    fn log_uniform(&mut self, min: u64, max: u64) -> u64 {
        let (min, max) = (min as f64, max as f64);
        (min * libm::pow(max / min, self.0.unit())) as u64
    }
}

/// Returns the entry of [`MODE_NAMES`] that a seed selects.
pub fn mode_name(seed: u64) -> &'static str {
    let mut rng = ConfigRng(Rng::new(seed, RngPurpose::Simulation(0)));
    rng.choose(&MODE_NAMES)
}

impl Config {
    /// Generates a random configuration that depends only on the seed.
    pub fn random(seed: u64) -> Self {
        let (mut config, deliveries) = Self::random_with_message_estimate(seed);
        maybe_federate(seed, deliveries, &mut config);
        config
    }

    /// Like `random`, but without the step that may turn the run into a federation. Tests that rely on a
    /// specific seed use this.
    pub fn random_unfederated(seed: u64) -> Self {
        Self::random_with_message_estimate(seed).0
    }

    /// Generates a configuration and estimates the number of messages that its run delivers.
    fn random_with_message_estimate(seed: u64) -> (Self, u64) {
        let mut rng = ConfigRng(Rng::new(seed, RngPurpose::Simulation(1)));
        let workers = rng.uniform(1, 6) as u32;
        let servers = rng.choose(&[1, 1, 2, 3]);
        let shards_per_server = rng.uniform(1, 2) as u32;
        let clients = workers + rng.uniform(0, 6) as u32;
        let mode = random_mode(seed, &mut rng, workers, clients);
        let pushes = rng.uniform(3, 25);
        let batch = rng.uniform(1, 4) as u32;
        let has_large_variable = rng.one_in(12);
        let work = 2 * u64::from(batch) + u64::from(batch) / 2;
        let rate = rng.choose(&[0.5, 0.1, 0.03]);
        let shape = match rng.uniform(0, 2) {
            0 => ScheduleShape::Constant,
            1 => ScheduleShape::Cosine { final_share: 0.01 },
            _ => ScheduleShape::Step { at: vec![0.5, 0.75], factor: 0.1 },
        };
        let mut config = Self {
            servers,
            shards_per_server,
            clients: mode.local().is_some().then_some(clients),
            dropout: if matches!(mode, Mode::Fedavg(_)) { rng.choose(&[0.0, 0.0, 0.2, 0.5]) } else { 0.0 },
            optimizer: random_optimizer(&mut rng, &mode),
            schedule: Schedule { rate, warm_up: rng.choose(&[0.0, 0.2]), shape },
            problem: NoisyQuadratic {
                has_large_variable,
                small_variables: 6 + rng.uniform(0, 3) as u32,
                batch,
            },
            compute: random_compute_time(&mut rng, workers),
            network: random_network(&mut rng, workers, servers),
            evaluation_interval: rng.choose(&[1, 7, 100]),
            clock_drift_ppm: rng.choose(&[0, 1_000, 50_000]),
            shard_tick_interval_us: rng.choose(&[100_000, 1_000_000]),
            duplicate_push_ppm: rng.choose(&[0, 10_000, 50_000]),
            probe_ppm: rng.choose(&[0, 10_000, 50_000]),
            ..Self::new(seed, mode, workers, pushes * u64::from(workers) * work)
        };
        config.join_timeout_s = rng.choose(&[30, 60, 150]);
        config.rejoin_timeout_s = rng.choose(&[5, 20, 60, 150, 150, 150]);
        config.lease_s = rng.choose(&[3, 10, 10, 30]);
        config.launcher = random_launcher(&mut rng);
        let workers_max = workers + rng.uniform(0, 3) as u32;
        let is_elastic = rng.one_in(2);
        if is_elastic {
            config.membership = Membership::Elastic { workers_max };
            config.clients = config.clients.map(|clients| clients.max(workers_max));
        }
        let deliveries = pushes * u64::from(workers) * u64::from(config.shards()) * 4 + 30;
        if !rng.one_in(5) {
            if rng.one_in(2) {
                // Allow enough restarts and time for the run to recover from its faults.
                let reports_exits = config.launcher.reports_exits;
                config.launcher = LauncherConfig {
                    restarts_max: 1000,
                    restart_delay_us: (50_000, 5_000_000),
                    reports_exits,
                };
                (config.join_timeout_s, config.rejoin_timeout_s) = (150, 150);
            }
            config.faults = random_faults(&mut rng, workers, servers, deliveries);
            if is_elastic {
                add_joins_and_leaves(&mut rng, workers_max, deliveries, &mut config.faults);
            }
        }
        maybe_add_checkpoints(seed, deliveries, &mut config);
        maybe_add_standbys(seed, deliveries, &mut config);
        config.codecs = random_codecs(seed);
        maybe_add_delay_compensation(seed, &mut config);
        maybe_compute_ahead(seed, &mut config);
        maybe_add_step_limits(seed, pushes, &mut config);
        (config, deliveries)
    }
}

/// Enables checkpoints in a third of the runs, and adds server crashes and restarts to them. It uses a
/// separate random stream, so that other random choices are unaffected.
fn maybe_add_checkpoints(seed: u64, deliveries: u64, config: &mut Config) {
    let mut rng = ConfigRng(Rng::new(seed, RngPurpose::Simulation(4)));
    if !rng.one_in(3) {
        return;
    }
    let (steps, seconds) = (rng.choose(&[1, 2, 3, 8]), rng.uniform(1, 4));
    let every = if rng.one_in(4) { Cadence::Seconds(seconds) } else { Cadence::Steps(steps) };
    config.checkpoints = Checkpoints { every, adaptive: false, keep: rng.uniform(1, 3) as u32 };
    // Slow the steps down, so that training does not finish before the coordinator learns of the first step.
    config.compute.mean_us = config.compute.mean_us.max(rng.log_uniform(5_000, 100_000));
    config.shard_tick_interval_us = 100_000;
    let min = rng.log_uniform(50, 20_000);
    config.disk = DiskConfig {
        latency_us: (min, min * rng.choose(&[1, 3, 20])),
        visibility_delay_us: rng.choose(&[0, 0, 100_000, 3_000_000]),
        unsynced_ppm: rng.choose(&[0, 0, 200_000, 1_000_000]),
        corruption_ppm: rng.choose(&[0, 0, 0, 50_000, 200_000]),
    };
    let restarts = [(50_000, 500_000), (50_000, 5_000_000), (1_000_000, 20_000_000)];
    config.server_restart_delay_us = Some(rng.choose(&restarts));
    if !rng.one_in(4) {
        // Workers must keep restarting for as long as servers do.
        let reports_exits = config.launcher.reports_exits;
        config.launcher =
            LauncherConfig { restarts_max: 1000, restart_delay_us: (50_000, 5_000_000), reports_exits };
        (config.join_timeout_s, config.rejoin_timeout_s) = (150, 150);
    }
    for _ in 0..rng.uniform(0, 4) {
        let server = ServerId(rng.uniform(0, u64::from(config.servers) - 1) as u32);
        let kind = match rng.uniform(0, 6) {
            0 => FaultKind::UnwritableDisk(rng.log_uniform(10_000, FAULT_DURATION_US_MAX)),
            1 | 2 => FaultKind::CrashNode(server),
            _ => FaultKind::CrashServer(server),
        };
        // Most faults occur late enough that there may be a checkpoint to resume from.
        let min = if rng.one_in(3) { 0 } else { deliveries / 3 };
        config.faults.push(Fault { after_messages: rng.uniform(min, deliveries * 3 / 2), kind });
    }
    config.faults.sort_by_key(|f| f.after_messages);
}

/// In some runs, gives each shard a standby and adds faults that can affect any server. It uses a separate
/// random stream.
fn maybe_add_standbys(seed: u64, deliveries: u64, config: &mut Config) {
    let mut rng = ConfigRng(Rng::new(seed, RngPurpose::Simulation(6)));
    let is_possible = match config.mode {
        Mode::Sync { backup } => backup == 0,
        Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedavg(_) => true,
        Mode::Softsync { .. } | Mode::Fedbuff { .. } | Mode::Fedasync { .. } => false,
    };
    // Two fifths of the runs that support standbys get them, which is a fifth of all runs.
    if !is_possible || rng.uniform(1, 5) > 2 {
        return;
    }
    if let Mode::Sync { .. } = config.mode {
        config.membership = Membership::Fixed;
        config.faults.retain(|fault| !matches!(fault.kind, FaultKind::Join(_) | FaultKind::Leave(_)));
    }
    let servers = config.servers.max(rng.uniform(2, 4) as u32);
    (config.replicas, config.servers) = (1, servers);
    if servers == 4 {
        // The models are too small for more shards.
        config.shards_per_server = 1;
    }
    config.network.bandwidth_limits.retain(|(place, _)| matches!(place, ProcessId::Worker(_)));
    config.compute.mean_us = config.compute.mean_us.max(rng.log_uniform(5_000, 200_000));
    config.shard_tick_interval_us = 100_000;
    let after = [None, Some((50_000, 500_000)), Some((50_000, 5_000_000)), Some((1_000_000, 20_000_000))];
    config.server_restart_delay_us = rng.choose(&after);
    if !rng.one_in(4) {
        let reports_exits = config.launcher.reports_exits;
        config.launcher =
            LauncherConfig { restarts_max: 1000, restart_delay_us: (50_000, 5_000_000), reports_exits };
        (config.join_timeout_s, config.rejoin_timeout_s) = (150, 150);
    }
    if rng.one_in(4) {
        config.faults.retain(|fault| matches!(fault.kind, FaultKind::CrashWorker(_)));
    }
    for _ in 0..rng.choose(&[0, 1, 1, 1, 2, 3, 5]) {
        let server = ServerId(rng.uniform(0, u64::from(servers) - 1) as u32);
        let other = ServerId((server.0 + rng.uniform(1, u64::from(servers) - 1) as u32) % servers);
        let (here, duration_us) = (ProcessId::Server(server), rng.log_uniform(10_000, FAULT_DURATION_US_MAX));
        let kind = match rng.uniform(0, 9) {
            0..=3 => FaultKind::CrashServer(server),
            4 => FaultKind::CrashNode(server),
            5 => FaultKind::Pause(here, duration_us),
            // Separate a primary from its standby, or a server from the coordinator.
            6 | 7 => random_partition(&mut rng, here, ProcessId::Server(other), duration_us),
            _ if server.0 > 0 => {
                random_partition(&mut rng, here, ProcessId::Server(ServerId(0)), duration_us)
            }
            _ => FaultKind::CrashServer(server),
        };
        // Aim some faults at a standby's initial sync, which happens soon after its primary starts and after
        // another replica is lost.
        let after_messages = match rng.uniform(0, 3) {
            0 => rng.uniform(0, 60 + u64::from(servers) * 20),
            _ => rng.uniform(0, deliveries * 2),
        };
        config.faults.push(Fault { after_messages, kind });
        if rng.one_in(4) {
            let after_messages = after_messages + rng.uniform(1, 200);
            config.faults.push(Fault { after_messages, kind: FaultKind::CrashServer(other) });
        }
    }
    config.faults.sort_by_key(|f| f.after_messages);
}

/// Draws codecs for a third of the runs from a separate random stream. The other runs use f32. The f16 codec
/// is excluded because diverging runs overflow its range.
fn random_codecs(seed: u64) -> Codecs {
    let mut rng = ConfigRng(Rng::new(seed, RngPurpose::Simulation(7)));
    if !rng.one_in(3) {
        return Codecs::default();
    }
    let mut all: Vec<Codec> = Codec::all().into_iter().filter(|codec| *codec != Codec::F16).collect();
    all.push("topk:20%".parse().expect("it is a codec"));
    let push = rng.choose(&all);
    let mut pulls: Vec<Codec> =
        pull_codecs().into_iter().filter(|codec| ![Codec::F16, Codec::Int4].contains(codec)).collect();
    pulls.push("topk:20%".parse().expect("it is a codec"));
    match rng.choose(&pulls) {
        // Pair int4 pull patches with int4 pushes, as users do.
        Codec::TopK { .. } if push == Codec::Int4 => Codecs { push, pull: push },
        pull => Codecs { push, pull },
    }
}

/// Enables delay compensation in about half of the runs that support it, using a separate random stream.
///
/// Runs with momentum are excluded. On this problem, stale pushes make the velocity oscillate with growing
/// amplitude, so the squared gradients would soon overflow.
fn maybe_add_delay_compensation(seed: u64, config: &mut Config) {
    let mut rng = ConfigRng(Rng::new(seed, RngPurpose::Simulation(8)));
    let sampled = rng.choose(&[None, None, None, Some(0.0), Some(0.04), Some(0.04), Some(0.2), Some(0.2)]);
    let has_momentum = matches!(config.optimizer, Optimizer::Momentum(_) | Optimizer::Nesterov(_));
    if has_momentum {
        return;
    }
    if let Mode::Async { compensation, .. } | Mode::Ssp { compensation, .. } = &mut config.mode {
        *compensation = sampled;
    }
}

/// Allows two gradients in flight in a third of the runs that support it, using a separate random stream.
fn maybe_compute_ahead(seed: u64, config: &mut Config) {
    let mut rng = ConfigRng(Rng::new(seed, RngPurpose::Simulation(9)));
    let is_enabled = rng.one_in(3);
    if let Mode::Async { in_flight, .. } | Mode::Ssp { staleness: None | Some(1..), in_flight, .. } =
        &mut config.mode
    {
        *in_flight = 1 + u32::from(is_enabled);
    }
}

/// Makes the workers wait for the final parameters in a quarter of all runs. In most of these runs, each
/// worker also stops at its own step limit. It uses a separate random stream.
fn maybe_add_step_limits(seed: u64, pushes: u64, config: &mut Config) {
    let mut rng = ConfigRng(Rng::new(seed, RngPurpose::Simulation(10)));
    if !rng.one_in(4) {
        return;
    }
    let is_planned = rng.one_in(4);
    let step_limit = |rng: &mut ConfigRng| if is_planned { u64::MAX } else { rng.uniform(1, pushes * 3 / 2) };
    config.step_limits = (0..config.workers_max()).map(|_| step_limit(&mut rng)).collect();
}

/// Turns half of the runs with a quorum into federations that select every client, and makes some of their
/// sites fail. It uses a separate random stream.
fn maybe_federate(seed: u64, deliveries: u64, config: &mut Config) {
    let mut rng = ConfigRng(Rng::new(seed, RngPurpose::Simulation(20)));
    let (Mode::Fedavg(fedavg), Some(clients @ 2..)) = (&mut config.mode, config.clients) else { return };
    if mode_name(seed) != "quorum" || rng.one_in(2) {
        return;
    }
    (fedavg.hosting, fedavg.asked, fedavg.cohort) = (Hosting::Fixed, clients, clients);
    fedavg.quorum = rng.uniform(1, u64::from(clients) - 1) as u32;
    if rng.one_in(2) {
        (fedavg.deadline_ms, config.dropout) = (None, 0.0);
    }
    for _ in 0..rng.uniform(0, 3) {
        let site = WorkerId(rng.uniform(0, u64::from(config.workers) - 1) as u32);
        let kind = rng.choose(&[FaultKind::Abort(site), FaultKind::CrashWorker(site)]);
        config.faults.push(Fault { after_messages: rng.uniform(0, deliveries), kind });
    }
    config.faults.sort_by_key(|f| f.after_messages);
}

fn random_scaling(rng: &mut ConfigRng) -> StalenessScaling {
    match rng.uniform(0, 3) {
        0 => StalenessScaling::None,
        1 => StalenessScaling::Inverse,
        2 => StalenessScaling::Polynomial { exponent: 0.5 },
        _ => StalenessScaling::Hinge { a: 2.0, b: 1.0 },
    }
}

fn random_mode(seed: u64, rng: &mut ConfigRng, workers: u32, clients: u32) -> Mode {
    let scaling = random_scaling(rng);
    let buffer = rng.uniform(1, u64::from(workers) + 2) as u32;
    let work = local_work(rng.choose(&[0.1, 0.3]));
    match mode_name(seed) {
        "backup" if workers > 1 => Mode::Sync { backup: rng.uniform(1, u64::from(workers) - 1) as u32 },
        "sync" | "backup" => Mode::Sync { backup: 0 },
        "async" => Mode::Async { scaling, compensation: None, in_flight: 1 },
        "ssp" => {
            let staleness = rng.choose(&[Some(0), Some(1), Some(2), Some(5), None]);
            Mode::Ssp { staleness, scaling, compensation: None, in_flight: 1 }
        }
        "softsync" => Mode::Softsync { buffer, scaling, stale: StaleGradientPolicy::Kept },
        "batchsync" => Mode::Softsync { buffer, scaling, stale: StaleGradientPolicy::Late },
        "fedbuff" => Mode::Fedbuff { buffer, scaling, local: work },
        "fedasync" => Mode::Fedasync { scaling, local: work },
        kind => {
            let cohort = rng.uniform(1, u64::from(clients)) as u32;
            let mut rounds = Fedavg {
                sampler: match rng.uniform(0, 3) {
                    0 => Sampler::BySize,
                    1 => Sampler::RoundRobin,
                    _ => Sampler::Uniform,
                },
                weights: rng.choose(&[ClientWeighting::Examples, ClientWeighting::Uniform]),
                hosting: rng.choose(&[Hosting::Balanced, Hosting::Fixed]),
                ..fedavg(rng.uniform(2, 15), cohort, work.rate)
            };
            if kind == "quorum" {
                rounds.asked = rng.uniform(u64::from(cohort), u64::from(clients)) as u32;
                rounds.quorum = rng.uniform(1, u64::from(cohort)) as u32;
                rounds.deadline_ms = rng.choose(&[None, Some(50), Some(500), Some(5_000)]);
            }
            Mode::Fedavg(rounds)
        }
    }
}

fn random_optimizer(rng: &mut ConfigRng, mode: &Mode) -> Optimizer {
    let sampled = rng.choose(&[
        Optimizer::Sgd(Sgd::default()),
        Optimizer::Momentum(Momentum::default()),
        Optimizer::Nesterov(Momentum { mu: 0.8, weight_decay: 0.0 }),
        Optimizer::Adam(Adam::default()),
        Optimizer::FedAdam(FedAdam::default()),
        Optimizer::FedYogi(FedYogi::default()),
    ]);
    if matches!(mode, Mode::Fedasync { .. }) { Optimizer::Sgd(Sgd::default()) } else { sampled }
}

fn random_compute_time(rng: &mut ConfigRng, workers: u32) -> ComputeTime {
    let straggler = rng.one_in(3).then(|| {
        let worker = WorkerId(rng.uniform(0, u64::from(workers) - 1) as u32);
        (worker, rng.uniform(2, 8))
    });
    ComputeTime { mean_us: rng.log_uniform(500, 500_000), is_exponential: rng.one_in(2), straggler }
}

fn random_network(rng: &mut ConfigRng, workers: u32, servers: u32) -> NetworkConfig {
    let min = rng.log_uniform(20, 20_000);
    let slow =
        rng.one_in(6).then(|| (random_process(rng, workers, servers), rng.log_uniform(50_000, 10_000_000)));
    NetworkConfig {
        delay_us: (min, min * rng.choose(&[1, 2, 10])),
        jitter_us: rng.choose(&[0, min / 2, 5 * min]),
        loss_ppm: rng.choose(&[0, 0, 1_000, 20_000, 100_000]),
        bandwidth_limits: slow.into_iter().collect(),
    }
}

fn random_launcher(rng: &mut ConfigRng) -> LauncherConfig {
    let restart_delay_us = rng.choose(&[(50_000, 500_000), (50_000, 5_000_000), (1_000_000, 200_000_000)]);
    LauncherConfig {
        restarts_max: rng.choose(&[0, 1, 3, 1000]),
        restart_delay_us,
        reports_exits: rng.one_in(2),
    }
}

fn random_process(rng: &mut ConfigRng, workers: u32, servers: u32) -> ProcessId {
    match rng.uniform(0, u64::from(workers + servers) - 1) as u32 {
        worker if worker < workers => ProcessId::Worker(WorkerId(worker)),
        other => ProcessId::Server(ServerId(other - workers)),
    }
}

fn random_faults(rng: &mut ConfigRng, workers: u32, servers: u32, deliveries: u64) -> Vec<Fault> {
    let count = rng.choose(&[1, 1, 2, 2, 3, 4, 6, 10]);
    let has_fatal_fault = rng.one_in(8);
    let mut faults: Vec<Fault> = (0..count)
        .map(|number| {
            // Faults can occur at any time, with extra weight on the period in which processes are joining.
            let after_messages = if rng.one_in(5) { rng.uniform(0, 60) } else { rng.uniform(0, deliveries) };
            let kind = if number == 0 && has_fatal_fault {
                random_fatal_fault(rng, workers, servers)
            } else {
                random_fault(rng, workers, servers)
            };
            Fault { after_messages, kind }
        })
        .collect();
    faults.sort_by_key(|f| f.after_messages);
    faults
}

/// Adds voluntary worker joins and departures. Worker 0 never leaves, because one worker must remain until
/// the end.
fn add_joins_and_leaves(rng: &mut ConfigRng, workers_max: u32, deliveries: u64, faults: &mut Vec<Fault>) {
    for _ in 0..rng.uniform(0, 4) {
        let worker = WorkerId(rng.uniform(0, u64::from(workers_max) - 1) as u32);
        let kind =
            if worker.0 > 0 && rng.one_in(2) { FaultKind::Leave(worker) } else { FaultKind::Join(worker) };
        faults.push(Fault { after_messages: rng.uniform(0, deliveries), kind });
    }
    faults.sort_by_key(|f| f.after_messages);
}

fn random_fatal_fault(rng: &mut ConfigRng, workers: u32, servers: u32) -> FaultKind {
    match rng.uniform(0, 5) {
        0 => FaultKind::DiskFull,
        1 => FaultKind::Abort(WorkerId(rng.uniform(0, u64::from(workers) - 1) as u32)),
        _ => FaultKind::CrashServer(ServerId(rng.uniform(0, u64::from(servers) - 1) as u32)),
    }
}

fn random_fault(rng: &mut ConfigRng, workers: u32, servers: u32) -> FaultKind {
    let worker = WorkerId(rng.uniform(0, u64::from(workers) - 1) as u32);
    let server = ServerId(rng.uniform(0, u64::from(servers) - 1) as u32);
    let duration_us = rng.log_uniform(10_000, FAULT_DURATION_US_MAX);
    // A long server outage ends the run, so most outages are short.
    let short = if rng.one_in(4) { duration_us } else { duration_us.min(2_000_000) };
    match rng.uniform(0, 9) {
        0 if rng.one_in(4) => FaultKind::Conclude,
        0..=2 => FaultKind::CrashWorker(worker),
        3 => FaultKind::Pause(ProcessId::Worker(worker), duration_us),
        4 => FaultKind::Pause(ProcessId::Server(server), short),
        5 | 6 => FaultKind::Disconnect(worker, server),
        7 | 8 => random_partition(rng, ProcessId::Worker(worker), ProcessId::Server(server), duration_us),
        _ if server.0 > 0 => {
            random_partition(rng, ProcessId::Server(ServerId(0)), ProcessId::Server(server), short)
        }
        _ => FaultKind::CrashWorker(worker),
    }
}

fn random_partition(rng: &mut ConfigRng, a: ProcessId, b: ProcessId, duration_us: u64) -> FaultKind {
    let (from, to) = if rng.one_in(2) { (a, b) } else { (b, a) };
    FaultKind::Partition { from, to, is_bidirectional: rng.one_in(2), duration_us }
}
