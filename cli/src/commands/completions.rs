//! Prints a shell completion script.

use clap_complete::Shell;
use windlass_process::Outcome;

use crate::config;

/// Runs `windlass completions`.
pub(super) fn run(shell: Shell) -> Outcome<()> {
    // The generator panics on a closed pipe, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut config::command_line(), "windlass", &mut script);
    windlass_process::print(&String::from_utf8_lossy(&script))
}
