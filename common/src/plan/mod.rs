//! Defines the plan, which is the complete, validated configuration of a run.
//!
//! A `Plan` combines the training `Mode`, the `Cluster`, the `Model`, the `Data`, the optimizer and the
//! codecs. Every process receives the same TOML text, and `Plan::parse` validates it. Equal plans serialize
//! to the same text, so processes can compare plans by hash. The text carries a format version, and all
//! versions from `FORMAT_MIN` to `FORMAT` can be read.

mod aggregation;
mod aggregator;
mod check;
mod checkpoints;
mod cluster;
mod evaluation;
mod federated;
mod folding;
mod hashed;
mod heterogeneity;
mod log;
mod look_ahead;
mod mode;
mod partition;
mod privacy;
mod process_group;
mod ratings;
mod schema;
mod secure;
mod share;
mod simulation;
mod study;
mod tables;
mod topology;

use std::fmt::Display;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

pub use aggregation::{Aggregation, AggregationRule};
pub use aggregator::{AggregatorSettings, ClientPrivacy, CustomRule};
pub use checkpoints::{
    CADENCE_SECONDS_MAX, Cadence, Checkpoints, KEEP_ALL, KEEP_MAX, ParseCadenceError,
    final_checkpoint_timeout_s,
};
pub use cluster::{Cluster, JOIN_TIMEOUT_S, LEASE_S, REJOIN_TIMEOUT_S, STALL_TIMEOUT_S};
pub use federated::{
    CLIENTS_MAX, COHORT_MAX, ClientWeighting, Fedavg, Hosting, LocalWork, ROUNDS_MAX, Sampler, StragglerWork,
};
pub use folding::Folding;
pub use hashed::{FilePosition, HashedSchema, IndexedFile, RowList};
pub use heterogeneity::{
    Heterogeneity, LINK_RATE_RANGE, LinkLatency, LinkRate, SIGMA_MAX, SLOW_FACTOR_MAX, STEP_TIME_MAX_US,
    SlowPattern, StepTime,
};
pub use log::LogRetention;
pub use mode::{
    COMPENSATED_WORKERS_MAX, Membership, Mode, POLYNOMIAL_EXPONENT, StaleGradientPolicy, StalenessScaling,
};
pub use partition::{DIRICHLET_CLASS_DRAWS_MAX, DIRICHLET_CLASS_EXAMPLES_MIN, Partition, PartitionError};
pub use process_group::ProcessGroup;
pub use ratings::{RatingColumns, RatingScale, RatingSchema};
pub use schema::{DecimalSeparator, FeatureScale, Schema};
pub use share::ShareStrategy;
pub use simulation::{SIMULATED_RATE_CHECKED, Simulation};
pub use study::{SITES_MAX, Study};
pub use topology::Topology;

use crate::codec::{Codec, Patch, Precision};
use crate::cohort::ClientAssignment;
use crate::embedding::TableSpec;
use crate::ids::{Examples, Step, WorkerId};
use crate::layout::{Layout, LayoutError, Variable};
use crate::metric::{self, Metric};
use crate::optimizer::Optimizer;
use crate::placement::{BUCKET_SHARD_PARAMETERS_MIN, Placement, PlacementError, SHARDS_MAX};
use crate::schedule::Schedule;
use crate::text::is_default;

