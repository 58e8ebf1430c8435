//! Makes the programs under test independent of how the test suite was started.

#![allow(unsafe_code, reason = "the standard library has no safe way to set a child's signal dispositions")]

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Starts the command with the default disposition of the signals that tests send.
///
/// An ignored signal stays ignored in child processes. `nohup` ignores SIGHUP, and a shell ignores SIGINT in its
/// background jobs.
pub(crate) fn use_defaults(command: &mut Command) {
    let reset = || {
        for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
            // SAFETY: this installs no handler, and the signal numbers are valid.
            if unsafe { libc::signal(signal, libc::SIG_DFL) } == libc::SIG_ERR {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    };
    // SAFETY: between fork and exec the closure only calls `signal`, which is async-signal-safe, and reads errno.
    unsafe { command.pre_exec(reset) };
}
