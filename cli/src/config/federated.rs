//! Builds the federated and emulated parts of a plan.

use windlass_common::plan::{
    Aggregation, COHORT_MAX, ClientWeighting, Clients, Fedavg, Heterogeneity, Hosting, LocalWork, Partition,
    Plan, ROUNDS_MAX, Sampler, Simulation, StragglerWork,
};
use windlass_runs::ModeName;

use super::model_spec::ModelSpec;
use super::run_config::RunConfig;
use crate::args::{OrInf, TrainingFlags};

/// The default fraction of `--clients` in a round (McMahan et al. 2017). Otherwise, the default is all clients.
const FRACTION: f64 = 0.1;
/// The default batch size of a client.
const LOCAL_BATCH_SIZE: u32 = 10;
/// By default, a round has at least this many clients, because it should have updates to average.
const COHORT_MIN: u32 = 10;

impl RunConfig {
    /// Whether a column of the data decides the number of clients.
    pub(super) fn counts_clients(&self) -> bool {
        self.settings.federated.clients.is_none()
            && self.settings.federated.partition.group_column().is_some()
    }

    /// These settings for a column that has so many clients.
    pub(super) fn with_counted_clients(&self, count: u32) -> Self {
        let mut config = self.clone();
        let (flags, cluster) = (&mut config.settings.federated, &mut config.settings.cluster);
        flags.clients = Some(count);
        if self.specified_workers().is_none() && self.ranks.is_none() && self.nodes.is_empty() {
            cluster.workers = cluster.workers.min(count);
        }
        config
    }
}

/// The clients of a plan. Their sizes are filled in when the data is loaded.
pub(super) fn clients(config: &RunConfig, script: Option<&ModelSpec>) -> Clients {
    let (flags, cluster) = (&config.settings.federated, &config.settings.cluster);
    let count = script.map_or(flags.clients, |script| script.clients);
    Clients {
        // With elastic membership, every worker that may join needs a client.
        count: count.unwrap_or(cluster.workers_max.unwrap_or(cluster.workers)),
        partition: flags.partition.clone(),
        held_out: flags.client_holdout,
        feature_noise: flags.feature_noise,
        sizes: Vec::new(),
        shared_state: script.is_some_and(|script| script.has_client_state),
        driven_by_app: script.is_some_and(|script| script.drives_clients),
    }
}

/// How the updates of a round are combined. In a comparison, the other modes ignore these flags.
pub(super) fn aggregation(config: &RunConfig) -> Aggregation {
    let flags = &config.settings.federated;
    match config.settings.mode.name {
        ModeName::Fedavg => {
            Aggregation { rule: flags.aggregate.built_in, norm_max: None, weight_max: flags.weight_max }
        }
        _ => Aggregation::default(),
    }
}

/// The emulated stragglers, dropouts and links.
pub(super) fn heterogeneity(settings: &TrainingFlags) -> Heterogeneity {
    let flags = &settings.emulation;
    Heterogeneity {
        step_time: flags.step_time,
        slow_workers: flags.slow_workers,
        slow_factor: flags.slow_factor,
        slow_pattern: flags.slow_pattern,
        dropout: flags.client_dropout,
        link_rate: flags.link_rate,
        link_latency: flags.link_latency,
        server_link_rate: flags.server_link_rate,
        simulation: flags.simulate.then_some(Simulation { servers: 1, shards_per_server: 1 }),
    }
}

/// The local training of a client.
pub(super) fn local_work(config: &RunConfig) -> LocalWork {
    let flags = &config.settings.federated;
    LocalWork {
        passes: flags.local_epochs,
        steps: flags.local_steps,
        batch: config.settings.optimization.batch_size.map_or(Some(LOCAL_BATCH_SIZE), |OrInf(size)| size),
        rate: flags.local_lr,
        rate_decay: flags.local_lr_decay,
        momentum: flags.local_momentum,
        weight_decay: flags.local_weight_decay,
        clip_norm: flags.clip_norm,
        proximal: flags.proximal,
        stragglers: flags.stragglers,
        straggler_work: flags.straggler_work,
    }
}

/// The number of rounds, if the flags or the script specify it. Otherwise it follows from the epochs. A script with
/// its own training loop ends the run itself.
pub(super) fn specified_rounds(config: &RunConfig, script: Option<&ModelSpec>) -> Option<u64> {
    let of_script = script.and_then(|script| script.rounds.or(script.share.map(|_| ROUNDS_MAX)));
    config.settings.federated.rounds.or(of_script)
}

