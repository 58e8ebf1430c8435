//! Declares the flags of the commands that read or write models, checkpoints and identities.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use windlass_common::plan::{SERVERS_MAX, WORKERS_MAX};

use super::monitor::RunFlags;

/// `windlass eval`
#[derive(Clone, Debug, Args)]
pub(crate) struct EvalFlags {
    /// Directory of a finished run, or a model file in it
    #[arg(value_name = "RUN")]
    pub(crate) run: PathBuf,
    /// Data file or directory to evaluate on [default: the run's test set]
    #[arg(long, value_name = "PATH")]
    pub(crate) data: Option<PathBuf>,
    /// Also report the accuracy of each class
    #[arg(long)]
    pub(crate) by_class: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// `windlass predict`
#[derive(Clone, Debug, Args)]
pub(crate) struct PredictFlags {
    /// Directory of a finished run, or a model file in it
    #[arg(value_name = "RUN")]
    pub(crate) run: PathBuf,
    /// File or directory with the columns that the model was trained on; labels and ratings are optional
    #[arg(long, value_name = "FILE")]
    pub(crate) data: PathBuf,
    /// Also print the probability of each class
    #[arg(long)]
    pub(crate) probabilities: bool,
    /// Column to copy to the output: a name, or a position from 1
    #[arg(long, value_name = "COLUMN")]
    pub(crate) id_column: Option<String>,
}

/// `windlass recommend`
#[derive(Clone, Debug, Args)]
pub(crate) struct RecommendFlags {
    /// Directory of a finished run of --model mf, or a model file in it
    #[arg(value_name = "RUN")]
    pub(crate) run: PathBuf,
    /// The user's id, as in the ratings file
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub(crate) user: String,
    /// Number of items to list
    #[arg(long, value_name = "N", default_value = "10")]
    pub(crate) top: NonZeroUsize,
    /// Ratings that show which items exist and which items the user has rated [default: the run's data]
    #[arg(long, value_name = "PATH")]
    pub(crate) data: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// `windlass identities`
#[derive(Clone, Debug, Args)]
pub(crate) struct IdentitiesFlags {
    /// Directory for server-N.pem, worker-N.pem and observer.pem; existing files are never replaced
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// Number of parameter servers
    #[arg(long, value_name = "N", default_value_t = 2,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(SERVERS_MAX)))]
    pub(crate) servers: u32,
    /// Number of workers
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(WORKERS_MAX)))]
    pub(crate) workers: u32,
    /// Name of the run's certificate authority
    #[arg(long, value_name = "NAME", default_value = "by-hand")]
    pub(crate) name: String,
}

/// `windlass checkpoint`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CheckpointCommand {
    /// Save a checkpoint of a run in progress
    Now(RunFlags),
    /// List the checkpoints of a run
    List(CheckpointPlace),
    /// Read checkpoints in full and report any corruption
    Verify(VerifyFlags),
    /// Write the parameters of a checkpoint to one safetensors file
    Export(ExportFlags),
}

/// Where checkpoints are stored.
#[derive(Clone, Debug, Args)]
pub(crate) struct CheckpointPlace {
    /// Run directory, checkpoint directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX
    #[arg(value_name = "LOCATION")]
    pub(crate) place: String,
}

/// `windlass checkpoint verify`
#[derive(Clone, Debug, Args)]
pub(crate) struct VerifyFlags {
    #[command(flatten)]
    pub(crate) place: CheckpointPlace,
    /// Verify only this checkpoint [default: all complete checkpoints]
    #[arg(long, value_name = "N")]
    pub(crate) number: Option<u64>,
}

/// `windlass checkpoint export`
#[derive(Clone, Debug, Args)]
pub(crate) struct ExportFlags {
    #[command(flatten)]
    pub(crate) place: CheckpointPlace,
    /// File to write; it must not exist yet
    #[arg(long, value_name = "FILE")]
    pub(crate) to: PathBuf,
    /// Checkpoint to export [default: the latest valid checkpoint]
    #[arg(long, value_name = "N")]
    pub(crate) number: Option<u64>,
}
