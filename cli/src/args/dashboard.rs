//! Lists the flags of `windlass dashboard`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

pub(super) const EXAMPLES: &str = "\
Examples:
  windlass dashboard                          # all runs in runs/
  windlass dashboard runs/2nn-sync-1
  windlass dashboard runs/2nn-sync-1 --trace steps.json
  windlass dashboard --export && tensorboard --logdir runs
  WINDLASS_TOKEN=secret windlass dashboard --listen 0.0.0.0:7272
";

/// `windlass dashboard`
#[derive(Clone, Debug, Args)]
pub(crate) struct DashboardFlags {
    /// Directory of a run, or a folder of them
    #[arg(value_name = "PATH", default_value = "runs")]
    pub(crate) path: PathBuf,
    /// Write event files for TensorBoard of runs that have none, and end
    #[arg(long)]
    pub(crate) export: bool,
    /// Write the last steps of the run, or of the newest one, as a Chrome trace that Perfetto opens, and end
    #[arg(long, value_name = "FILE", conflicts_with = "export")]
    pub(crate) trace: Option<PathBuf>,
    /// Where to listen; port 0 takes any that is free
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7272", value_parser = windlass_process::listen_address)]
    pub(crate) listen: SocketAddr,
    /// What readers need to know; without it only this machine can look [default: the text in WINDLASS_TOKEN]
    #[arg(long, value_name = "TEXT")]
    pub(crate) token: Option<String>,
}
