//! The `windlass-ps` command: one parameter server.

use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::{Parser, ValueEnum};
use windlass_common::duration;
use windlass_common::exit::{self, Exit, FailureKind};
use windlass_common::ids::ServerId;
use windlass_common::plan::Plan;
use windlass_process::{Failure, OrExit, configure_process, interrupted, log_to_stderr, report};
use windlass_ps::aggregator::rule::{self, RuleSource};
use windlass_ps::{MODEL_FILE, ServerOptions, ServerRole, has_run_started, read_plan, serve};
use windlass_transport::{Identity, Role, TransportError};

/// The delay between attempts to listen on a port that is in use.
const PORT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Run one parameter server, which holds a part of the model and applies the workers' pushes
///
/// Server 0 coordinates the run and needs --plan. Every other server needs --coordinator. If you pass both
/// flags, all servers can use the same command. The servers may start in any order.
#[derive(Debug, Parser)]
#[command(name = "windlass-ps", version, long_version = env!("WINDLASS_VERSION"), max_term_width = 110, after_long_help = exit::HELP)]
struct Flags {
    /// Identity file from `windlass identities` [default: the PEM text in WINDLASS_IDENTITY]
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Plan file from `windlass plan`, for server 0
    #[arg(long, value_name = "FILE", required_unless_present = "coordinator")]
    plan: Option<PathBuf>,
    /// Address of server 0, for the other servers
    ///
    /// A value with a slash is the path of a file that contains the address.
    #[arg(long, value_name = "HOST:PORT")]
    coordinator: Option<String>,
    /// Address to listen on
    ///
    /// Port 0 picks a free port. The first line of output reports the address.
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:7171", value_parser = windlass_process::listen_address)]
    listen: SocketAddr,
    /// Number of consecutive ports to try, if the port of --listen is in use
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    ports: u16,
    /// Address at which workers reach this server [default: its source address and listening port]
    ///
    /// Port 0 stands for the listening port.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Output directory of server 0 [default: runs/NAME]
    #[arg(long, value_name = "DIR", requires = "plan")]
    run_dir: Option<PathBuf>,
    /// Resume the run in --run-dir from its latest valid checkpoint, on server 0
    ///
    /// A run without checkpoints starts over. The plan must match the plan in --run-dir. Only a plain
    /// --resume can change the learning rate or the length of the run.
    #[arg(long, value_name = "WHEN", value_enum, num_args = 0..=1, require_equals = true,
          default_missing_value = "begun", requires = "plan")]
    resume: Option<ResumeWhen>,
    /// Checkpoint location, on server 0 [default: RUN_DIR/checkpoints]
    ///
    /// A directory that every server can reach, or s3://BUCKET/PREFIX, gs://... or az://... in a build with
    /// object stores.
    #[arg(long, value_name = "LOCATION", requires = "plan")]
    checkpoints: Option<String>,
    /// Custom aggregation rule that the plan was made with, on server 0
    #[arg(long, value_name = "FILE:NAME", requires = "plan")]
    aggregate: Option<RuleSource>,
    /// How long to try to reach the coordinator
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration::parse_timeout)]
    connect_timeout: u64,
    /// Threads for updating large slices (2^20 parameters or more)
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=64))]
    apply_threads: u64,
    /// Exit when standard input closes, for example because the parent process has died
    #[arg(long)]
    exit_with_stdin: bool,
    /// Exit with code 7 instead of 5 if training diverges, so that a scheduler does not retry
    #[arg(long)]
    no_retry_on_divergence: bool,
}

/// When to resume the run in the run directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ResumeWhen {
    /// Resume, and fail if the run has never started
    Begun,
    /// Resume if the run has started, start it otherwise, and exit with code 0 if it is complete
    Auto,
}

fn main() -> ExitCode {
    configure_process();
    let flags = Flags::parse();
    log_to_stderr();
    report(run(flags))
}

