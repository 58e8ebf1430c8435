//! Declares the flags of federated learning and of emulated stragglers and links.

use std::time::Duration;

use clap::Args;
use windlass_common::duration;
use windlass_common::plan::{
    ClientWeighting, Hosting, LinkLatency, LinkRate, Partition, Sampler, SlowPattern, StepTime, StragglerWork,
};

use super::aggregate::AggregateFlag;
use super::values::{self, Choice, one_of};

const WEIGHTINGS: &[Choice<ClientWeighting>] =
    &[("examples", ClientWeighting::Examples, None), ("uniform", ClientWeighting::Uniform, None)];
const HOSTINGS: &[Choice<Hosting>] = &[
    (
        "balanced",
        Hosting::Balanced,
        Some("Spread each round's clients evenly; every worker needs all the data"),
    ),
    ("fixed", Hosting::Fixed, Some("Client c always trains on worker c mod n")),
];
const STRAGGLER_POLICIES: &[Choice<StragglerWork>] =
    &[("kept", StragglerWork::Kept, None), ("dropped", StragglerWork::Dropped, None)];

/// Clients, rounds and local training.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Federated learning")]
pub(crate) struct FederatedFlags {
    /// Number of clients [default: one per worker]
    ///
    /// Each client owns one partition of the data. A worker can train several clients.
    #[arg(long, value_name = "N")]
    pub(crate) clients: Option<u32>,
    /// iid, shards:2, dirichlet:0.5, ...
    ///
    /// iid                   Shuffle, and split evenly.
    /// shards:K              Sort by label, and give each client K shards.
    /// labels:K              Give each client K labels.
    /// dirichlet:ALPHA       Draw each client's label mix; ALPHA is the total concentration.
    /// dirichlet-class:BETA  Split each class over the clients.
    /// lognormal:SIGMA       Draw the clients' sizes.
    /// column:NAME           Make one client per value of a column; --clients is not needed.
    /// own                   Let each worker use its own data.
    ///
    /// With a script, each worker is one client, and column:NAME is not available.
    #[arg(long, value_name = "RULE", default_value = "iid", verbatim_doc_comment)]
    pub(crate) partition: Partition,
    /// Fraction of each client's examples to hold out for per-client evaluation
    #[arg(long, value_name = "FRACTION", default_value_t = 0.0)]
    pub(crate) client_holdout: f64,
    /// Variance of Gaussian noise on the last client's features; earlier clients get less noise
    #[arg(long, value_name = "VARIANCE", default_value_t = 0.0)]
    pub(crate) feature_noise: f64,
    /// Number of fedavg rounds [default: from --epochs]
    ///
    /// By default, a script determines its own number of rounds.
    #[arg(long, value_name = "N")]
    pub(crate) rounds: Option<u64>,
    /// Fraction of the clients in each fedavg round; 0 means one client [default: 1; with --clients: see below]
    ///
    /// With --clients, a round has a tenth of the clients by default, but at least ten clients, and at least
    /// one client for each worker.
    #[arg(long, value_name = "FRACTION", conflicts_with = "cohort")]
    pub(crate) fraction: Option<f64>,
    /// Number of clients in each fedavg round, instead of --fraction
    #[arg(long, value_name = "N")]
    pub(crate) cohort: Option<u32>,
    /// Clients to select per round; the first to finish form the cohort [default: the cohort size]
    #[arg(long, value_name = "N")]
    pub(crate) ask: Option<u32>,
    /// Fewest updates that a round needs to avoid being abandoned [default: the cohort size]
    ///
    /// With --round-deadline, --client-dropout or --straggler-work dropped, the default is half the cohort.
    #[arg(long, value_name = "N")]
    pub(crate) quorum: Option<u32>,
    /// End each round after this time, such as 500ms or 2s [default: none]
    ///
    /// The first round's time starts at its first push.
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub(crate) round_deadline: Option<Duration>,
    /// How to select clients: uniform, by-size, round-robin or list:0,1,2/3,4,5
    ///
    /// A list has one group of clients per round, and starts over after its last group.
    #[arg(long, value_name = "RULE", default_value = "uniform", value_parser = values::sampler)]
    pub(crate) sampler: Sampler,
    /// How to weight clients in the average [default: examples; uniform with --sampler by-size]
    ///
    /// The default is also uniform for a script that uses --sync-every and does not know the size of its data.
    #[arg(long, value_name = "RULE", value_parser = one_of(WEIGHTINGS))]
    pub(crate) client_weighting: Option<ClientWeighting>,
    /// How to combine a round's updates: mean, median, trimmed:K or FILE:NAME
    ///
    /// median and trimmed:K are unweighted, and work on each parameter separately. trimmed:K omits the K largest and
    /// the K smallest values. Both rules tolerate faulty clients, but lose much accuracy if the clients' data
    /// differ.
    ///
    /// FILE:NAME, such as rules.py:fednova, is a Python function or a Flower strategy. Pass the same
    /// FILE:NAME again when you resume.
    #[arg(long, value_name = "RULE", default_value = "mean")]
    pub(crate) aggregate: AggregateFlag,
    /// Maximum weight of one update in the mean, in examples [default: no limit]
    #[arg(long, value_name = "N")]
    pub(crate) weight_max: Option<u32>,
    /// How to assign clients to workers [default: balanced; fixed with --slow-workers or --partition own]
    ///
    /// Scripts require fixed, unless they call train_clients and their clients have no state.
    #[arg(long, value_name = "RULE", value_parser = one_of(HOSTINGS))]
    pub(crate) hosting: Option<Hosting>,
    /// Local epochs per client update
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "local_steps")]
    pub(crate) local_epochs: u32,
    /// Local steps per client update, instead of --local-epochs
    #[arg(long, value_name = "N")]
    pub(crate) local_steps: Option<u64>,
    /// Learning rate of the clients
    ///
    /// For a script, this learning rate replaces {lr} in the script's arguments. A script gets the value only
    /// if you pass this flag explicitly.
    #[arg(long, value_name = "LR", default_value_t = 0.1)]
    pub(crate) local_lr: f64,
    /// Factor applied to the clients' learning rate after each round
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    pub(crate) local_lr_decay: f64,
    /// Momentum of the clients' SGD
    #[arg(long, value_name = "MOMENTUM", default_value_t = 0.0)]
    pub(crate) local_momentum: f64,
    /// Weight decay of the clients' SGD
    #[arg(long, value_name = "DECAY", default_value_t = 0.0)]
    pub(crate) local_weight_decay: f64,
    /// Clip the clients' gradients to this L2 norm [default: no clipping]
    #[arg(long, value_name = "NORM")]
    pub(crate) clip_norm: Option<f64>,
    /// Strength of the FedProx proximal term
    #[arg(long, value_name = "MU", default_value_t = 0.0)]
    pub(crate) proximal: f64,
    /// Fraction of a round's clients that finish only some of their local epochs
    #[arg(long, value_name = "FRACTION", default_value_t = 0.0)]
    pub(crate) stragglers: f64,
    /// Whether the partial work of stragglers is used
    #[arg(long, value_name = "POLICY", default_value = "kept", value_parser = one_of(STRAGGLER_POLICIES))]
    pub(crate) straggler_work: StragglerWork,
}