/// The current version of the plan's file format.
pub const FORMAT: u32 = 21;
/// The oldest plan format that can be read.
///
/// A plan is never upgraded. A plan without a schema does not gain one, and its data is read in the same way
/// as when the plan was created.
pub const FORMAT_MIN: u32 = 2;
/// The model name for a custom model, which only the user's worker program defines.
pub const CUSTOM_MODEL: &str = "own";
/// A sentinel for [`Training::evaluate_every`] that evaluates only the final model.
pub const EVALUATE_NEVER: u64 = i64::MAX as u64;
/// A sentinel for [`Training::evaluate_every`] that evaluates only the initial and the final model.
pub const EVALUATE_AT_ENDS: u64 = EVALUATE_NEVER - 1;
/// The maximum size of a serialized plan, in bytes.
pub const TEXT_BYTES_MAX: usize = 16 << 20;
/// The maximum number of workers in a run. Every server has a connection to each worker.
pub const WORKERS_MAX: u32 = 1024;
/// The maximum number of servers in a run.
pub const SERVERS_MAX: u32 = 128;
/// The maximum number of shards per server. A worker has a stream to each shard.
pub const SHARDS_PER_SERVER_MAX: u32 = 32;
/// The default number of buckets of a large model. Only the first bucket's push and the last one's reply have a link to
/// themselves, so an exchange takes 9/8 of the time for one direction.
const BUCKETS: u32 = 8;
/// The maximum batch size per worker. Counts up to this limit are exact in f32.
pub const BATCH_MAX: u32 = 1 << 24;
/// The maximum number of examples processed for one push, including repetitions.
pub const WORK_MAX: u64 = 1 << 40;
/// The maximum number of bytes that one server may use for held pushes, or for the parameter versions that
/// delay compensation retains. Each counts at the full size of the server's part of the model. A plan that
/// needs more is rejected.
pub const HELD_BYTES_MAX: u64 = 64 << 30;

/// The maximum number of bytes of error-feedback residuals that one server may store for checkpoints. The
/// estimate assumes one residual per client, or one per pair of worker and client with balanced hosting. A
/// plan that needs more is rejected.
pub const RESIDUAL_BYTES_MAX: u64 = 64 << 30;

/// The complete, validated configuration of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The plan's format version, from [`FORMAT_MIN`] to [`FORMAT`].
    pub format: u32,
    /// The run's name, which is also the name of its directory.
    pub name: String,
    /// The seed of all random numbers in the run. It is at most 2^63 - 1, the largest TOML integer.
    pub seed: u64,
    /// The retention policy for push records in the run's log.
    #[serde(default, skip_serializing_if = "is_default")]
    pub log: LogRetention,
    /// The metric of `--metric`. See [`Plan::ranking_metric`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<Metric>,
    /// The training mode, such as sync, async or fedavg.
    pub mode: Mode,
    /// The rules for accepting and aggregating federated updates.
    #[serde(default, skip_serializing_if = "is_default")]
    pub aggregation: Aggregation,
    /// The aggregator that finishes each round in place of the shards, if any.
    #[serde(default, skip_serializing_if = "AggregatorSettings::is_none")]
    pub aggregator: AggregatorSettings,
    /// The settings of a study; `None` for any other run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub study: Option<Study>,
    /// The servers and workers of the run.
    pub cluster: Cluster,
    /// The grouping of processes into nodes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub topology: Topology,
    /// The clients that own the training data, and how the data is partitioned among them.
    pub clients: Clients,
    /// The emulated cluster, if any.
    #[serde(default)]
    pub heterogeneity: Heterogeneity,
    /// The batch size, the number of epochs and other settings of the training loop.
    pub training: Training,
    /// The wire encodings of pushes and pulls.
    #[serde(default, skip_serializing_if = "is_default")]
    pub codecs: Codecs,
    /// The optimizer with which the shards apply the mean gradient.
    pub optimizer: Optimizer,
    /// The learning rate as a function of the examples applied.
    pub schedule: Schedule,
    /// The checkpoint interval and retention policy.
    #[serde(default)]
    pub checkpoints: Checkpoints,
    /// The training and test data.
    pub data: Data,
    /// The model's name, tensors and embedding tables.
    pub model: Model,
}

/// The clients that own the training data, and how the data is partitioned among them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Clients {
    /// The number of clients.
    pub count: u32,
    /// The rule that partitions the examples among the clients.
    pub partition: Partition,
    /// The fraction of each client's examples that is held out from training for evaluation. It is at least 0
    /// and below 1.
    #[serde(default)]
    pub held_out: f64,
    /// The variance of the noise added to the last client's features. The variance increases from client to
    /// client, up to this value.
    #[serde(default)]
    pub feature_noise: f64,
    /// The number of examples of each client; empty if they were not known when the plan was made.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sizes: Vec<u32>,
    /// Whether the workers share the clients' state outside the servers, as those of a Flower app do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared_state: bool,
    /// Whether the loop of a Flower app sends the clients their messages. The servers then hold only a placeholder.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub driven_by_app: bool,
}

