//! Declares the flags of the commands that attach to a running cluster.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use windlass_common::duration;

/// A run in progress.
#[derive(Clone, Debug, Args)]
pub(crate) struct RunFlags {
    /// Run directory, or HOST:PORT of server 0
    #[arg(value_name = "ADDRESS")]
    pub(crate) address: String,
    /// Observer identity file [default: from the run directory, or WINDLASS_IDENTITY with HOST:PORT]
    #[arg(long, value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
}

/// `windlass drain`
#[derive(Clone, Debug, Args)]
pub(crate) struct DrainFlags {
    /// Number of the server; server 0 hosts the coordinator and cannot be drained
    #[arg(value_name = "SERVER")]
    pub(crate) server: u32,
    #[command(flatten)]
    pub(crate) run: RunFlags,
}

/// `windlass watch`
#[derive(Clone, Debug, Args)]
pub(crate) struct WatchFlags {
    /// Directory of a run started by `windlass train` or `windlass join`
    #[arg(value_name = "RUN", required_unless_present = "coordinator", conflicts_with = "coordinator")]
    pub(crate) run: Option<String>,
    /// Address of server 0, for a run that was started by hand
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) coordinator: Option<String>,
    /// Observer identity file [default: from RUN, or WINDLASS_IDENTITY with --coordinator]
    #[arg(long, value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
    /// Local copy of the run's data, to evaluate the model here [default: no evaluation]
    #[arg(long, value_name = "PATH")]
    pub(crate) data: Option<PathBuf>,
    /// Evaluate the model, and append the results to evaluations.jsonl in this directory
    ///
    /// Pass the --run-dir of server 0, or copy evaluations.jsonl to that directory afterward, so that
    /// `windlass report` can draw the run's curve. Without --data, the data is read from the path in the
    /// plan.
    #[arg(long, value_name = "DIR", conflicts_with = "run")]
    pub(crate) record: Option<PathBuf>,
    /// How long to wait for the coordinator and all servers
    #[arg(long, value_name = "TIME", default_value = "10s",
          value_parser = duration::parse_timeout)]
    pub(crate) connect_timeout: u64,
    /// Print only the outcome
    #[arg(long, short)]
    pub(crate) quiet: bool,
}

/// `windlass top`
#[derive(Clone, Debug, Args)]
pub(crate) struct TopFlags {
    #[command(flatten)]
    pub(crate) run: RunFlags,
    /// Print the current status and exit
    #[arg(long)]
    pub(crate) once: bool,
    /// Print one JSON line per second instead of a screen (see docs/reference/formats.md)
    #[arg(long)]
    pub(crate) json: bool,
    /// How long to wait for the coordinator
    #[arg(long, value_name = "TIME", default_value = "10s",
          value_parser = duration::parse_timeout)]
    pub(crate) connect_timeout: u64,
}

/// `windlass dashboard`
#[derive(Clone, Debug, Args)]
pub(crate) struct DashboardFlags {
    /// A run directory, a directory of runs, or a viewer's invitation to a study
    #[arg(value_name = "PATH", default_value = "runs")]
    pub(crate) path: PathBuf,
    /// Write TensorBoard event files for the runs that have none, and exit
    #[arg(long)]
    pub(crate) export: bool,
    /// Write the last steps of the run (or of the latest run) as a Chrome trace for Perfetto, and exit
    #[arg(long, value_name = "FILE", conflicts_with = "export")]
    pub(crate) trace: Option<PathBuf>,
    /// Address to listen on; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7272", value_parser = windlass_process::listen_address)]
    pub(crate) listen: SocketAddr,
    /// Access token, required to serve other machines [default: WINDLASS_TOKEN]
    #[arg(long, value_name = "TEXT")]
    pub(crate) token: Option<String>,
}
