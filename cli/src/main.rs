//! The program `windlass`: starts, watches, scores and plans training runs.

mod args;
mod commands;
mod config;
mod dashboard;
mod error;
mod evaluation;
mod launcher;
mod run_dir;
#[cfg(test)]
mod testing;
mod ui;

use std::io::Write;
use std::process::ExitCode;
use std::time::SystemTime;

use windlass_process::readable;

use crate::error::Failure;
use crate::ui::remark;

fn main() -> ExitCode {
    let began = SystemTime::now();
    let cli = args::parse(std::env::args_os()).unwrap_or_else(|error| refuse(&error));
    windlass_process::start_log("warn");
    evaluation::mnist::provide();
    windlass_process::allow_open_files();
    match commands::run(cli.command, began) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            complain(&failure);
            ExitCode::from(failure.exit.code())
        }
    }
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