impl Clients {
    /// Creates one client per worker, with a random IID partition of the data.
    pub fn one_per_worker(workers: u32) -> Self {
        Self { count: workers, partition: Partition::Iid, ..Self::default() }
    }
}

/// The stopping condition for training, which also sets the unit of progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Training ends after the given number of examples has been applied.
    Examples(u64),
    /// Training ends after the given number of rounds has closed.
    Rounds(u64),
}

impl Goal {
    /// Returns the progress in the goal's unit, for a run that has closed `open` steps and applied `examples`
    /// examples.
    pub fn position(self, open: Step, examples: Examples) -> u64 {
        match self {
            Self::Examples(_) => examples.0,
            Self::Rounds(_) => open.0,
        }
    }

    /// Returns the number of examples or rounds at which training ends.
    pub fn total(self) -> u64 {
        match self {
            Self::Examples(total) | Self::Rounds(total) => total,
        }
    }
}

/// The settings of the training loop, such as the batch size and the number of epochs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Training {
    /// The batch size, in examples per worker and step.
    pub batch: u32,
    /// The number of epochs, counted in examples across all workers. It may be fractional. It is infinite if
    /// the workers decide when training ends, which only custom worker programs can do. A study may also have
    /// no epoch limit.
    pub passes: f64,
    /// The number of threads that each worker uses to compute one gradient.
    pub compute_threads: u32,
    /// The interval between evaluations, in applied examples, or in rounds for fedavg.
    pub evaluate_every: u64,
    /// Whether evaluations are closer together during the first four intervals, where a metric changes most.
    #[serde(default, skip_serializing_if = "is_default")]
    pub evaluate_early: bool,
    /// Whether communication overlaps with computation, in modes whose workers push gradients. If so,
    /// gradients are sent layer by layer as they are computed, and parameters are used as they arrive. This
    /// does not change any numerical result.
    #[serde(default = "yes", skip_serializing_if = "is_yes")]
    pub overlap: bool,
    /// Whether a script's workers claim the batches of an epoch one by one, instead of taking equal parts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub balance: bool,
    /// How long a worker's script takes local steps before it pushes its model delta. If this is `None`, it
    /// pushes after every step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<SyncInterval>,
    /// The strategy by which the workers of a user's script combine their work. It is `None` for built-in
    /// models, `train_clients` and plans before format 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<ShareStrategy>,
    /// Present if the script has opened a `torch.distributed` process group over the servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process_group: Option<ProcessGroup>,
}

/// The synchronization interval of a worker that takes local steps between pushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyncInterval {
    /// The length of local training between pushes, in steps or seconds.
    pub every: Cadence,
    /// The number of updates in flight per worker. With 2, a worker continues training while it awaits the
    /// reply to its last push, and then merges the reply with its local progress.
    pub in_flight: u32,
}

fn yes() -> bool {
    true
}

fn is_yes(is: &bool) -> bool {
    *is
}

/// The codecs for pushes and pulls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Codecs {
    /// The codec of pushes. The residual of a biased codec is added to the next push of the same client.
    pub push: Codec,
    /// The codec for pulled parameters. It must be stateless, so that a worker can skip a version. The
    /// exceptions are top-k and int4, which send patches to a reference that all workers share.
    pub pull: Codec,
}

impl Codecs {
    /// Sends each tensor in its own precision.
    pub const NATIVE: Self = Self { push: Codec::Native, pull: Codec::Native };

    /// Whether either codec [compresses](Codec::compresses).
    pub fn compress(self) -> bool {
        self.push.compresses() || self.pull.compresses()
    }

    /// The codecs for a model with these precisions. If the list is empty, `native` becomes `f32`, which copies less.
    #[must_use]
    pub fn for_model(self, precisions: &[Precision]) -> Self {
        let resolve = |codec: Codec| {
            if precisions.is_empty() { codec.for_precision(Precision::Float32) } else { codec }
        };
        Self { push: resolve(self.push), pull: resolve(self.pull) }
    }

