//! Writes results and remarks to the terminal.

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::{Mutex, PoisonError};

use windlass_common::exit::Exit;

use crate::{OrExit, Outcome, warning_names};

/// Writes a result to standard output. A reader that closes it early, such as `head`, is not an error.
pub fn print(text: &str) -> Outcome<()> {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(error).or_fail(Exit::System, "could not write to standard output")
        }
        _ => Ok(()),
    }
}

/// Writes a line to standard error, unless it is a warning that the user has silenced. A write error is ignored.
pub fn remark(text: &str) {
    if text.strip_prefix("warning: ").is_some_and(warning_names::is_ignored) {
        return;
    }
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// As [`remark`], but skips repetitions. `windlass compare` loads the same data for each of its runs.
pub fn remark_once(text: &str) {
    static WRITTEN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if WRITTEN.lock().unwrap_or_else(PoisonError::into_inner).insert(text.to_owned()) {
        remark(text);
    }
}