/// Emulated slow workers, dropouts and links.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Emulation")]
pub(crate) struct EmulationFlags {
    /// Estimate the times on a cluster with one node per worker, instead of measuring them here
    ///
    /// The training is real, but the clock and the order of arrival are computed from the flags below, so the
    /// result does not depend on this machine's load. Without --step-time, a short run on one worker measures
    /// the step time.
    #[arg(long)]
    pub(crate) simulate: bool,
    /// Emulated duration of one step: const:20ms, exp:20ms or lognormal:20ms:0.5 [default: none]
    ///
    /// In these examples, 20ms is the mean duration, and 0.5 is the standard deviation of the logarithm of
    /// the duration. A worker sleeps until the emulated duration has passed. Windlass counts the steps whose
    /// computation takes longer, and warns you if these steps distort the result.
    #[arg(long, value_name = "DISTRIBUTION")]
    pub(crate) step_time: Option<StepTime>,
    /// Number of slow workers, counted from the last; requires --step-time
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) slow_workers: u32,
    /// How many times longer a slow worker's step takes
    #[arg(long, value_name = "FACTOR", default_value_t = 4.0)]
    pub(crate) slow_factor: f64,
    /// permanent, or rotate:STEPS to make the workers take turns being slow
    #[arg(long, value_name = "PATTERN", default_value = "permanent")]
    pub(crate) slow_pattern: SlowPattern,
    /// Fraction of a round's clients that drop out
    #[arg(long, value_name = "FRACTION", default_value_t = 0.0)]
    pub(crate) client_dropout: f64,
    /// Bandwidth of each worker's link in each direction, such as 100mbit [default: unlimited]
    #[arg(long, value_name = "RATE")]
    pub(crate) link_rate: Option<LinkRate>,
    /// Bandwidth of each server's link in each direction, which all workers share [default: unlimited]
    ///
    /// With --simulate, this flag places the servers on dedicated nodes.
    #[arg(long, value_name = "RATE")]
    pub(crate) server_link_rate: Option<LinkRate>,
    /// Round-trip time between a worker and the servers, such as 40ms [default: none]
    #[arg(long, value_name = "TIME")]
    pub(crate) link_latency: Option<LinkLatency>,
}