    /// Returns the codec for the pull of `step`. The final parameters are sent losslessly, because workers
    /// evaluate and save them.
    pub fn of_pull(self, step: Step) -> Codec {
        if step == Step::RESULT { Codec::F32 } else { self.pull }
    }

    fn check(self) -> Result<(), PlanError> {
        if self.pull.is_stateless() || Patch::for_codec(self.pull).is_some() {
            return Ok(());
        }
        let hint =
            "use native, f32, bf16, f16, int8, int4, or topk with at least 1.5625% (1 in 64 parameters)";
        PlanError::range("--pull-codec", self.pull, hint)
    }
}

/// The location, size and schema of a run's dataset.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Data {
    /// The dataset's path on the node that launched the run. A worker on another node may specify its own
    /// copy.
    pub path: String,
    /// The name of the label column in CSV data.
    pub label_column: String,
    /// The number of training examples that are held out for evaluation, in place of the test data.
    #[serde(default)]
    pub validation: u64,
    /// The total number of training examples across all clients.
    pub train_examples: u64,
    /// A hash of the whole dataset as 16 hexadecimal digits, which each worker uses to verify its copy. It is
    /// empty if the data was unavailable when the plan was created.
    pub fingerprint: String,
    /// The class names, feature names and feature scaling.
    #[serde(default, skip_serializing_if = "is_default")]
    pub schema: Schema,
}

/// The description of a run's model: its name, tensors and embedding tables.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Model {
    /// The name that identifies the model to workers, such as `2nn`.
    pub name: String,
    /// The model's variables, in computation order.
    pub variables: Vec<Variable>,
    /// The update rule of each variable. If this is empty, all variables use the plan's optimizer and
    /// learning rate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub updates: Vec<UpdateRule>,
    /// The type of each variable in the script. If this is empty, all variables are float32.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub precisions: Vec<Precision>,
    /// A digest of the frozen parameters, which must be identical on all workers. It is empty if there are
    /// none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub untrained: String,
    /// The model's embedding tables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<TableSpec>,
}

impl Model {
    /// Creates a model whose variables all use the plan's optimizer and learning rate.
    pub fn new(name: impl Into<String>, variables: Vec<Variable>) -> Self {
        Self { name: name.into(), variables, ..Self::default() }
    }

    /// For each variable, whether its rule is [`UpdateRule::Change`]. The result may be empty if none is.
    pub fn statistics(&self) -> Vec<bool> {
        self.updates.iter().map(|rule| *rule == UpdateRule::Change).collect()
    }

    /// Compares the model's tensors with these names and shapes, in order. Describes the first pair that differs,
    /// with the model's tensor first.
    pub fn first_difference<'a>(
        &self,
        tensors: impl IntoIterator<Item = (&'a str, &'a [u64])>,
    ) -> Option<(String, String)> {
        let describe = |tensor: Option<(&str, &[u64])>| {
            tensor.map_or("no more tensors".to_owned(), |(name, shape)| format!("{name} of shape {shape:?}"))
        };
        let mut own =
            self.variables.iter().map(|variable| (variable.name.as_str(), variable.shape.as_slice()));
        let mut others = tensors.into_iter();
        loop {
            match (own.next(), others.next()) {
                (None, None) => return None,
                (own, other) if own != other => return Some((describe(own), describe(other))),
                _ => {}
            }
        }
    }
}

/// The rule by which the servers apply pushes to a variable.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "by", rename_all = "lowercase", deny_unknown_fields)]
pub enum UpdateRule {
    /// Uses the plan's optimizer, with a learning rate multiplier and an optional weight decay for this
    /// variable.
    Optimizer {
        /// The multiplier for the plan's learning rate.
        rate: f64,
        /// The weight decay for this variable, which overrides the optimizer's.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        weight_decay: Option<f64>,
    },
    /// Averages the workers' values, regardless of the optimizer, the learning rate and the codecs. This is used
    /// for running statistics that workers maintain during training. A push holds their change, unless the mode
    /// [mixes statistics](Mode::mixes_statistics).
    Change,
}

