//! Receives the requests to end this process.

use std::io;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A SIGTERM that comes this soon after another request is the same one. Schedulers send it to all processes,
/// and whoever started this one may pass it on.
const DUPLICATE_SIGTERM_WINDOW: Duration = Duration::from_secs(1);

/// The signals that ask a process to end: SIGINT, SIGTERM and, unless it was started to ignore that, SIGHUP.
#[derive(Debug)]
pub struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Option<Signal>,
    last_received_at: Option<Instant>,
}

impl ShutdownSignals {
    /// From here on, the signals no longer end the process by themselves.
    ///
    /// # Errors
    /// If the system does not let them be waited for.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: if ignores_hangup() { None } else { Some(signal(SignalKind::hangup())?) },
            last_received_at: None,
        })
    }

    /// Waits for the next request. Cancel safe.
    pub async fn next(&mut self) {
        loop {
            let is_terminate = tokio::select! {
                _ = self.interrupt.recv() => false,
                _ = self.terminate.recv() => true,
                _ = async {
                    match &mut self.hangup {
                        Some(hangup) => hangup.recv().await,
                        None => std::future::pending().await,
                    }
                } => false,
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

/// Whether this process was started by `nohup` or the like. To listen would undo that.
fn ignores_hangup() -> bool {
    ignores_hangup_by_proc().unwrap_or_else(|| survives_hangup(&mut Command::new("/bin/sh")))
}

/// `None` on systems without /proc, such as macOS.
fn ignores_hangup_by_proc() -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    // The lowest bit is that of signal 1, SIGHUP.
    Some(u64::from_str_radix(mask.trim(), 16).ok()? & 1 == 1)
}

/// Whether a shell survives sending SIGHUP to itself. A child inherits ignored signals, so this tells whether
/// its parent ignores SIGHUP without calling `sigaction`, which is unsafe.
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
