//! Holds the plan: the checked, complete configuration of a run, the same text for every process.

mod aggregation;
mod check;
mod checkpoints;
mod cluster;
mod federated;
mod heterogeneity;
mod log;
mod mode;
mod partition;
mod process_group;
mod ratings;
mod schema;
mod share;
mod study;
mod tables;
mod topology;

use serde::{Deserialize, Serialize};

pub use aggregation::{Aggregation, AggregationRule};
pub use checkpoints::{
    CADENCE_SECONDS_MAX, Cadence, Checkpoints, KEEP_ALL, KEEP_MAX, ParseCadenceError,
    final_checkpoint_timeout_s,
};
pub use cluster::{Cluster, LEASE_S, STALL_TIMEOUT_S};
pub use federated::{
    CLIENTS_MAX, COHORT_MAX, ClientWeighting, Fedavg, Hosting, LocalWork, ROUNDS_MAX, Sampler, StragglerWork,
};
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
pub use study::{SITES_MAX, Study};
pub use topology::Topology;

use crate::codec::{Codec, Patch};
use crate::cohort::ClientAssignment;
use crate::embedding::TableSpec;
use crate::ids::{Examples, Step, WorkerId};
use crate::layout::{Layout, LayoutError, Variable};
use crate::optimizer::Optimizer;
use crate::placement::{Placement, PlacementError};
use crate::schedule::Schedule;

// Earlier names, which released programs may use.
#[doc(hidden)]
pub use self::{
    AggregationRule as Aggregate, CADENCE_SECONDS_MAX as EVERY_SECONDS_MAX,
    COMPENSATED_WORKERS_MAX as COMPENSATED_MAX, CUSTOM_MODEL as OWN_MODEL, Cadence as Every,
    ClientWeighting as Weights, DecimalSeparator as Decimal, FeatureScale as Scale, LogRetention as LogKeeps,
    ParseCadenceError as EveryError, RESIDUAL_BYTES_MAX as LEFT_OUT_BYTES_MAX,
    STALL_TIMEOUT_S as STALL_DEADLINE_S, ShareStrategy as Share, StaleGradientPolicy as Stale,
    SyncInterval as Interval,
};

/// The version of the plan's text.
pub const FORMAT: u32 = 8;
/// The oldest version that is read. A plan keeps its version: one without a schema has none, and its data are
/// read as they were when it was made.
pub const FORMAT_MIN: u32 = 2;
/// The name of a model that only a user's own worker program knows.
pub const CUSTOM_MODEL: &str = "own";
/// As [`Training::evaluate_every`]: only the final model is evaluated.
pub const EVALUATE_NEVER: u64 = i64::MAX as u64;
/// As [`Training::evaluate_every`]: only the initial and the final model are evaluated.
pub const EVALUATE_AT_ENDS: u64 = EVALUATE_NEVER - 1;
/// Longest text of a plan, in bytes.
pub const TEXT_BYTES_MAX: usize = 16 << 20;
/// Most workers of one run; every server has a connection to each.
pub const WORKERS_MAX: u32 = 1024;
/// Most servers of one run.
pub const SERVERS_MAX: u32 = 128;
/// Most shards of one server: a worker has a stream to each.
pub const SHARDS_PER_SERVER_MAX: u32 = 32;
/// Most examples of one batch of one worker; counts up to here are exact in f32.
pub const BATCH_MAX: u32 = 1 << 24;
/// Most examples computed for one push, counted with repetition.
pub const WORK_MAX: u64 = 1 << 40;
/// Most bytes of pushes and versions that one server holds. It counts held pushes, and with compensation the
/// versions kept for workers, as if each were as long as the model. A larger plan is refused.
pub const HELD_BYTES_MAX: u64 = 64 << 30;

/// Most bytes of residuals that one server keeps for checkpoints. It counts a residual for every client, with
/// balanced client assignment for every client of each worker. A larger plan is refused.
pub const RESIDUAL_BYTES_MAX: u64 = 64 << 30;

