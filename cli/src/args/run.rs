//! Declares the flags of the commands that plan or launch one run.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use windlass_common::duration;
use windlass_common::plan::{Cadence, Checkpoints, LogRetention, SERVERS_MAX};
use windlass_hosts::HostFlags;
use windlass_transport::CongestionControl;

use super::training::TrainingFlags;
use super::values::{self, Choice, one_of};

const RETENTIONS: &[Choice<LogRetention>] = &[
    ("newest", LogRetention::Newest, Some("Only the latest 100 MB")),
    ("all", LogRetention::All, Some("Every push, which is enough to replay the run")),
];

/// Everything that goes into a plan: the training flags, or the file of an earlier plan.
#[derive(Args, Clone, Debug)]
pub(crate) struct SourceFlags {
    #[command(flatten)]
    pub(crate) training: TrainingFlags,
    /// Program to start instead of windlass-worker
    ///
    /// The program receives --identity FILE and --coordinator HOST:PORT.
    #[arg(long, value_name = "FILE", help_heading = "Custom worker")]
    pub(crate) worker_program: Option<PathBuf>,
    /// How often to save a checkpoint: 30s, 10min, 500steps (rounds in fedavg) or never
    ///
    /// Without this flag, the interval grows if checkpoints would take more than 5% of the time.
    #[arg(long, value_name = "INTERVAL", default_value_t = Cadence::Seconds(60), help_heading = "Checkpoints")]
    pub(crate) checkpoint_every: Cadence,
    /// Number of checkpoints to retain, or all
    ///
    /// With all, the model at each round or evaluation is also saved in the run's models/ directory.
    #[arg(long, value_name = "N", default_value_t = Checkpoints::default().keep, value_parser = values::keep,
          help_heading = "Checkpoints")]
    pub(crate) keep: u32,
    /// Take all training settings from this plan.toml instead of flags
    #[arg(long, value_name = "FILE", help_heading = "Run")]
    pub(crate) plan: Option<PathBuf>,
    /// Name of the run [default: model, mode and a number, such as 2nn-sync-1]
    #[arg(long, value_name = "NAME", help_heading = "Run")]
    pub(crate) name: Option<String>,
    /// How much of the record of pushes to retain
    ///
    /// The run's events.jsonl gets one line for each push to each shard, so the file grows quickly.
    #[arg(long, value_name = "WHICH", default_value = "newest", value_parser = one_of(RETENTIONS), help_heading = "Run")]
    pub(crate) log: LogRetention,
}

/// `windlass train`
#[derive(Clone, Debug, Args)]
pub(crate) struct TrainFlags {
    #[command(flatten)]
    pub(crate) source: SourceFlags,
    /// Resume from the latest valid checkpoint
    ///
    /// You can change the cluster size, the timeouts, the learning rate and its schedule, and --epochs or
    /// --rounds. Raising --epochs or --rounds also extends a finished run. Other training flags must be
    /// omitted or match the run. If the run of a built-in model has no checkpoints, training starts over,
    /// unless the run began with --init-from.
    #[arg(long, value_name = "RUN", help_heading = "Run")]
    pub(crate) resume: Option<PathBuf>,
    /// Start from the parameters in a safetensors file or a finished run [default: random]
    ///
    /// The columns and classes of the data are matched by name to the columns and classes of the model.
    #[arg(long, value_name = "MODEL", help_heading = "Run")]
    pub(crate) init_from: Option<PathBuf>,
    /// Output directory [default: runs/NAME]
    #[arg(long, value_name = "DIR", help_heading = "Run")]
    pub(crate) run_dir: Option<PathBuf>,
    /// Stop at this test accuracy, or value of --metric
    #[arg(long, value_name = "VALUE", value_parser = values::target, allow_negative_numbers = true,
          help_heading = "Run")]
    pub(crate) target: Option<f64>,
    /// How many times to restart each worker that dies, and each server if the run can recover [default: 2]
    ///
    /// Without this flag, a script's run stops if a restart would change the result. With this flag, the
    /// script continues from the checkpoint in any case, as it does with --resume.
    #[arg(long, value_name = "N", help_heading = "Run")]
    pub(crate) restarts: Option<u32>,
    /// How long each process tries to reach the coordinator
    #[arg(long, value_name = "TIME", default_value = "10s",
          value_parser = duration::parse_timeout, help_heading = "Run")]
    pub(crate) connect_timeout: u64,
    /// Serve a live dashboard while the run lasts
    #[arg(long, help_heading = "Run")]
    pub(crate) dashboard: bool,
    /// Print only the final summary
    #[arg(long, short, help_heading = "Run")]
    pub(crate) quiet: bool,
    /// Print each evaluation and the final summary as JSON lines (see docs/reference/formats.md)
    #[arg(long, help_heading = "Run")]
    pub(crate) json: bool,
    /// Directory or s3://BUCKET/PREFIX for checkpoints [default: RUN/checkpoints]
    ///
    /// gs:// and az:// work too. A resumed run uses its earlier location by default.
    #[arg(long, value_name = "LOCATION", help_heading = "Checkpoints")]
    pub(crate) checkpoints: Option<String>,
    #[command(flatten)]
    pub(crate) remote: HostFlags,
}

