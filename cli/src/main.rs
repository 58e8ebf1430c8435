//! The `windlass` command, which launches, monitors and compares training runs.
//!
//! The modules are layers, each of which imports only later ones: `commands`, `dashboard`, `launcher`,
//! `config`, `args`, `ui`.

mod args;
mod commands;
mod config;
mod dashboard;
mod launcher;
#[cfg(test)]
mod testing;
mod ui;

use std::process::ExitCode;
use std::time::SystemTime;

use windlass_common::problem::Problem;
use windlass_process::{ExitingAllocator, sanitize_for_terminal};

#[global_allocator]
static ALLOCATOR: ExitingAllocator = ExitingAllocator;

fn main() -> ExitCode {
    let started = SystemTime::now();
    let parsed = args::parse_with(config::command_line(), std::env::args_os());
    let (command, given) = parsed.unwrap_or_else(|error| exit_with(&error));
    windlass_process::start_log("warn");
    config::mnist::provide();
    launcher::limit_tables_to_memory();
    windlass_process::raise_open_files_limit();
    windlass_process::report(commands::run(command, given, started))
}

/// Prints a usage error, or the help that was asked for.
fn exit_with(error: &clap::Error) -> ! {
    let original = error.render().to_string();
    let text = Problem::new(sanitize_for_terminal(&original)).lines();
    if text == original {
        // clap adds color.
        error.exit();
    }
    windlass_process::remark(text.trim_end());
    std::process::exit(error.exit_code())
}