/// The checked, complete configuration of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Version of this text, from [`FORMAT_MIN`] to [`FORMAT`].
    pub format: u32,
    /// The run's name, which is also the name of its directory.
    pub name: String,
    /// All random numbers of the run follow from it. At most 2^63 - 1, the largest integer of TOML.
    pub seed: u64,
    /// Which lines about pushes stay in the log of the run.
    #[serde(default, skip_serializing_if = "LogRetention::is_newest")]
    pub log: LogRetention,
    /// The way of training.
    pub mode: Mode,
    /// Which federated updates count, and how they are combined.
    #[serde(default, skip_serializing_if = "Aggregation::is_default")]
    pub aggregation: Aggregation,
    /// The settings of a study; `None` for any other run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub study: Option<Study>,
    /// The processes of the run.
    pub cluster: Cluster,
    /// Which of them share a node.
    #[serde(default, skip_serializing_if = "Topology::is_default")]
    pub topology: Topology,
    /// The owners of data.
    pub clients: Clients,
    /// The emulated cluster, if any.
    #[serde(default)]
    pub heterogeneity: Heterogeneity,
    /// How much is trained, and with what batches.
    pub training: Training,
    /// How values are encoded on the wire.
    #[serde(default, skip_serializing_if = "Codecs::is_default")]
    pub codecs: Codecs,
    /// What the shards do with a mean gradient.
    pub optimizer: Optimizer,
    /// The learning rate as a function of the examples applied.
    pub schedule: Schedule,
    /// When checkpoints are written, and how many are kept.
    #[serde(default)]
    pub checkpoints: Checkpoints,
    /// The training and test data.
    pub data: Data,
    /// The model.
    pub model: Model,
}

/// The owners of data.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Clients {
    /// Their number.
    pub count: u32,
    /// How the examples are dealt to them.
    pub partition: Partition,
    /// The share of each client's examples that it does not train on, but that the model is scored on; 0 to
    /// below 1.
    #[serde(default)]
    pub held_out: f64,
    /// Variance of the noise on the features of the last client's examples. That of the others grows up to
    /// it.
    #[serde(default)]
    pub feature_noise: f64,
    /// The number of examples of each client; empty if they were not known when the plan was made.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sizes: Vec<u32>,
    /// Whether the workers share the clients' state outside the servers, as those of a Flower app do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared_state: bool,
}

impl Clients {
    /// One client for each worker, with the data dealt at random.
    pub fn one_per_worker(workers: u32) -> Self {
        let (partition, sizes) = (Partition::Iid, Vec::new());
        Self { count: workers, partition, held_out: 0.0, feature_noise: 0.0, sizes, shared_state: false }
    }
}

/// What ends a training, and the unit in which its progress is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The training ends when this many examples have been applied.
    Examples(u64),
    /// The training ends when this many rounds have been closed.
    Rounds(u64),
}

impl Goal {
    /// The progress of a training that has closed `open` steps and applied `examples`, in the unit of the
    /// goal.
    pub fn position(self, open: Step, examples: Examples) -> u64 {
        match self {
            Self::Examples(_) => examples.0,
            Self::Rounds(_) => open.0,
        }
    }

    /// The progress at which the training ends.
    pub fn total(self) -> u64 {
        match self {
            Self::Examples(total) | Self::Rounds(total) => total,
        }
    }
}

/// How much is trained, and with what batches.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Training {
    /// Examples per worker and step.
    pub batch: u32,
    /// Passes over the data, counted in examples over all workers; may be a fraction. Infinite if the workers
    /// decide when the training is over, which only those of a user's own can.
    pub passes: f64,
    /// Threads that share the computation of one gradient in each worker.
    pub compute_threads: u32,
    /// The model is evaluated each time this much more has been done: examples applied, or rounds in fedavg.
    pub evaluate_every: u64,
    /// Whether gradients are sent layer by layer while they are computed, and values are used as they arrive,
    /// in modes whose workers push gradients. It changes no value.
    #[serde(default = "yes", skip_serializing_if = "is_yes")]
    pub overlap: bool,
    /// How long the script of a worker trains by itself before it pushes what has changed; without this, one step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<SyncInterval>,
    /// The strategy of a user's script. `None` for built-in models, `train_clients` and plans before format 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<ShareStrategy>,
    /// Present if the script has opened a `torch.distributed` process group over the servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process_group: Option<ProcessGroup>,
}

/// The time between two pushes of a worker that trains by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyncInterval {
    /// The steps, or seconds, of local training.
    pub every: Cadence,
    /// With 2 a worker trains on while its last push is answered, and mixes the answer with what it has learned
    /// meanwhile.
    pub in_flight: u32,
}

fn yes() -> bool {
    true
}

fn is_yes(is: &bool) -> bool {
    *is
}

/// The codecs for both directions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Codecs {
    /// The codec of pushes. The residual of a biased codec is added to the next push of the same client.
    pub push: Codec,
    /// The codec of pulled values. It codes each value by itself, so that a worker can miss a version. Top-k
    /// is the exception, which sends patches to a reference that all workers share.
    pub pull: Codec,
}

impl Codecs {
    /// The codec of the values for a step. The result comes without loss, since workers score and save it.
    pub fn of_pull(self, step: Step) -> Codec {
        if step == Step::RESULT { Codec::F32 } else { self.pull }
    }

    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    fn check(self) -> Result<(), PlanError> {
        if self.pull.is_for_values_alone() || Patch::for_codec(self.pull).is_some() {
            return Ok(());
        }
        let hint = "use f32, bf16, f16, int8, int4, or topk with at least 1.5625% (1 in 64 parameters)";
        PlanError::range("--pull-codec", self.pull, hint)
    }
}

