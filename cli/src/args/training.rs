//! Declares the flags that say what a run trains and how.

use std::ffi::OsString;

use clap::{Args, ValueEnum};
use windlass_common::codec::Codec;
use windlass_common::duration;
use windlass_common::metric::Metric;
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::Codecs;
use windlass_common::plan::{Cadence, StalenessScaling};
use windlass_common::schedule::ScheduleShape;
use windlass_runs::ModeName;

use super::data::{CustomModelFlags, DataFlags, RatingFlags};
use super::federated::{EmulationFlags, FederatedFlags};
use super::privacy::PrivacyFlags;
use super::processes::ProcessFlags;
use super::values::{self, LearningRate, OrInf};

/// The flags that `train`, `join`, `plan` and `compare` have in common.
#[derive(Args, Clone, Debug)]
pub(crate) struct TrainingFlags {
    /// Training script to run in each worker, with its arguments
    ///
    /// For example: -- python train.py. The script defines the model, the data, the optimizer and the length
    /// of training. Without a script, Windlass trains a built-in model.
    #[arg(last = true, value_name = "COMMAND", help_heading = None::<&str>)]
    pub(crate) command: Vec<OsString>,
    #[command(flatten)]
    pub(crate) data: DataFlags,
    #[command(flatten)]
    pub(crate) ratings: RatingFlags,
    #[command(flatten)]
    pub(crate) mode: ModeFlags,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
    #[command(flatten)]
    pub(crate) optimization: OptimizationFlags,
    #[command(flatten)]
    pub(crate) compression: CompressionFlags,
    #[command(flatten)]
    pub(crate) federated: FederatedFlags,
    #[command(flatten)]
    pub(crate) privacy: PrivacyFlags,
    #[command(flatten)]
    pub(crate) emulation: EmulationFlags,
    #[command(flatten)]
    pub(crate) custom: CustomModelFlags,
}

/// How the servers combine pushes.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Distribution")]
pub(crate) struct ModeFlags {
    /// sync, async, ssp, fedavg, diloco, ...
    ///
    /// sync       Average one gradient per worker in each step.
    /// async      Apply each gradient as it arrives.
    /// ssp        Like async, but no worker gets more than --staleness steps ahead.
    /// softsync   Average the next --buffer gradients, from any workers.
    /// batchsync  Like softsync, but drop stale gradients.
    /// fedavg     Average the clients' local updates in each round.
    /// fedbuff    Average the next --buffer client updates.
    /// fedasync   Mix each client's parameters into the model as they arrive.
    /// diloco     For scripts on slow links. A preset of sync with --sync-every 100,
    ///            --membership elastic, --optimizer nesterov, --lr 0.7 and int8 codecs.
    #[arg(long = "mode", id = "mode", value_name = "MODE", value_enum, default_value_t = ModeName::Sync,
          hide_possible_values = true, verbatim_doc_comment)]
    pub(crate) name: ModeName,
    /// Steps that a worker may be ahead of the slowest worker in ssp, or inf [default: 4]
    #[arg(long, value_name = "STEPS")]
    pub(crate) staleness: Option<OrInf<u64>>,
    /// Number of slowest workers whose gradients sync drops in each step [default: 0]
    #[arg(long, value_name = "N")]
    pub(crate) backup: Option<u32>,
    /// Pushes per step in fedbuff, softsync and batchsync [default: --workers]
    #[arg(long, value_name = "N")]
    pub(crate) buffer: Option<u32>,
    /// How to correct stale pushes [default: look-ahead in async and ssp, polynomial in fedbuff and fedasync]
    ///
    /// With look-ahead, each worker runs the optimizer, shortens the steps that have momentum, and keeps the servers
    /// slightly ahead. With --sync-every, look-ahead also shortens each update, down to 1/N of its size with N workers.
    /// Look-ahead is the default for scripts that run their own optimizer, and for built-in dense models with
    /// momentum or Adam. Otherwise the default is none, which applies every push at full size.
    ///
    /// For a push with staleness t, inverse divides the learning rate by max(1, t). polynomial:E multiplies
    /// the learning rate by (1 + t)^-E, where E defaults to 0.5. hinge:A:B divides the learning rate by
    /// A (t - B) + 1 once t exceeds B.
    #[arg(long, value_name = "RULE")]
    pub(crate) staleness_scaling: Option<StalenessScaling>,
    /// Strength of delay compensation (DC-ASGD) in async and ssp [default: none]
    ///
    /// Adds LAMBDA g g (w - v) to a gradient g that was computed at parameters v and is applied at parameters w.
    /// Each shard then stores one version of its parameters per worker.
    #[arg(long, value_name = "LAMBDA", allow_negative_numbers = true)]
    pub(crate) compensate: Option<f32>,
    /// Set to 2 to overlap communication with the next step [default: 1]
    ///
    /// With 1, a worker waits for new parameters after each push. With 2, the worker starts its next step at
    /// once, using parameters that are one push older. A value of 2 requires async, ssp with a staleness of
    /// at least 1, or --sync-every.
    #[arg(long, value_name = "N")]
    pub(crate) in_flight: Option<u32>,
    /// Local steps, or time such as 60s, between synchronizations of a script [default: every step]
    ///
    /// Workers push the change in their parameters, and the servers apply that change with the outer
    /// optimizer, which --optimizer and --lr configure. In federated modes, the default is one epoch.
    #[arg(long, value_name = "STEPS|TIME", value_parser = values::sync_interval)]
    pub(crate) sync_every: Option<Cadence>,
    /// Let the fast workers of a script take more of each epoch, in async
    ///
    /// Whenever a worker needs a batch, it claims the next batch of the epoch, so the number of steps per
    /// worker varies. This flag requires a PyTorch DataLoader over the whole dataset. The workers of built-in
    /// models always share the work by speed.
    #[arg(long)]
    pub(crate) balance: bool,
}

