//! Runs one child process from its start to its exit.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{ChildStdin, Command};
use tokio::sync::{mpsc, oneshot};
use windlass_common::exit::Exit;
use windlass_transport::Role;

use super::program::{Exited, Program, name_of};
use super::tail::{Lines, Tail};
use crate::error::{OrExit, Outcome};

/// How long output is still read after the process exits. It takes longer only if another process has inherited
/// the pipes.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A process whose exit has not been reported yet.
#[derive(Debug)]
pub(super) struct Child {
    signals: mpsc::UnboundedSender<Signal>,
    /// Never written to. It closes however the launcher ends, which tells servers and workers to exit.
    _stdin: Option<ChildStdin>,
}

impl Child {
    pub(super) fn signal(&self, signal: Signal) {
        // Without a receiver, the process has already exited.
        let _ = self.signals.send(signal);
    }
}

struct Log {
    file: File,
    tail: Tail,
}

/// Starts a process in its own process group, so that Ctrl-C reaches only the launcher.
pub(super) fn start(
    role: Role,
    program: &Program,
    log: &Path,
    exits: mpsc::UnboundedSender<Exited>,
) -> Outcome<(Child, oneshot::Receiver<String>)> {
    let file = OpenOptions::new().create(true).append(true).open(log);
    let file = file.or_fail(Exit::System, format!("could not write the log {}", log.display()))?;
    let mut child = Command::new(&program.file)
        .args(&program.arguments)
        .envs(program.environment.iter().map(|(name, value)| (name, value)))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .or_fail(Exit::System, format!("could not start {} ({})", name_of(role), program.file.display()))?;
    let (pid, stdin) = (child.id().expect("it has not been waited for"), child.stdin.take());
    let log = Arc::new(Mutex::new(Log { file, tail: Tail::default() }));
    let (first_sender, first_line) = oneshot::channel();
    let echoes = program.echoes_output;
    let stdout = child.stdout.take().map(|stream| {
        tokio::spawn(copy_to_log(stream, Arc::clone(&log), Some(first_sender), echoes.then(std::io::stdout)))
    });
    let stderr = child.stderr.take();
    let stderr = stderr.map(|stream| {
        tokio::spawn(copy_to_log(stream, Arc::clone(&log), None, echoes.then(std::io::stderr)))
    });
    let (signals, mut queue) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                Some(signal) = queue.recv() => send(&child, signal),
            }
        };
        let drained = async {
            for reader in [stdout, stderr].into_iter().flatten() {
                let _ = reader.await;
            }
        };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
        let last_lines = if echoes { Vec::new() } else { log.lock().tail.lines() };
        // Waiting fails only if something else has reaped the process, and nothing in this program does.
        if let Ok(status) = status {
            let _ = exits.send(Exited { role, pid, status, last_lines });
        }
    });
    Ok((Child { signals, _stdin: stdin }, first_line))
}

fn send(child: &tokio::process::Child, signal: Signal) {
    // The id is available only until the process has been waited for, so it cannot have been reused.
    if let Some(pid) = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// Copies a stream to the log, and to `echo`, as it arrives. Sends its first line to `first_line`.
async fn copy_to_log(
    mut stream: impl AsyncRead + Unpin,
    log: Arc<Mutex<Log>>,
    mut first_line: Option<oneshot::Sender<String>>,
    mut echo: Option<impl Write>,
) {
    let (mut buffer, mut lines) = (vec![0; 8192], Lines::default());
    while let Ok(count @ 1..) = stream.read(&mut buffer).await {
        let bytes = &buffer[..count];
        // Neither a closed terminal nor a full disk may stop the run.
        if let Some(echo) = &mut echo {
            let _ = echo.write_all(bytes).and_then(|()| echo.flush());
        }
        let mut log = log.lock();
        let _ = log.file.write_all(bytes);
        lines.push(bytes, &mut log.tail);
        if let Some(line) = &lines.first
            && let Some(sender) = first_line.take()
        {
            let _ = sender.send(line.clone());
        }
    }
    lines.end(&mut log.lock().tail);
}