/// The data of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Data {
    /// The path on the machine that launched the run. A worker elsewhere may name its own copy.
    pub path: String,
    /// Name of the label column, for CSV.
    pub label_column: String,
    /// Training examples that are held out to score the model on, instead of the test data.
    #[serde(default)]
    pub validation: u64,
    /// Number of training examples, over all clients.
    pub train_examples: u64,
    /// A hash of all data, 16 hexadecimal digits, with which every worker checks that it has the same. Empty
    /// if the data was not there when the plan was made.
    pub fingerprint: String,
    /// Names of classes and features, and the scale of features.
    #[serde(default, skip_serializing_if = "Schema::is_empty")]
    pub schema: Schema,
}

/// The model of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Model {
    /// The name by which workers know it, for example `2nn`.
    pub name: String,
    /// Its variables, in the order in which they are computed.
    pub variables: Vec<Variable>,
    /// How each variable is updated; empty if all are by the plan's optimizer and rate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub updates: Vec<UpdateRule>,
    /// A digest of parameters that are not trained, which all workers must have alike; empty if there are none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub untrained: String,
    /// Its embedding tables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<TableSpec>,
}

impl Model {
    /// A model all of whose variables are updated alike.
    pub fn new(name: impl Into<String>, variables: Vec<Variable>) -> Self {
        Self {
            name: name.into(),
            variables,
            updates: Vec::new(),
            untrained: String::new(),
            tables: Vec::new(),
        }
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

/// How pushes change a variable.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "by", rename_all = "lowercase", deny_unknown_fields)]
pub enum UpdateRule {
    /// By the plan's optimizer, at this many times its rate, and with another weight decay if there is one.
    Optimizer {
        /// The factor of the rate.
        rate: f64,
        /// The weight decay of this variable.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        weight_decay: Option<f64>,
    },
    /// Pushes hold by how much the values are to fall, whatever the optimizer and rate. So it is with means that
    /// workers keep while they train.
    Change,
}

/// Why a text is not a plan.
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
    #[error("{}", range_message(flag, found, possible))]
    Range { flag: &'static str, found: String, possible: String },
    #[error("the embedding table `{name}` {problem}")]
    Table { name: String, problem: String },
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error(transparent)]
    Placement(#[from] PlacementError),
}

/// `flag` is a flag or a description. Without `found`, `possible` is the whole message.
fn range_message(flag: &str, found: &str, possible: &str) -> String {
    let name = if flag.starts_with("--") { format!("`{flag}`") } else { flag.to_owned() };
    match found {
        "" => format!("invalid {name}: {possible}"),
        found => format!("{name} cannot be {found}; hint: {possible}"),
    }
}

impl PlanError {
    /// A value of a flag that is not possible, and what would be.
    fn range<T>(flag: &'static str, found: impl ToString, hint: impl Into<String>) -> Result<T, Self> {
        Err(Self::Range { flag, found: found.to_string(), possible: hint.into() })
    }
}

impl Plan {
    /// Reads and checks a plan.
    ///
    /// # Errors
    /// Says in one sentence what is wrong with the text.
    pub fn parse(text: &str) -> Result<Self, PlanError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(PlanError::TooLong { found: text.len() });
        }
        /// Only the version. It is read first, so that a newer text is refused for its version and not for an
        /// unknown field.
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
        if format < 3 && !plan.data.schema.is_empty() {
            return Err(PlanError::Text(format!(
                "a schema requires format 3, but the plan has format {format}"
            )));
        }
        if format < 4 && plan.training.share.is_some() {
            return Err(PlanError::Text(format!(
                "a strategy requires format 4, but the plan has format {format}"
            )));
        }
        if format < 5 && plan.data.schema.has_encoded_columns() {
            return Err(PlanError::Text(format!(
                "a boolean or categorical column requires format 5, but the plan has format {format}"
            )));
        }
        if format < 8 && !plan.topology.is_default() {
            return Err(PlanError::Text(format!(
                "a topology requires format 8, but the plan has format {format}"
            )));
        }
        let links = &plan.heterogeneity;
        if format < 7 && (links.link_latency.is_some() || links.server_link_rate.is_some()) {
            return Err(PlanError::Text(format!(
                "a link latency or a server link rate requires format 7, but the plan has format {format}"
            )));
        }
        if format < 6 && plan.ratings().is_some_and(|ratings| ratings.row_penalty != 0.0) {
            return Err(PlanError::Text(format!(
                "a row penalty requires format 6, but the plan has format {format}"
            )));
        }
        plan.check()?;
        Ok(plan)
    }

