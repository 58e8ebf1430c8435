//! The `windlass-worker` command: one worker.

#[path = "../config/mnist.rs"]
mod mnist;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use windlass_checkpoint::write_model;
use windlass_common::duration;
use windlass_common::exit::{self, Exit};
use windlass_process::{
    ExitingAllocator, Failure, OrExit, configure_process, interrupted, log_to_stderr, report,
};
use windlass_transport::Identity;
use windlass_worker::client::{JoinOptions, Timeouts};
use windlass_worker::data::SiteDataOptions;
use windlass_worker::training::{TrainingOptions, train_and_fetch, train_as_site};

/// Run one worker, which trains a built-in model on its partition of the data
///
/// The worker receives the plan from server 0, and may start before that server.
#[derive(Debug, Parser)]
#[command(name = "windlass-worker", version, long_version = env!("WINDLASS_VERSION"), max_term_width = 110, after_long_help = exit::HELP)]
struct Flags {
    /// Identity file from `windlass identities` [default: the PEM text in WINDLASS_IDENTITY]
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Address of server 0
    ///
    /// A value with a slash is the path of a file that contains the address.
    #[arg(long, value_name = "HOST:PORT")]
    coordinator: String,
    /// CSV file or data directory on this machine [default: the path in the plan]
    #[arg(long, value_name = "PATH")]
    data: Option<PathBuf>,
    /// Save the final model to this file (fedavg only)
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// How long to try to reach the coordinator and each server
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration::parse_timeout)]
    connect_timeout: u64,
    /// Exit when standard input closes, for example because the parent process has died
    #[arg(long)]
    exit_with_stdin: bool,
    // `windlass site` passes these on.
    #[arg(long, hide = true, conflicts_with = "out")]
    drop_column: Vec<String>,
    #[arg(long, hide = true, conflicts_with = "out")]
    fill_missing: bool,
    #[arg(long, hide = true, conflicts_with = "out", default_value_t = 0)]
    min_rows: u64,
    #[arg(long, hide = true, conflicts_with = "out")]
    validate_only: bool,
}

#[global_allocator]
static ALLOCATOR: ExitingAllocator = ExitingAllocator;

fn main() -> ExitCode {
    configure_process();
    let flags = Flags::parse();
    log_to_stderr();
    mnist::provide();
    report(run(flags))
}

fn run(flags: Flags) -> Result<(), Failure> {
    let identity = Identity::from_file_or_env(flags.identity.as_deref());
    let identity = identity.map_err(|error| Failure::of(error.exit(), error))?;
    let connect_deadline = Duration::from_secs(flags.connect_timeout);
    let join = JoinOptions {
        coordinator: flags.coordinator,
        identity,
        connect_deadline,
        patience: Timeouts::default(),
    };
    let (options, interrupted) =
        (TrainingOptions { join, data: flags.data }, interrupted(flags.exit_with_stdin));
    let site = SiteDataOptions {
        dropped: flags.drop_column,
        fills_missing: flags.fill_missing,
        rows_min: flags.min_rows,
        validates_only: flags.validate_only,
    };
    let Some(file) = flags.out else { return train_as_site(options, &site, interrupted) };
    let unwritable = format!("could not write {}", file.display());
    file.parent().map_or(Ok(()), std::fs::create_dir_all).or_fail(Exit::System, unwritable.clone())?;
    let Some((plan, parameters)) = train_and_fetch(options, interrupted)? else { return Ok(()) };
    write_model(&file, &plan.layout().or_exit(Exit::Input)?, &plan.result_schema(), &parameters)
        .or_fail(Exit::System, unwritable)
}