/// The processes of a run.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Distribution")]
pub(crate) struct ClusterFlags {
    /// Number of worker processes
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub(crate) workers: u32,
    #[command(flatten)]
    pub(crate) processes: ProcessFlags,
    /// Number of parameter servers [default: 2]
    ///
    /// With --hosts or under a scheduler, the default is one server per node. A small model gets fewer
    /// servers.
    #[arg(long, value_name = "N")]
    pub(crate) servers: Option<u32>,
    /// Shards per server, each with its own thread [default: 1 to 8]
    ///
    /// A worker pushes to the shards of a server one after another, and receives their replies meanwhile. By default,
    /// a server has one shard for each MiB of its parameters, up to 8. For a script that averages its
    /// gradients or opens a process group, the default is one shard per server.
    #[arg(long, value_name = "N")]
    pub(crate) shards_per_server: Option<u32>,
    /// Standby copies of each shard on another server, for failover without losing steps: 0 or 1
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=1))]
    pub(crate) replicas: u32,
    /// Use QUIC instead of shared memory within a node; the result is the same
    ///
    /// Emulated links always use QUIC, and so do the modes of a comparison on one machine.
    #[arg(long)]
    pub(crate) no_shared_memory: bool,
    /// Threads per worker for computing a gradient
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) compute_threads: u32,
    /// Whether workers may join and leave during the run
    #[arg(long, value_name = "POLICY", value_enum, default_value_t = MembershipFlag::Fixed)]
    pub(crate) membership: MembershipFlag,
    /// Maximum number of workers with elastic membership [default: --workers]
    #[arg(long, value_name = "N")]
    pub(crate) workers_max: Option<u32>,
    /// How long to wait for all servers and workers at the start
    ///
    /// The time that a script spends loading its model and data counts toward --stall-timeout instead.
    #[arg(long, value_name = "TIME", default_value = "60s",
          value_parser = duration::parse_timeout)]
    pub(crate) join_timeout: u64,
    /// How long to wait for a lost worker to return
    ///
    /// With elastic membership, this is how long to wait for any worker to join once no workers are left.
    #[arg(long, value_name = "TIME", default_value = "30s",
          value_parser = duration::parse_timeout)]
    pub(crate) rejoin_timeout: u64,
    /// Time without a heartbeat after which a worker counts as unresponsive
    ///
    /// With elastic membership, the run then continues without that worker.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration::parse_timeout)]
    pub(crate) lease: u64,
    /// How long a worker may block the others without completing a step, or while it loads its data
    #[arg(long, value_name = "TIME", default_value = "10min",
          value_parser = duration::parse_timeout)]
    pub(crate) stall_timeout: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MembershipFlag {
    /// The set of workers never changes; a worker that dies is restarted
    Fixed,
    /// Workers join and leave at any time; training continues with the workers present
    Elastic,
}