    /// The mode as users know it. DiLoCo is sync with local steps and an outer optimizer with Nesterov momentum.
    pub fn mode_label(&self) -> String {
        match (&self.mode, self.training.interval, self.optimizer) {
            (Mode::Sync { .. }, Some(_), Optimizer::Nesterov(_)) => "diloco".to_owned(),
            (Mode::Sync { .. }, Some(_), _) => format!("{} with local steps", self.mode),
            _ => self.mode.to_string(),
        }
    }

    /// What differs in the training of this plan and `other`; `None` if a checkpoint of one can be resumed
    /// under the other. Names, the size of the cluster and the times of checkpoints may differ.
    pub fn differs_in_training(&self, other: &Self) -> Option<&'static str> {
        let clients = |plan: &Self| {
            // Where each worker is one client, the number of clients follows that of workers.
            let is_own = plan.mode.local().is_none() && plan.clients.partition == Partition::Iid;
            (!is_own || plan.clients.count != plan.cluster.workers).then(|| plan.clients.clone())
        };
        let training = |plan: &Self| Training { overlap: true, ..plan.training };
        // The test file may move, as the training file may.
        let schema = |plan: &Self| Schema {
            ratings: plan.ratings().map(|ratings| RatingSchema { test_path: None, ..ratings.clone() }),
            ..plan.data.schema.clone()
        };
        let differences = [
            ("its model", self.model != other.model),
            ("its mode", self.mode != other.mode),
            ("its aggregation rule", self.aggregation.rule != other.aggregation.rule),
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

    /// This plan with the learning rates and the length of another one of the same mode: what may be changed
    /// when a run is gone on with.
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

    /// The text that [`Plan::parse`] reads. Equal plans have equal texts.
    pub fn to_text(&self) -> String {
        toml::to_string(self).expect("a checked plan has no value that TOML cannot hold")
    }

    /// A hash of the text, with which two processes check that they have the same plan.
    pub fn hash(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(self.to_text().as_bytes())
    }

    /// The layout of the model's variables.
    ///
    /// # Errors
    /// If the variables are no valid model. Those of a checked plan are.
    pub fn layout(&self) -> Result<Layout, LayoutError> {
        Layout::new(self.model.variables.clone())
    }

    /// The slices of the model, and the shard that owns each.
    ///
    /// # Errors
    /// If the model cannot be placed. That of a checked plan can.
    pub fn placement(&self) -> Result<Placement, PlanError> {
        let place = if self.has_tables() { Placement::allowing_empty_shards } else { Placement::on_servers };
        Ok(place(&self.layout()?, self.cluster.shard_servers(), self.cluster.shards_per_server)?)
    }

    /// What ends the training.
    ///
    /// The last push may take the examples applied beyond the goal. An example applied is one whose gradient
    /// was computed for an applied push, counted with repetition.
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

    /// Whether the training is over when all workers have done their part, and not before.
    pub fn is_open(&self) -> bool {
        let is_planned = self.training.share.is_none() || self.study.is_some();
        let has_rounds = matches!(self.mode, Mode::Fedavg(_)) && is_planned;
        self.training.passes.is_infinite() && !has_rounds
    }

    /// The number of applied examples at which the training ends; 0 if it ends after rounds.
    pub fn examples_target(&self) -> Examples {
        match self.goal() {
            Goal::Examples(total) => Examples(total),
            Goal::Rounds(_) => Examples(0),
        }
    }

    /// Whether a run goes on when a worker does not come back, because a round can reach its quorum without
    /// some of its cohort.
    pub fn goes_on_without_workers(&self) -> bool {
        matches!(&self.mode, Mode::Fedavg(fedavg) if fedavg.quorum < fedavg.cohort)
    }

    /// Whether the workers are independent sites: each has its own clients, and a round does not need them all. A site
    /// that fails then leaves the run instead of ending it, and does not disclose its error message.
    pub fn is_federation(&self) -> bool {
        let is_pinned = self.has_own_clients()
            || matches!(&self.mode, Mode::Fedavg(fedavg) if fedavg.hosting == Hosting::Fixed);
        let is_coupled = self.clients.shared_state || self.is_process_group();
        self.study.is_some() || (self.goes_on_without_workers() && is_pinned && !is_coupled)
    }

    /// Whether each worker is the client with its own number, which no other worker can take over.
    pub fn has_own_clients(&self) -> bool {
        let is_script = self.training.share.is_some()
            && self.mode.local().is_some()
            && self.clients.count == self.cluster.workers_max();
        is_script || self.clients.partition == Partition::Own
    }

    /// The client assignment when the training begins with these workers.
    pub fn hosts(&self, members: &[WorkerId]) -> ClientAssignment {
        match self.has_own_clients() {
            true => ClientAssignment::own(self.clients.count),
            false => ClientAssignment::dealt(self.clients.count, members),
        }
    }
}