/// `windlass join`
#[derive(Clone, Debug, Args)]
pub(crate) struct JoinFlags {
    /// Run directory, shared by all nodes unless you pass --coordinator
    ///
    /// The directory is created if necessary. If the directory holds an unfinished run, that run resumes.
    #[arg(value_name = "RUN")]
    pub(crate) run: PathBuf,
    /// Name or address at which other nodes reach this node [default: its hostname]
    #[arg(long, value_name = "HOST", help_heading = "Nodes", conflicts_with = "coordinator")]
    pub(crate) host: Option<String>,
    /// Address of rank 0, if the nodes share no directory
    ///
    /// Each node then has its own RUN directory, and the node's server listens on this port, or on the next
    /// free port.
    #[arg(long, value_name = "HOST:PORT", help_heading = "Nodes", requires = "identity")]
    pub(crate) coordinator: Option<String>,
    /// Identity file or directory, if the nodes share no directory
    ///
    /// Create identities with `windlass identities`. Pass the directory, or repeat the flag for each of this
    /// node's files. Rank 0 also needs observer.pem.
    #[arg(long, value_name = "PATH", help_heading = "Nodes", requires = "coordinator")]
    pub(crate) identity: Vec<PathBuf>,
    /// Name or address at which other nodes reach this rank's server [default: as rank 0 sees it]
    #[arg(long, value_name = "HOST", help_heading = "Nodes")]
    pub(crate) advertise: Option<String>,
    /// Make the last N ranks servers without a worker
    ///
    /// Each worker then sends and receives one copy of the model per step, however many workers there are.
    /// --workers does not count these ranks. Rank 0 still coordinates the run, as server 0.
    #[arg(long, value_name = "N", help_heading = "Nodes", conflicts_with_all = ["servers", "plan"],
          value_parser = clap::value_parser!(u32).range(1..i64::from(SERVERS_MAX)))]
    pub(crate) server_nodes: Option<u32>,
    /// How this node paces what it sends to other nodes: tolerant, cubic or bbr [default: tolerant]
    ///
    /// tolerant is CUBIC that does not slow down for random packet loss. bbr is experimental, and starves other
    /// traffic on the link. This flag overrides WINDLASS_CONGESTION_CONTROL.
    #[arg(long, value_name = "NAME", help_heading = "Nodes")]
    pub(crate) congestion_control: Option<CongestionControl>,
    #[command(flatten)]
    pub(crate) train: TrainFlags,
}

/// `windlass flower`
#[derive(Clone, Debug, Args)]
pub(crate) struct FlowerFlags {
    /// Directory of the app, with its pyproject.toml
    #[arg(value_name = "APP")]
    pub(crate) app: PathBuf,
    /// Overrides for the app's configuration, such as 'num-server-rounds=5 local-epochs=2'
    #[arg(long, value_name = "SETTINGS", default_value = "", hide_default_value = true)]
    pub(crate) run_config: String,
    #[command(flatten)]
    pub(crate) train: TrainFlags,
}

/// `windlass plan`
#[derive(Clone, Debug, Args)]
pub(crate) struct PlanFlags {
    /// Write the plan to this new file instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    /// Print the shard table to standard output instead of the plan
    ///
    /// Without this flag, the table goes to standard error.
    #[arg(long)]
    pub(crate) table: bool,
    #[command(flatten)]
    pub(crate) source: SourceFlags,
}

/// `windlass bench`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Measure this machine's peak training throughput
    ///
    /// Measures the CPU time of one push for the given settings: the gradient, its transfer, the
    /// codecs and the update. The result is cached, and later runs with the same settings report their
    /// throughput as a fraction of this limit.
    Machine(Box<SourceFlags>),
}
