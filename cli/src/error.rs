//! Names the result type of commands.

use windlass_common::exit::Exit;
pub(crate) use windlass_process::{Failure, OrExit};

/// The result of a command, or of one of its steps.
pub(crate) type Outcome<T> = Result<T, Failure>;

/// The failure of a command that was stopped by Ctrl-C or SIGTERM.
pub(crate) fn interrupted() -> Failure {
    Failure::new(Exit::Interrupted, "interrupted")
}
