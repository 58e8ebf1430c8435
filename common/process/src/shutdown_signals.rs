//! Receives the signals that ask this process to shut down.
//!
//! `ShutdownSignals` merges them into one sequence of requests. It drops a duplicate SIGTERM, and leaves
//! SIGHUP ignored under `nohup`.

use std::io;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The time after a shutdown request during which a SIGTERM is treated as a duplicate. Job schedulers send
/// SIGTERM to all processes, and the parent process may forward it as well.
const DUPLICATE_SIGTERM_WINDOW: Duration = Duration::from_secs(1);

/// Listens for shutdown signals: SIGINT, SIGTERM, and SIGHUP unless the process was started with SIGHUP
/// ignored.
#[derive(Debug)]
pub struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    /// The SIGHUP listener, or `None` if the process was started with SIGHUP ignored.
    hangup: Option<Signal>,
    /// The time of the last shutdown request that was not dropped as a duplicate.
    last_received_at: Option<Instant>,
}

impl ShutdownSignals {
    /// Installs the signal handlers, after which these signals no longer terminate the process by default.
    ///
    /// # Errors
    /// If a handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: if ignores_hangup() { None } else { Some(signal(SignalKind::hangup())?) },
            last_received_at: None,
        })
    }

    /// Waits for the next shutdown request. This method is cancel safe.
    pub async fn next(&mut self) {
        loop {
            let is_terminate = tokio::select! {
                _ = self.interrupt.recv() => false,
                _ = self.terminate.recv() => true,
                Some(()) = async { self.hangup.as_mut()?.recv().await } => false,
            };
            if !is_terminate
                || self.last_received_at.is_none_or(|last| last.elapsed() >= DUPLICATE_SIGTERM_WINDOW)
            {
                self.last_received_at = Some(Instant::now());
                return;
            }
        }
    }
}

/// Whether this process was started with SIGHUP ignored, for example by `nohup`. Installing a handler would
/// override that.
fn ignores_hangup() -> bool {
    ignores_hangup_by_proc().unwrap_or_else(|| survives_hangup(&mut Command::new("/bin/sh")))
}

/// Reads from /proc whether SIGHUP is ignored. Returns `None` on systems without /proc, such as macOS.
fn ignores_hangup_by_proc() -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    // The lowest bit is that of signal 1, SIGHUP.
    Some(u64::from_str_radix(mask.trim(), 16).ok()? & 1 == 1)
}

/// Whether a shell survives sending SIGHUP to itself. A child inherits ignored signals, so this reveals
/// whether the parent ignores SIGHUP, without an unsafe call to `sigaction`.
fn survives_hangup(shell: &mut Command) -> bool {
    let shell = shell.args(["-c", "kill -HUP $$"]).stdin(Stdio::null());
    shell.output().is_ok_and(|output| output.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_probe_detects_ignored_sighup() {
        assert!(survives_hangup(Command::new("nohup").arg("/bin/sh")));
        if let Some(is_ignored) = ignores_hangup_by_proc() {
            assert_eq!(survives_hangup(&mut Command::new("/bin/sh")), is_ignored);
        }
    }
}
