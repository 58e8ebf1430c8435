//! The program `windlass-ps`: one parameter-server process.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Parser, ValueEnum};
use windlass_common::exit::{self, Exit};
use windlass_common::ids::ServerId;
use windlass_common::plan::Plan;
use windlass_process::{Failure, OrExit, interrupted, log_to_stderr, report, settle};
use windlass_ps::{MODEL_FILE, Options, ServerRole, has_begun, serve};
use windlass_transport::{Identity, Role};

/// Holds a part of a model's variables and applies what workers push.
///
/// Server 0 coordinates the run and needs its plan; every other server needs the coordinator's address. Given
/// both, all servers have the same command. They may start in any order.
#[derive(Debug, Parser)]
#[command(name = "windlass-ps", version, after_help = exit::HELP)]
struct Flags {
    /// This server's identity, a PEM file made by `windlass identities` [default: the text of one in the
    /// environment variable WINDLASS_IDENTITY].
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,

    /// The run's plan, made by `windlass plan`. For server 0, which coordinates the run.
    #[arg(long, value_name = "FILE", required_unless_present = "coordinator")]
    plan: Option<PathBuf>,

    /// Where server 0 is reached, or a file that says so, whose path has a slash. For every other server.
    #[arg(long, value_name = "HOST:PORT")]
    coordinator: Option<String>,

    /// Where to listen, by name or address; port 0 takes any that is free. The first line of output tells which.
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:7171", value_parser = windlass_process::listen_address)]
    listen: SocketAddr,

    /// Where workers reach this server, if not at the address it is seen at and the port it listens on.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,

    /// Where the run leaves its plan, log, model and summary [default: runs/NAME]. For server 0.
    #[arg(long, value_name = "DIR", requires = "plan")]
    run_dir: Option<PathBuf>,

    /// Go on with the run in --run-dir from its newest sound checkpoint, or from its beginning if it has
    /// none. With --resume=auto a run that was not begun begins, and one that is complete is left alone, with
    /// exit code 0. For server 0.
    #[arg(
        long,
        value_name = "WHEN",
        value_enum,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "begun",
        requires = "plan"
    )]
    resume: Option<ResumeWhen>,

    /// Where checkpoints are kept: a folder that every server can reach, or s3://BUCKET/PREFIX, gs:// or
    /// az:// in a build with --features object-store [default: RUN_DIR/checkpoints]. For server 0.
    #[arg(long, value_name = "LOCATION", requires = "plan")]
    checkpoints: Option<String>,

    /// How long to try to reach the coordinator, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    connect_deadline: u64,

    /// With how many threads this server's shards apply large slices (from 2^20 values); with 1, each on its
    /// own.
    #[arg(long, value_name = "THREADS", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=64))]
    apply_threads: u64,

    /// End when standard input ends, and with it the process that started this one.
    #[arg(long)]
    exit_with_stdin: bool,
}

/// When the run in the run directory is gone on with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ResumeWhen {
    /// It was begun; otherwise the server refuses to start
    Begun,
    /// It was begun; otherwise it begins
    Auto,
}

fn main() -> ExitCode {
    settle();
    let flags = Flags::parse();
    log_to_stderr();
    report(run(flags))
}

fn run(flags: Flags) -> Result<(), Failure> {
    let identity = Identity::given(flags.identity.as_deref());
    let identity = identity.map_err(|error| Failure::of(error.exit(), error))?;
    let is_first = identity.role() == Role::Server(ServerId(0));
    let mut advertise = flags.advertise;
    let part = match (flags.plan, flags.coordinator) {
        // With both, the identity says who coordinates the run.
        (Some(_), Some(coordinator)) if !is_first => ServerRole::Shards { coordinator },
        (Some(path), coordinator) => {
            advertise = advertise.or(coordinator.filter(|address| !address.contains('/')));
            let name = || format!("could not use the plan {}", path.display());
            let text = std::fs::read_to_string(&path).with_context(name).or_exit(Exit::Input)?;
            let plan = Plan::parse(&text).with_context(name).or_exit(Exit::Input)?;
            let run_directory = flags.run_dir.unwrap_or_else(|| PathBuf::from("runs").join(&plan.name));
            if flags.resume == Some(ResumeWhen::Auto) && run_directory.join(MODEL_FILE).exists() {
                eprintln!("{} holds a complete run: there is nothing to do", run_directory.display());
                return Ok(());
            }
            let resume = match flags.resume {
                Some(ResumeWhen::Begun) => true,
                Some(ResumeWhen::Auto) => has_begun(&run_directory),
                None => false,
            };
            let checkpoints = flags.checkpoints;
            ServerRole::Coordinator { plan: Box::new(plan), run_directory, resume, checkpoints }
        }
        (None, Some(coordinator)) => ServerRole::Shards { coordinator },
        (None, None) => unreachable!("one of --plan and --coordinator is required"),
    };
    let options = Options {
        identity,
        listen: flags.listen,
        advertise,
        part,
        connect_deadline: Duration::from_secs(flags.connect_deadline),
        apply_threads: flags.apply_threads as usize,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("could not start the runtime")
        .or_exit(Exit::System)?;
    runtime.block_on(async {
        let ready = |address| {
            // The process that started this one may have closed the pipe. The server works all the same.
            let _ = writeln!(std::io::stdout(), "listening on {address}");
        };
        serve(options, ready, interrupted(flags.exit_with_stdin)).await
    })
}
