//! Writes to the terminal.

pub(crate) mod format;
pub(crate) mod pace;
pub(crate) mod progress;
pub(crate) mod shell;
pub(crate) mod summary;

use std::io::Write;

use windlass_common::exit::Exit;

use crate::error::{OrExit, Outcome};

/// Writes a result to standard output. A reader that closes it early, such as `head`, is not an error.
pub(crate) fn print(text: &str) -> Outcome<()> {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(error).or_fail(Exit::System, "could not write to standard output")
        }
        _ => Ok(()),
    }
}

/// Writes a line to standard error. A failure to do so is ignored.
pub(crate) fn remark(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}
