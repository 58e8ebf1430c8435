//! Dispatches to the subcommands, each of which has a module here.

mod bench;
mod checkpoint;
mod compare;
mod completions;
mod dashboard;
mod describe;
mod drain;
mod eval;
mod hosted;
mod identities;
mod independence;
mod join;
mod members;
mod plan;
mod predict;
mod recommend;
mod report;
mod reproduce;
mod serve;
mod site;
mod step_time;
mod top;
mod train;
mod watch;

use std::time::SystemTime;

use windlass_common::exit::Exit;
use windlass_hosts::PrivateDirectory;
use windlass_process::{OrExit, Outcome};

use crate::args::{BenchCommand, Command, Given};
use crate::config::{RunConfig, check_command};
use crate::launcher::script::worker_processes;

/// Runs a subcommand. `started` is when the program started.
pub(crate) fn run(command: Command, given: Given, started: SystemTime) -> Outcome<()> {
    PrivateDirectory::remove_abandoned();
    match command {
        Command::Train(flags) => {
            let train = async |cluster| {
                train::run(RunConfig::new(&flags.source, given.clone())?, &flags, cluster, started).await
            };
            on_runtime(hosted::run(&flags.remote, &given, (&[], &flags.source.training.command), train))
        }
        Command::Flower(flags) => {
            check_command("flower", &given)?;
            on_runtime(train::run(RunConfig::for_flower(&flags, &given)?, &flags.train, None, started))
        }
        Command::Join(flags) => on_runtime(join::run(&flags, given, started)),
        Command::Compare(flags) => {
            let compare = async |cluster| compare::run((*flags).clone(), given.clone(), cluster).await;
            on_runtime(hosted::run(
                &flags.remote,
                &given,
                (&flags.overrides(), &flags.training.command),
                compare,
            ))
        }
        Command::Node => on_runtime(windlass_hosts::agent::serve(crate::args::VERSION)),
        Command::WorkerProcesses(flags) => on_runtime(worker_processes::run(flags)),
        Command::Describe(flags) => on_runtime(describe::run(flags)),
        Command::Serve(flags) => on_runtime(serve::run(*flags, given)),
        Command::Invite(flags) => members::invite(&flags),
        Command::Sites(flags) => members::list(&flags),
        Command::Revoke(flags) => members::revoke(&flags),
        Command::Site(flags) => on_runtime(site::run(flags)),
        Command::Report(flags) => report::run(flags),
        Command::Reproduce(flags) => on_runtime(reproduce::run(flags)),
        Command::Plan(flags) => on_runtime(plan::run(&flags, given)),
        Command::Eval(flags) => eval::run(&flags),
        Command::Predict(flags) => predict::run(&flags),
        Command::Recommend(flags) => recommend::run(&flags),
        Command::Identities(flags) => identities::run(&flags),
        Command::Watch(flags) => on_runtime(watch::run(flags)),
        Command::Checkpoint(command) => on_runtime(checkpoint::run(command)),
        Command::Drain(flags) => on_runtime(drain::run(flags)),
        Command::Dashboard(flags) => on_runtime(dashboard::run(flags)),
        Command::Top(flags) => on_runtime(top::run(flags)),
        Command::Bench(BenchCommand::Machine(flags)) => bench::run(&flags, given),
        Command::Completions { shell } => completions::run(shell),
    }
}

/// Runs an asynchronous command. Two threads are enough, and leave the cores to training.
fn on_runtime(command: impl Future<Output = Outcome<()>>) -> Outcome<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.or_fail(Exit::System, "could not start the async runtime")?;
    let outcome = runtime.block_on(command);
    // Do not wait for threads that are still loading data or evaluating a snapshot.
    runtime.shutdown_background();
    outcome
}
