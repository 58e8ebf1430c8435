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

use std::process::ExitCode;
use std::time::SystemTime;

use windlass_process::readable;

use crate::ui::remark;

fn main() -> ExitCode {
    let began = SystemTime::now();
    let cli = args::parse(std::env::args_os()).unwrap_or_else(|error| refuse(&error));
    windlass_process::start_log("warn");
    evaluation::mnist::provide();
    windlass_process::allow_open_files();
    windlass_process::report(commands::run(cli.command, began))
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
