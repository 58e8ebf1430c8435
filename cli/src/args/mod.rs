//! Parses the command line. The result is never modified; `config` resolves it into a run's settings.

mod aggregate;
mod compare;
mod data;
mod federated;
mod files;
mod flag_set;
mod given;
mod help;
mod mode;
mod monitor;
mod privacy;
mod processes;
mod run;
mod study;
mod training;
mod values;

use std::ffi::OsString;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

pub(crate) use compare::{CompareFlags, ModeSetting, Paper, ReportFlags, ReproduceFlags, Rows};
pub(crate) use data::{MissingFlag, ScaleFlag, Task};
pub(crate) use files::{
    CheckpointCommand, EvalFlags, ExportFlags, IdentitiesFlags, PredictFlags, RecommendFlags, VerifyFlags,
};
pub(crate) use flag_set::{Flag, FlagSet};
pub(crate) use given::Given;
pub(crate) use mode::ModeSpec;
pub(crate) use monitor::{DashboardFlags, DrainFlags, RunFlags, TopFlags, WatchFlags};
pub(crate) use privacy::PrivacyFlags;
pub(crate) use processes::WorkerProcessesFlags;
pub(crate) use run::{BenchCommand, FlowerFlags, JoinFlags, PlanFlags, SourceFlags, TrainFlags};
pub(crate) use study::{
    DescribeFlags, InviteFlags, RevokeFlags, SERVE_CHANGEABLE, SERVE_FIXED, SERVE_ROOT_ONLY, ServeFlags,
    SiteFlags, SitesFlags, is_listed,
};
pub(crate) use training::{MembershipFlag, TrainingFlags};
pub(crate) use values::{LearningRate, OrInf};

/// The version, with the identifier of this build.
pub(crate) const VERSION: &str = env!("WINDLASS_VERSION");

/// Distributed and federated training on sharded parameter servers
#[derive(Debug, Parser)]
#[command(name = "windlass", version, long_version = VERSION, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Train a built-in model or a script, on this machine or through SSH
    ///
    /// Starts parameter servers and workers on free ports, shows the progress, and evaluates the model.
    Train(Box<TrainFlags>),
    /// Train on several nodes, with the same command on each
    ///
    /// Start this command with srun, mpirun or a Kubernetes Indexed Job, or set WINDLASS_RANK on each node.
    /// Repeating the command resumes the run. Exit code 7 means that the run failed and would fail the same
    /// way again.
    Join(Box<JoinFlags>),
    /// Train in several modes and write a comparison report
    // A flag of the suggested next step may be in the command already.
    #[command(args_override_self = true)]
    Compare(Box<CompareFlags>),
    /// Write a comparison report from existing runs
    ///
    /// The runs may come from `train`, `join`, `compare` or plain windlass-ps processes. The report warns if
    /// the runs differ in data, model or budget.
    Report(ReportFlags),
    /// Run an unmodified Flower app on Windlass servers
    Flower(Box<FlowerFlags>),
    /// Save a script's initial model, from which `windlass serve` starts a study
    ///
    /// Runs the script up to the point where it would join a run. The saved file contains the model, and
    /// none of the script's code or data.
    Describe(DescribeFlags),
    /// Run the server of a federated study, or a combiner
    ///
    /// The server needs no training data. Repeating the command, with or without its flags, resumes the study.
    Serve(Box<ServeFlags>),
    /// Write invitations to a study, which are valid for one week
    Invite(InviteFlags),
    /// List the members of a study, with their keys
    Sites(SitesFlags),
    /// Remove members from a study, even while the study runs
    ///
    /// The contributions of these members to earlier rounds remain in the model.
    Revoke(RevokeFlags),
    /// Take part in a study with a script or a CSV file
    ///
    /// The site only makes outbound connections, and waits whenever the server is down. Repeating the command rejoins
    /// the study.
    Site(SiteFlags),
    /// Reproduce the experiments of a paper
    Reproduce(ReproduceFlags),
    /// Check the flags and write a run's plan without training
    Plan(Box<PlanFlags>),
    /// Evaluate a trained built-in model
    Eval(EvalFlags),
    /// Predict a class and its probability, or a number, for each row of a table
    Predict(PredictFlags),
    /// List the items with the highest predicted ratings that a user has not rated
    Recommend(RecommendFlags),
    /// Create the certificates and keys for processes that you start yourself
    Identities(IdentitiesFlags),
    /// Follow the progress of a run until it ends
    Watch(WatchFlags),
    /// Save, list, verify or export checkpoints
    #[command(subcommand)]
    Checkpoint(CheckpointCommand),
    /// Move all shards off a server while training continues
    ///
    /// The run needs standbys (--replicas 1). Afterwards, you can stop the server.
    Drain(DrainFlags),
    /// Show live workers, shards and bottlenecks; press q to quit
    Top(TopFlags),
    /// Show running and finished runs in a browser
    Dashboard(DashboardFlags),
    /// Measure this machine's peak training throughput
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Serve a command with --hosts, which starts this through SSH
    #[command(hide = true)]
    Node,
    /// Run the processes of one worker, for a command with --nproc-per-worker
    #[command(hide = true)]
    WorkerProcesses(WorkerProcessesFlags),
    /// Print a completion script for a shell
    Completions {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
}

/// The definition of the whole command line.
pub(crate) fn command() -> clap::Command {
    help::complete(Cli::command())
}

/// Parses the command line, and reports which flags were typed.
///
/// # Errors
/// If the arguments are invalid or ask for help.
pub(crate) fn parse<T: Into<OsString> + Clone>(
    arguments: impl IntoIterator<Item = T>,
) -> Result<(Command, Given), clap::Error> {
    parse_with(command(), arguments)
}

/// [`parse`] for a definition that is derived from [`command`].
pub(crate) fn parse_with<T: Into<OsString> + Clone>(
    mut command: clap::Command,
    arguments: impl IntoIterator<Item = T>,
) -> Result<(Command, Given), clap::Error> {
    let arguments = Vec::from_iter(arguments.into_iter().map(Into::<OsString>::into));
    if arguments.iter().any(|word| word == "-h") {
        command = help::shorten(command);
    }
    let matches = command.try_get_matches_from_mut(arguments).map_err(help::with_tip)?;
    let cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    Ok((cli.command, Given::new(&command, &matches)))
}

#[cfg(test)]
mod tests;
