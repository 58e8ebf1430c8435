//! Process setup that all Windlass programs share: logging, exit codes, signals, the terminal, and operating
//! system settings.
//!
//! - `configure_process` tunes the open file limit, the allocator and the scheduler. It must be called first,
//!   because it may re-execute the program.
//! - `log_to_stderr` starts logging, and makes a panic on any thread exit the process.
//! - `Failure` combines an error with a hint and an exit code, and `report` prints it.
//! - `ShutdownSignals` and `interrupted` wait for a request to shut down.

mod allocator;
mod clock;
mod console;
mod cpu_steal;
mod failure;
mod files;
mod listen;
mod memory;
mod message;
mod scheduling;
pub mod shell;
mod shutdown_signals;
pub mod warning_names;

use std::io::{IsTerminal, Read, Write};
use std::process::ExitCode;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use windlass_common::exit::Exit;

pub use allocator::ExitingAllocator;
pub use clock::unix_us;
pub use console::{print, remark, remark_once};
pub use cpu_steal::CpuTicks;
pub use failure::{Failure, OrExit, Outcome};
pub use files::raise_open_files_limit;
pub use listen::listen_address;
pub use memory::allocator_env_vars;
pub use message::sanitize_for_terminal;
pub use shutdown_signals::ShutdownSignals;

/// Raises the open file limit, makes the allocator retain freed memory for reuse, and stops waking threads
/// from preempting running ones.
///
/// Programs that train or benchmark must call this first, because it may re-execute the program.
pub fn configure_process() {
    memory::reexec_with_allocator_settings();
    raise_open_files_limit();
    scheduling::enable_batch_scheduling();
}

/// The environment variable that sets the log filter, such as `debug` or `windlass_ps=debug,info`.
pub const LOG_VARIABLE: &str = "WINDLASS_LOG";

/// Starts logging to stderr, filtered by [`LOG_VARIABLE`], and makes any panic exit the process. Peers can
/// detect a process that has exited, but not one that keeps running after losing a thread.
pub fn log_to_stderr() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::exit(101);
    }));
    start_log("info,quinn=warn");
}

/// Starts logging to stderr, filtered by [`LOG_VARIABLE`], or by `default_filter` if that variable is unset
/// or invalid.
///
/// # Panics
/// If `default_filter` is needed and is invalid, or logging has already been started.
pub fn start_log(default_filter: &str) {
    let requested = std::env::var(LOG_VARIABLE).ok().and_then(|text| text.parse::<Targets>().ok());
    let targets =
        requested.unwrap_or_else(|| default_filter.parse().expect("the default log filter is valid"));
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_writer(std::io::stderr)
        // A failed write would be reported with `eprintln!`, which panics if the reader has exited.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false)
        .finish()
        .with(targets)
        .init();
}

/// Prints a failure as `error: ...` and returns the exit code.
pub fn report(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // If standard error is closed, the exit code is all that is left to report.
            let _ = std::io::stderr().write_all(failure.render().as_bytes());
            ExitCode::from(failure.exit.code())
        }
    }
}

/// Resolves when the process is asked to shut down by one of the [`ShutdownSignals`]. A second signal exits
/// the process immediately.
///
/// With `with_stdin`, it also resolves when standard input is closed, which happens when the parent process
/// exits.
pub async fn interrupted(with_stdin: bool) {
    let (eof_sender, mut stdin_ended) = tokio::sync::oneshot::channel();
    if with_stdin {
        // A read from standard input cannot be canceled, so use a dedicated thread that does not block the
        // runtime's shutdown.
        std::thread::spawn(move || {
            let mut bytes = [0; 64];
            while matches!(std::io::stdin().read(&mut bytes), Ok(1..)) {}
            let _ = eof_sender.send(());
        });
    }
    let Ok(mut requests) = ShutdownSignals::listen() else {
        tracing::warn!(
            "could not install signal handlers, so this process cannot shut down cleanly on a signal"
        );
        return std::future::pending().await;
    };
    let (signal_sender, signaled) = tokio::sync::oneshot::channel();
    // A separate task handles the second signal, regardless of what the caller does after the first.
    tokio::spawn(async move {
        requests.next().await;
        let _ = signal_sender.send(());
        requests.next().await;
        std::process::exit(Exit::Interrupted.code().into());
    });
    tokio::select! {
        _ = signaled => {}
        _ = &mut stdin_ended, if with_stdin => {}
    }
}