/// An error from parsing or validating a plan.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs)]
pub enum PlanError {
    #[error("invalid plan: {0}")]
    Text(String),
    #[error("the plan has {found} bytes, over the limit of {TEXT_BYTES_MAX}")]
    TooLong { found: usize },
    #[error(
        "the plan has format {found}, but this version of Windlass reads formats {FORMAT_MIN} to {FORMAT}"
    )]
    Format { found: u32 },
    #[error("`{flag}` {problem}")]
    Aggregator { flag: String, problem: String },
    #[error("{}", range_message(flag, found, possible))]
    Range { flag: &'static str, found: String, possible: String },
    #[error("the embedding table `{name}` {problem}")]
    Table { name: String, problem: String },
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error(transparent)]
    Placement(#[from] PlacementError),
}

/// Formats a `Range` error. `flag` is a flag or a description of the setting. If `found` is empty, `possible`
/// is the whole explanation instead of a hint.
fn range_message(flag: &str, found: &str, possible: &str) -> String {
    let name = if flag.starts_with("--") { format!("`{flag}`") } else { flag.to_owned() };
    match found {
        "" => format!("invalid {name}: {possible}"),
        found => format!("{name} cannot be {found}; hint: {possible}"),
    }
}

impl PlanError {
    /// Returns an error for an invalid flag value, with a hint on what is allowed.
    fn range<T>(flag: &'static str, found: impl ToString, hint: impl Into<String>) -> Result<T, Self> {
        Err(Self::Range { flag, found: found.to_string(), possible: hint.into() })
    }
}

/// Checks that a flag's value is within `range`.
fn check_range<T: PartialOrd + Display>(
    flag: &'static str,
    found: T,
    range: RangeInclusive<T>,
) -> Result<(), PlanError> {
    if range.contains(&found) {
        return Ok(());
    }
    PlanError::range(flag, found, format!("use a value from {} to {}", range.start(), range.end()))
}

