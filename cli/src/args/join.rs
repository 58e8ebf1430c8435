//! Lists the flags of `windlass join`, and those of `windlass train` that it takes otherwise.

use std::path::PathBuf;

use clap::Args;

use super::TrainFlags;

pub(super) const EXAMPLES: &str = "\
Examples:
  srun windlass join runs/digits --model cnn --servers 2
  mpirun windlass join runs/digits --mode async
  WINDLASS_RANK=0 windlass join runs/digits --workers 3      # and 1 and 2 on the other machines
  srun windlass join runs/mine -- python train.py

It ends with code 7 if the run could not go on and would fail again in the same way, and with 130 if it was told to end.
";

/// `windlass join`
#[derive(Clone, Debug, Args)]
pub(crate) struct JoinFlags {
    /// Directory of the run, which all machines share. It is made if it is not there; a run that was begun in it goes on
    #[arg(value_name = "RUN")]
    pub(crate) run: PathBuf,
    /// Name or address at which the other machines reach this one [default: its host name]
    #[arg(long, value_name = "HOST", help_heading = "Machines", conflicts_with = "coordinator")]
    pub(crate) host: Option<String>,
    /// Without a shared directory: where the first machine is reached. Each machine then has a RUN of its own, and its servers
    /// listen on this port
    #[arg(long, value_name = "HOST:PORT", help_heading = "Machines", requires = "identity")]
    pub(crate) coordinator: Option<String>,
    /// Without a shared directory: an identity file of this machine, once for each, or the folder that `windlass identities`
    /// has made; the first machine also needs that of the observer
    #[arg(long, value_name = "PATH", help_heading = "Machines", requires = "coordinator")]
    pub(crate) identity: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) train: TrainFlags,
}

/// Other machines take longer to come, and to come back, than processes of one. What RUN says is hidden.
pub(super) fn with_defaults(command: clap::Command) -> clap::Command {
    command.mut_subcommand("join", |join| {
        join.mut_arg("join_deadline", |flag| flag.default_value("600"))
            .mut_arg("rejoin_deadline", |flag| flag.default_value("300"))
            .mut_arg("connect_deadline", |flag| flag.default_value("600"))
            .mut_arg("workers", |flag| {
                flag.help("Number of machines, each with a worker [default: what srun or mpirun say]")
                    .hide_default_value(true)
            })
            .mut_arg("servers", |flag| {
                flag.help("Number of machines that also have a server [default: 2, or 1 on a single machine]")
                    .hide_default_value(true)
            })
            .mut_args(|flag| match flag.get_id().as_str() {
                "resume" | "run_dir" | "name" | "from" => flag.hide(true),
                _ => flag,
            })
    })
}
