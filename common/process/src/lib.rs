//! Holds what all programs of Windlass share: the log, exit codes, signals, and settings of open files,
//! memory and scheduling.

mod clock;
mod cpu_steal;
mod failure;
mod files;
mod listen;
mod memory;
mod message;
mod scheduling;
mod shutdown_signals;

use std::io::{IsTerminal, Read, Write};
use std::process::ExitCode;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use windlass_common::exit::Exit;

pub use clock::unix_us;
pub use cpu_steal::CpuTicks;
pub use failure::{Failure, OrExit, with_hint_lines};
pub use files::raise_open_files_limit;
pub use listen::listen_address;
pub use memory::allocator_env_vars;
pub use message::sanitize_for_terminal;
pub use shutdown_signals::ShutdownSignals;

/// Sets up open files, memory and scheduling. Programs that train or measure call this first, since it may
/// start the program anew: freed memory is kept for reuse, and a thread that wakes up does not preempt a
/// running one.
pub fn configure_process() {
    memory::reexec_with_allocator_settings();
    raise_open_files_limit();
    scheduling::enable_batch_scheduling();
}

/// The environment variable that sets what is logged, such as `debug` or `windlass_ps=debug,info`.
pub const LOG_VARIABLE: &str = "WINDLASS_LOG";

/// Sends the log to stderr; [`LOG_VARIABLE`] sets what is logged. From now on a panic ends the process: other
/// processes notice one that is gone, but not one that goes on without one of its threads.
pub fn log_to_stderr() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::exit(101);
    }));
    start_log("info,quinn=warn");
}

/// Writes the log to stderr. [`LOG_VARIABLE`] sets what is logged, or `usual` if it is not set or cannot be
/// read.
///
/// # Panics
/// If `usual` cannot be read, or a log has been started before.
pub fn start_log(default_filter: &str) {
    let requested = std::env::var(LOG_VARIABLE).ok().and_then(|text| text.parse::<Targets>().ok());
    let targets = requested.unwrap_or_else(|| default_filter.parse().expect("the usual targets can be read"));
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_writer(std::io::stderr)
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

/// Resolves when the process is asked to end: by a signal of [`ShutdownSignals`], or, `with_stdin`, by the end of
/// its standard input, which comes when the process that started it has ended. Otherwise it never resolves. A
/// second signal ends the process at once.
pub async fn interrupted(with_stdin: bool) {
    let (eof_sender, mut stdin_ended) = tokio::sync::oneshot::channel();
    if with_stdin {
        // Reading standard input cannot be cancelled. On a thread of its own it does not hold up the end of
        // the runtime.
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
    // A task of its own notices the second signal, whatever the first one has led to.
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