fn run(flags: Flags) -> Result<(), Failure> {
    let identity = Identity::from_file_or_env(flags.identity.as_deref());
    let identity = identity.map_err(|error| Failure::of(error.exit(), error))?;
    let is_first = identity.role() == Role::Server(ServerId(0));
    let mut advertise = flags.advertise;
    let role = match (flags.plan, flags.coordinator) {
        // With both, the identity decides which server coordinates the run.
        (Some(_), Some(coordinator)) if !is_first => ServerRole::Shards { coordinator },
        (Some(path), coordinator) => {
            advertise = advertise.or(coordinator.filter(|address| !address.contains('/')));
            let name = || format!("could not use the plan {}", path.display());
            let text = std::fs::read_to_string(&path).with_context(name).or_exit(Exit::Input)?;
            let mut plan = Plan::parse(&text).with_context(name).or_exit(Exit::Input)?;
            let run_directory = flags.run_dir.unwrap_or_else(|| PathBuf::from("runs").join(&plan.name));
            let is_complete = run_directory.join(MODEL_FILE).exists();
            if let Some(when) = flags.resume.filter(|_| is_complete || has_run_started(&run_directory)) {
                check_same_run(&run_directory, &plan, when)?;
            }
            if flags.resume == Some(ResumeWhen::Auto) && is_complete {
                let name = run_directory.display();
                let _ = writeln!(std::io::stderr(), "{name} holds a complete run, so there is nothing to do");
                return Ok(());
            }
            let resume = match flags.resume {
                Some(ResumeWhen::Begun) => true,
                Some(ResumeWhen::Auto) => has_run_started(&run_directory),
                None => false,
            };
            let checkpoints = flags.checkpoints;
            let aggregator = rule::start(flags.aggregate.as_ref(), &mut plan, &run_directory)?;
            ServerRole::Coordinator { plan: Box::new(plan), run_directory, resume, checkpoints, aggregator }
        }
        (None, Some(coordinator)) => ServerRole::Shards { coordinator },
        (None, None) => unreachable!("one of --plan and --coordinator is required"),
    };
    let mut options = ServerOptions {
        identity,
        listen: flags.listen,
        advertise,
        role,
        connect_timeout: Duration::from_secs(flags.connect_timeout),
        apply_threads: flags.apply_threads as usize,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("could not start the runtime")
        .or_exit(Exit::System)?;
    runtime.block_on(async {
        let ready = |address| {
            // The parent may have closed the pipe, which is no reason to stop.
            let _ = writeln!(std::io::stdout(), "listening on {address}");
        };
        let last_port = flags.listen.port().saturating_add(flags.ports - 1);
        let is_shard_server = matches!(options.role, ServerRole::Shards { .. });
        let (started, port_timeout) = (Instant::now(), options.connect_timeout);
        loop {
            match serve(options.clone(), ready, interrupted(flags.exit_with_stdin)).await {
                Err(failure) if is_port_in_use(&failure) && options.listen.port() < last_port => {
                    options.listen.set_port(options.listen.port() + 1);
                }
                // A server of an earlier run holds its port until the new server 0 has rejected it.
                Err(failure)
                    if is_port_in_use(&failure) && is_shard_server && started.elapsed() < port_timeout =>
                {
                    tokio::time::sleep(PORT_RETRY_DELAY).await;
                }
                Err(failure)
                    if flags.no_retry_on_divergence && failure.kind == Some(FailureKind::Diverged) =>
                {
                    return Err(Failure { exit: Exit::Repeats, ..failure });
                }
                result => return result,
            }
        }
    })
}

/// Checks that the run in `directory` is a run of this plan.
fn check_same_run(directory: &Path, plan: &Plan, when: ResumeWhen) -> Result<(), Failure> {
    let mut stored = read_plan(directory).or_exit(Exit::Input)?;
    if plan.data.schema.to_be_pooled {
        // The run has computed the feature scale that the plan leaves open.
        stored.data.schema.scale.clone_from(&plan.data.schema.scale);
        stored.data.schema.to_be_pooled = true;
    }
    let is_complete = directory.join(MODEL_FILE).exists();
    let other_run = "pass the plan of that run, or choose another `--run-dir`";
    let (what, hint) =
        match (stored.differs_in_training(plan), stored.clone().paced_as(plan).differs_in_training(plan)) {
            (_, Some(what)) => (what, other_run),
            (Some(what), None) if is_complete => (what, other_run),
            (Some(what), None) if when == ResumeWhen::Auto => {
                (what, "pass `--resume` to continue that run with this plan, or choose another `--run-dir`")
            }
            _ if is_complete && stored.cluster.workers != plan.cluster.workers => {
                ("its number of workers", other_run)
            }
            _ => return Ok(()),
        };
    let message = format!("the run in {} differs from the plan in {what}", directory.display());
    Err(Failure::usage(message).with_hint(hint))
}

fn is_port_in_use(failure: &Failure) -> bool {
    matches!(failure.error.downcast_ref(), Some(TransportError::Bind { source, .. }) if source.kind() == ErrorKind::AddrInUse)
}