/// The settings of FedAvg.
pub(super) fn fedavg(config: &RunConfig, script: Option<&ModelSpec>) -> Fedavg {
    let (settings, flags) = (&config.settings, &config.settings.federated);
    let cohort = cohort(config, script);
    let declared_quorum = script.and_then(|script| script.quorum).map(|quorum| quorum.min(cohort));
    let may_miss_updates = flags.round_deadline.is_some()
        || settings.emulation.client_dropout > 0.0
        || flags.straggler_work == StragglerWork::Dropped;
    Fedavg {
        rounds: specified_rounds(config, script).unwrap_or(1),
        cohort,
        asked: flags.ask.unwrap_or(cohort),
        quorum: flags.quorum.or(declared_quorum).unwrap_or(if may_miss_updates {
            cohort.div_ceil(2)
        } else {
            cohort
        }),
        deadline_ms: flags.round_deadline.map(|time| time.as_millis() as u64),
        sampler: flags.sampler.clone(),
        weights: weights(config, script),
        hosting: hosting(config, script),
        local: local_work(config),
    }
}

/// The cohort size: from the flags, or else from the script.
fn cohort(config: &RunConfig, script: Option<&ModelSpec>) -> u32 {
    let (flags, workers) = (&config.settings.federated, config.settings.cluster.workers);
    let initial_clients = script.map_or(flags.clients, |script| script.clients).unwrap_or(workers);
    let of_fraction = |fraction| cohort_of(fraction, initial_clients);
    flags.cohort.or(flags.fraction.map(of_fraction)).unwrap_or_else(|| match script {
        None if flags.clients.is_some() => {
            let wanted = of_fraction(FRACTION).max(COHORT_MIN).max(workers).max(flags.quorum.unwrap_or(0));
            wanted.min(initial_clients).min(flags.ask.unwrap_or(COHORT_MAX))
        }
        None => flags.ask.map_or(workers, |asked| asked.min(workers)),
        Some(spec) => spec.cohort.or(spec.fraction.map(of_fraction)).unwrap_or(clients(config, script).count),
    })
}

/// The cohort size for a fraction of the clients: max(C K, 1) in McMahan et al. 2017, algorithm 1.
pub(super) fn cohort_of(fraction: f64, clients: u32) -> u32 {
    ((fraction * f64::from(clients) + 0.5).floor() as u32).max(1)
}

pub(super) fn weights(config: &RunConfig, script: Option<&ModelSpec>) -> ClientWeighting {
    let flags = &config.settings.federated;
    let lacks_sizes = script.is_some_and(|script| script.share.is_some() && script.examples == 0);
    let is_uniform = config.settings.privacy.dp_clip.is_some()
        || lacks_sizes && config.settings.mode.sync_every.is_some()
        // Large clients are already selected more often, and would otherwise count twice.
        || flags.sampler == Sampler::BySize;
    flags.client_weighting.unwrap_or(if is_uniform {
        ClientWeighting::Uniform
    } else {
        ClientWeighting::Examples
    })
}

pub(super) fn hosting(config: &RunConfig, script: Option<&ModelSpec>) -> Hosting {
    let settings = &config.settings;
    let must_be_fixed = settings.emulation.slow_workers > 0
        || settings.federated.partition == Partition::Own
        || script.is_some_and(ModelSpec::needs_fixed_hosting);
    settings.federated.hosting.unwrap_or(if must_be_fixed { Hosting::Fixed } else { Hosting::Balanced })
}

/// The number of rounds that processes about as many examples as the plan's epochs.
pub(super) fn rounds_for_epochs(plan: &Plan, fedavg: &Fedavg) -> u64 {
    let per_client = plan.data.train_examples as f64 / f64::from(plan.clients.count);
    let per_update = match (fedavg.local.steps, fedavg.local.batch) {
        (None, _) => per_client * f64::from(fedavg.local.passes),
        (Some(steps), Some(batch_size)) => steps as f64 * f64::from(batch_size).min(per_client),
        (Some(steps), None) => steps as f64 * per_client,
    };
    let examples = plan.training.passes * plan.data.train_examples as f64;
    ((examples / (per_update * f64::from(fedavg.cohort))).round() as u64).max(1)
}
