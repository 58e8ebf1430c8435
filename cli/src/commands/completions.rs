//! Prints a shell completion script.

use clap_complete::Shell;

use crate::config;
use crate::error::Outcome;
use crate::ui;

/// Runs `windlass completions`.
pub(super) fn run(shell: Shell) -> Outcome<()> {
    // The generator panics on a closed pipe, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut config::command_line(), "windlass", &mut script);
    ui::print(&String::from_utf8_lossy(&script))
}
