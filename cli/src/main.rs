//! The program `windlass`: starts, watches, scores and plans training runs.

mod checkpoint;
mod checkpoint_request;
mod children;
mod clients_file;
mod compare;
mod dashboard;
mod dataset;
mod drain;
mod eval;
mod evaluator;
mod failure;
mod figures;
mod flags;
mod identities;
mod join;
mod kept_models;
mod machine;
mod memory;
mod mnist;
mod model_file;
mod plan;
mod predict;
mod programs;
mod recipe;
mod reproduce;
mod run_directory;
mod run_discovery;
mod scorer;
mod script;
mod shell;
mod show;
mod signals;
mod stolen;
mod summary;
mod tensorboard;
mod top;
mod train;
mod watch;

use std::io::Write;
use std::process::ExitCode;
use std::time::SystemTime;

use windlass_common::exit::Exit;
use windlass_process::readable;

use crate::failure::{Failure, OrExit, Outcome};
use crate::flags::{BenchCommand, BenchFlags, Command};

fn main() -> ExitCode {
    let began = SystemTime::now();
    let cli = flags::parse(std::env::args_os()).unwrap_or_else(|error| refuse(&error));
    windlass_process::start_log("warn");
    mnist::provide();
    windlass_process::allow_open_files();
    match run(cli.command, began) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            complain(&failure);
            ExitCode::from(failure.exit.code())
        }
    }
}

fn run(command: Command, began: SystemTime) -> Outcome<()> {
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
        Command::Checkpoint(flags) => checkpoint::run(flags),
        Command::Drain(flags) => on_runtime(drain::run(flags)),
        Command::Dashboard(flags) => on_runtime(dashboard::run(flags)),
        Command::Top(flags) => on_runtime(top::run(flags)),
        Command::Bench(BenchFlags { what: BenchCommand::Machine(flags) }) => {
            // The measurement takes the settings of memory and scheduling that servers and workers have.
            windlass_process::settle();
            machine::run(&flags)
        }
    }
}

/// Runs a command that talks to other processes. Two threads are enough for that, and leave the cores to the
/// run.
fn on_runtime(command: impl Future<Output = Outcome<()>>) -> Outcome<()> {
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

/// Says what is wrong with the flags, or gives the help that was asked for.
fn refuse(error: &clap::Error) -> ! {
    let text = error.render().to_string();
    let shown = readable(&text);
    if shown == text {
        error.exit();
    }
    remark(shown.trim_end());
    std::process::exit(error.exit_code())
}

/// Prints why a command failed. If standard error cannot be written, that cannot be reported either.
fn complain(failure: &Failure) {
    let mut stderr = std::io::stderr().lock();
    let _ = writeln!(
        stderr,
        "error: {}{}",
        readable(&failure.sentence()),
        windlass_process::advice(&failure.error)
    );
    for line in &failure.details {
        let _ = writeln!(stderr, "    {line}");
    }
}

/// Writes a result to standard output. A reader that closes it early, such as `head`, is no error.
pub(crate) fn print(text: &str) -> Outcome<()> {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(error).or_fail(Exit::System, "could not write to standard output")
        }
        _ => Ok(()),
    }
}

/// Writes a remark to standard error, where it may get lost.
pub(crate) fn remark(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}
