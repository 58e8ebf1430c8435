//! Dispatches to the subcommands, each of which has a module here.

pub(crate) mod bench;
pub(crate) mod checkpoint;
pub(crate) mod compare;
pub(crate) mod dashboard;
pub(crate) mod drain;
pub(crate) mod eval;
pub(crate) mod identities;
pub(crate) mod join;
pub(crate) mod plan;
pub(crate) mod predict;
pub(crate) mod reproduce;
pub(crate) mod top;
pub(crate) mod watch;

use std::time::SystemTime;

use windlass_common::exit::Exit;

use crate::args::{BenchCommand, BenchFlags, Command};
use crate::error::{OrExit, Outcome};
use crate::launcher::train;

/// Runs a subcommand of a program that started at `began`.
pub(crate) fn run(command: Command, began: SystemTime) -> Outcome<()> {
    match command {
        Command::Train(flags) => on_runtime(train::run(flags, began)),
        Command::Flower(flags) => on_runtime(train::run(Box::new(flags.training()), began)),
        Command::Join(flags) => on_runtime(join::run(flags, began)),
        Command::Compare(flags) => on_runtime(compare::run(flags)),
        Command::Reproduce(flags) => on_runtime(reproduce::run(flags)),
        Command::Plan(flags) => on_runtime(plan::run(flags)),
        Command::Eval(flags) => eval::run(&flags),
        Command::Predict(flags) => predict::run(&flags),
        Command::Identities(flags) => identities::run(&flags),
        Command::Watch(flags) => on_runtime(watch::run(flags)),
        Command::Checkpoint(flags) => on_runtime(checkpoint::run(flags)),
        Command::Drain(flags) => on_runtime(drain::run(flags)),
        Command::Dashboard(flags) => on_runtime(dashboard::run(flags)),
        Command::Top(flags) => on_runtime(top::run(flags)),
        Command::Bench(BenchFlags { what: BenchCommand::Machine(flags) }) => {
            // The measurement takes the settings of memory and scheduling that servers and workers have.
            windlass_process::settle();
            bench::run(&flags)
        }
    }
}

/// Runs a command that talks to other processes. Two threads are enough for that, and leave the cores to the
/// run.
pub(crate) fn on_runtime(command: impl Future<Output = Outcome<()>>) -> Outcome<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .or_fail(Exit::System, "could not start the threads that talk to other processes")?;
    let outcome = runtime.block_on(command);
    // Threads that still load data or score a snapshot are not waited for.
    runtime.shutdown_background();
    outcome
}