impl Plan {
    /// Parses and validates a plan from its TOML text.
    ///
    /// # Errors
    /// Describes in one sentence why the plan is invalid.
    pub fn parse(text: &str) -> Result<Self, PlanError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(PlanError::TooLong { found: text.len() });
        }
        /// The format version alone. It is parsed first, so that a newer plan is rejected for its version
        /// instead of for an unknown field.
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }
        let unreadable = |e: toml::de::Error| PlanError::Text(e.to_string().trim_end().replace('\n', " "));
        let Versioned { format } = toml::from_str(text).map_err(unreadable)?;
        if !(FORMAT_MIN..=FORMAT).contains(&format) {
            return Err(PlanError::Format { found: format });
        }
        let plan: Self = toml::from_str(text).map_err(unreadable)?;
        plan.check()?;
        Ok(plan)
    }

    /// The number of shards per server if `--shards-per-server` is not given.
    pub fn default_shards_per_server(&self) -> u32 {
        // Collectives use both directions of a link with one shard, and a process group has no model yet.
        if self.is_averaging() || self.is_process_group() {
            return 1;
        }
        let servers = self.cluster.shard_servers().max(1);
        let per_server = self.layout().map_or(0, |layout| layout.total()) / u64::from(servers);
        (per_server / BUCKET_SHARD_PARAMETERS_MIN).min(BUCKETS.min(SHARDS_MAX / servers).into()).max(1) as u32
    }

    /// Whether the run trains a built-in model that predicts a number instead of a class.
    pub fn is_regression(&self) -> bool {
        self.ratings().is_some() || self.hashed().is_some_and(|hashed| hashed.target.is_some())
    }

    /// The metric that ranks the run's models. By default, that is RMSE for a regression, AUC for two classes
    /// with hashed features, and otherwise accuracy.
    pub fn ranking_metric(&self) -> Metric {
        match &self.metric {
            Some(metric) => metric.clone(),
            None if self.is_regression() => Metric::standard(metric::RMSE),
            None if self.hashed().is_some() && self.data.schema.classes.len() == 2 => {
                Metric::standard(metric::AUC)
            }
            None => Metric::default(),
        }
    }

    /// Returns the user-facing name of the mode. DiLoCo is sync with local steps and an outer optimizer with
    /// Nesterov momentum.
    pub fn mode_label(&self) -> String {
        match (&self.mode, self.training.interval, self.optimizer) {
            (Mode::Sync { .. }, Some(_), Optimizer::Nesterov(_)) => "diloco".to_owned(),
            (Mode::Sync { .. }, Some(_), _) => format!("{} with local steps", self.mode),
            _ => self.mode.to_string(),
        }
    }

    /// Describes the first training setting that differs from `other`, or returns `None` if either plan can
    /// resume from the other's checkpoints. The run name, cluster size and checkpoint interval may differ.
    pub fn differs_in_training(&self, other: &Self) -> Option<&'static str> {
        let clients = |plan: &Self| {
            // If each worker is one client, the number of clients may change with the number of workers.
            let is_own = plan.mode.local().is_none() && plan.clients.partition == Partition::Iid;
            (!is_own || plan.clients.count != plan.cluster.workers).then(|| plan.clients.clone())
        };
        let training = |plan: &Self| Training { overlap: true, ..plan.training };
        // Ignore the test file's path, because that file may be moved, just like the training file.
        let schema = |plan: &Self| Schema {
            ratings: plan.ratings().map(|ratings| RatingSchema { test_path: None, ..ratings.clone() }),
            test_path: None,
            ..plan.data.schema.clone()
        };
        let differences = [
            ("its model", self.model != other.model),
            ("its mode", self.mode != other.mode),
            ("its aggregation rule", self.aggregation.rule != other.aggregation.rule),
            ("its aggregator", !self.aggregator.can_continue(&other.aggregator)),
            ("its optimizer", self.optimizer != other.optimizer),
            ("its codecs", self.codecs != other.codecs),
            ("its learning rate", self.schedule != other.schedule),
            ("its seed", self.seed != other.seed),
            ("its training settings", training(self) != training(other)),
            (
                "its data",
                self.data.fingerprint != other.data.fingerprint
                    || self.data.train_examples != other.data.train_examples
                    || self.data.validation != other.data.validation
                    || schema(self) != schema(other),
            ),
            ("its clients", clients(self) != clients(other)),
        ];
        differences.into_iter().find(|(_, differs)| *differs).map(|(what, _)| what)
    }

    /// Returns this plan with the learning rates and training length of `other`, which must have the same
    /// mode. A study also takes its round deadline. These are the settings that may change when a run is
    /// resumed.
    #[must_use]
    pub fn paced_as(mut self, other: &Self) -> Self {
        self.schedule = other.schedule.clone();
        self.training.passes = other.training.passes;
        if let (Some(local), Some(other)) = (self.mode.local_mut(), other.mode.local()) {
            local.rate = other.rate;
        }
        if let (Mode::Fedavg(fedavg), Mode::Fedavg(other)) = (&mut self.mode, &other.mode) {
            fedavg.rounds = other.rounds;
            if self.study.is_some() {
                fedavg.deadline_ms = other.deadline_ms;
            }
        }
        self
    }

    /// Serializes the plan to the TOML that [`Plan::parse`] reads. Equal plans produce identical text.
    pub fn to_text(&self) -> String {
        toml::to_string(self).expect("a validated plan can be serialized to TOML")
    }

    /// Returns a hash of the serialized plan, which processes compare to verify that they have the same plan.
    pub fn hash(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(self.to_text().as_bytes())
    }

    /// Returns the layout of the model's variables.
    ///
    /// # Errors
    /// Fails if the variables are not a valid model. This cannot happen for a validated plan.
    pub fn layout(&self) -> Result<Layout, LayoutError> {
        Layout::new(self.model.variables.clone())
    }

    /// Splits the model into slices, and assigns each to a shard.
    ///
    /// # Errors
    /// Fails if the model cannot be distributed over the shards. This cannot happen for a validated plan.
    pub fn placement(&self) -> Result<Placement, PlanError> {
        let place = if self.has_tables() { Placement::allowing_empty_shards } else { Placement::on_servers };
        let placement = place(&self.layout()?, self.cluster.shard_servers(), self.cluster.shards_per_server)?;
        Ok(placement.with_formats(self.model.statistics(), self.model.precisions.clone()))
    }

    /// Returns the stopping condition for training.
    ///
    /// An example counts as applied when a push that includes its gradient is applied, and repetitions count
    /// again. The last push may overshoot the goal.
    pub fn goal(&self) -> Goal {
        match &self.mode {
            Mode::Fedavg(fedavg) => Goal::Rounds(fedavg.rounds),
            _ => {
                let examples = (self.training.passes * self.data.train_examples as f64).round();
                Goal::Examples((examples as u64).max(1))
            }
        }
    }

    /// The [`final_checkpoint_timeout_s`] of this model.
    pub fn final_checkpoint_timeout_s(&self) -> u64 {
        final_checkpoint_timeout_s(self.model.variables.iter().map(Variable::len).sum(), self.has_tables())
    }

    /// Whether the servers retain the parameters at evaluation points, which begin with the initial ones.
    pub fn has_snapshots(&self) -> bool {
        self.training.evaluate_every != EVALUATE_NEVER || self.checkpoints.keep == KEEP_ALL
    }

    /// Whether training is open-ended, so that it ends only when every worker has finished.
    pub fn is_open(&self) -> bool {
        let is_planned = self.training.share.is_none() || self.study.is_some();
        let has_rounds =
            matches!(&self.mode, Mode::Fedavg(fedavg) if is_planned || fedavg.rounds < ROUNDS_MAX);
        self.training.passes.is_infinite() && !has_rounds
    }

    /// Returns the number of applied examples at which training ends, or 0 if the goal is a number of rounds.
    pub fn examples_target(&self) -> Examples {
        match self.goal() {
            Goal::Examples(total) => Examples(total),
            Goal::Rounds(_) => Examples(0),
        }
    }

    /// Whether the run can continue after permanently losing a worker, because a round's quorum is smaller
    /// than its cohort.
    pub fn tolerates_lost_workers(&self) -> bool {
        matches!(&self.mode, Mode::Fedavg(fedavg) if fedavg.quorum < fedavg.cohort)
    }

    /// Whether the run never completes without one of its workers, because its membership is fixed, and it has
    /// neither sites, nor backup workers, nor rounds that can do without some of their clients.
    pub fn needs_every_worker(&self) -> bool {
        let has_spares = match &self.mode {
            Mode::Sync { backup } => *backup > 0,
            Mode::Fedavg(fedavg) => fedavg.quorum < fedavg.asked,
            _ => false,
        };
        self.cluster.membership == Membership::Fixed && self.study.is_none() && !has_spares
    }

    /// Whether the workers are independent sites: each has its own clients, and a round does not need them all. A site
    /// that fails then leaves the run instead of ending it, and does not disclose its error message.
    pub fn is_federation(&self) -> bool {
        let is_pinned = self.has_own_clients()
            || matches!(&self.mode, Mode::Fedavg(fedavg) if fedavg.hosting == Hosting::Fixed);
        let is_coupled = self.clients.shared_state || self.is_process_group();
        self.study.is_some() || (self.tolerates_lost_workers() && is_pinned && !is_coupled)
    }

    /// Whether worker i always hosts exactly client i, which no other worker can take over.
    pub fn has_own_clients(&self) -> bool {
        let is_script = self.training.share.is_some()
            && self.mode.local().is_some()
            && self.clients.count == self.cluster.workers_max();
        is_script || self.clients.partition == Partition::Own
    }

    /// Returns the initial assignment of clients to `members`.
    pub fn hosts(&self, members: &[WorkerId]) -> ClientAssignment {
        match self.has_own_clients() {
            true => ClientAssignment::own(self.clients.count),
            false => ClientAssignment::dealt(self.clients.count, members),
        }
    }
}