/// The length of training, and the optimizer on the servers.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Training")]
pub(crate) struct OptimizationFlags {
    /// Number of epochs; may be fractional [default: 8, or more for a small table]
    ///
    /// An epoch is as many examples as the training set has, counted over all workers.
    #[arg(long, allow_negative_numbers = true, value_name = "N")]
    pub(crate) epochs: Option<f64>,
    /// Batch size per worker [default: 64; federated: 10]
    ///
    /// In federated modes, inf uses all of a client's examples in each step.
    #[arg(long, value_name = "N")]
    pub(crate) batch_size: Option<OrInf<u32>>,
    /// Learning rate [default: by optimizer and mode]
    ///
    /// This is the peak learning rate on the servers. The default is 0.1 for sgd and 0.01 for momentum and
    /// nesterov. For these three optimizers, the default is multiplied by the number of gradients averaged
    /// per step, up to a factor of 4. The default is 0.01 for adagrad, 0.001 for rmsprop, adam and adamw, and
    /// 0.03 for fedadagrad, fedadam and fedyogi.
    ///
    /// In federated modes, --local-lr sets the clients' learning rate. The server's default is 1 in fedavg and
    /// fedbuff. In fedasync, --lr is the mixing weight, with a default of 0.6.
    ///
    /// A script sets its own learning rate. For a script, this flag applies only with --sync-every or in
    /// federated modes.
    #[arg(long, allow_negative_numbers = true, value_name = "LR")]
    pub(crate) lr: Option<LearningRate>,
    /// sgd, momentum, adam, adamw, ...
    ///
    /// The other optimizers are nesterov, adagrad, ftrl, rmsprop, fedadagrad, fedadam, fedyogi and delayed.
    /// Hyperparameters follow a colon: adam:beta1=0.9,epsilon=1e-8.
    #[arg(long, value_name = "NAME", default_value = "sgd")]
    pub(crate) optimizer: Optimizer,
    /// Weight decay [default: 0; adamw: 0.01]
    ///
    /// adamw decouples the weight decay from the gradient. fedadagrad, fedadam and fedyogi do not support
    /// weight decay.
    #[arg(long, allow_negative_numbers = true, value_name = "DECAY")]
    pub(crate) weight_decay: Option<f64>,
    /// Learning rate schedule after warmup [default: cosine; federated: constant]
    ///
    /// One of constant, cosine, cosine:FRACTION, step or step:AT,AT:FACTOR. cosine lowers the learning rate
    /// to 1% of its peak. step multiplies the learning rate by a tenth at 50% of the run, and again at 75%.
    #[arg(long, value_name = "SHAPE")]
    pub(crate) schedule: Option<ScheduleShape>,
    /// Fraction of the run over which the learning rate rises to its peak [default: 0.03; federated: 0]
    #[arg(long, allow_negative_numbers = true, value_name = "FRACTION")]
    pub(crate) warmup: Option<f64>,
    /// Random seed [default: 1; for a script, random except in `compare` and `serve`]
    #[arg(long, value_name = "N", default_value_t = 1, hide_default_value = true)]
    pub(crate) seed: u64,
    /// Examples between evaluations, or rounds in fedavg [default: one epoch; one round]
    ///
    /// If the run is shorter than this interval, only the final model is evaluated.
    #[arg(long, value_name = "N")]
    pub(crate) evaluate_every: Option<u64>,
    /// accuracy, logloss, auc, rmse, or a script's own
    ///
    /// This metric selects the best model, and is also used by --target and --lr auto. The default is rmse
    /// for a regression and for mf, auc for logistic and fm with two classes, and otherwise accuracy. If the
    /// name of a script's metric does not indicate whether higher is better, append :max or :min, as in
    /// bleu:max.
    #[arg(long, value_name = "NAME")]
    pub(crate) metric: Option<Metric>,
}

impl CompressionFlags {
    /// The codecs that the flags specify.
    pub(crate) fn codecs(&self) -> Codecs {
        Codecs { push: self.push_codec, pull: self.pull_codec }
    }
}

/// How gradients and parameters are sent.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Communication")]
pub(crate) struct CompressionFlags {
    /// Compression of the gradients or updates that workers push
    ///
    /// One of native, f32, bf16, f16, int8, int8-stochastic, int4, sign, topk:FRACTION (such as topk:1%) or
    /// factors. native sends a bfloat16 or float16 tensor in that type, and any other tensor as f32. int8, int4,
    /// sign and topk use error feedback. factors is lossless: it sends the two matrices whose product is the
    /// gradient. These matrices reveal the training examples to the servers.
    #[arg(long, value_name = "CODEC", default_value_t = Codec::Native)]
    pub(crate) push_codec: Codec,
    /// Compression of the parameters that workers pull
    ///
    /// One of native, f32, bf16, f16, int8, int4 or topk:FRACTION (at least 1.5625%). int4 and topk send the
    /// change since the last pull. Servers always store and evaluate f32.
    #[arg(long, value_name = "CODEC", default_value_t = Codec::Native)]
    pub(crate) pull_codec: Codec,
    /// Do not overlap communication with computation layer by layer; the result is the same
    #[arg(long)]
    pub(crate) no_overlap: bool,
    /// In asynchronous modes, send a PyTorch script's gradients during its backward pass
    ///
    /// Each backward() must be followed directly by optimizer.step(), without accumulation, clipping or scaling.
    /// `compare` enables this flag by default for scripts that support it. For other scripts, use
    /// --in-flight 2.
    #[arg(long, conflicts_with = "no_overlap")]
    pub(crate) overlap: bool,
}
