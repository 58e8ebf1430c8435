//! Runs one child process, from its start to its exit.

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

use super::tail::{Lines, Tail};
use super::{Exited, Program, name_of};
use crate::error::{OrExit, Outcome};

/// How long the output of a process is still read after its end. Reading takes longer only if another process
/// has inherited the pipes.
const LAST_WORDS: Duration = Duration::from_millis(500);

/// A request to end a process.
#[derive(Clone, Copy, Debug)]
pub(super) enum Order {
    /// End in good order (SIGTERM).
    Terminate,
    /// End at once (SIGKILL).
    Kill,
}

/// A process whose exit has not been reported yet.
#[derive(Debug)]
pub(super) struct Child {
    orders: mpsc::UnboundedSender<Order>,
    /// Standard input of the process. Nothing is written to it. It closes when this program ends, however
    /// that happens, and the process then ends too.
    _leash: Option<ChildStdin>,
}

impl Child {
    pub(super) fn tell(&self, order: Order) {
        // If nothing receives the order, the process has ended.
        let _ = self.orders.send(order);
    }
}

struct Log {
    file: File,
    tail: Tail,
}

/// Starts a process in a group of its own, so that the terminal's Ctrl-C reaches only this program.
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
    // A started process has an id until it has been waited for.
    let process = child.id().unwrap_or_default();
    let leash = child.stdin.take();
    let log = Arc::new(Mutex::new(Log { file, tail: Tail::default() }));
    let (first_sender, first_line) = oneshot::channel();
    let is_shown = program.is_shown;
    let (output, errors) = (is_shown.then_some(Terminal::Output), is_shown.then_some(Terminal::Errors));
    let stdout = child.stdout.take();
    let stdout =
        stdout.map(|stream| tokio::spawn(keep(stream, Arc::clone(&log), Some(first_sender), output)));
    let stderr = child.stderr.take();
    let stderr = stderr.map(|stream| tokio::spawn(keep(stream, Arc::clone(&log), None, errors)));
    let (orders, mut queue) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                Some(order) = queue.recv() => obey(&mut child, order),
            }
        };
        let drained = async {
            for reader in [stdout, stderr].into_iter().flatten() {
                let _ = reader.await;
            }
        };
        let _ = tokio::time::timeout(LAST_WORDS, drained).await;
        // What has been shown is not said again.
        let last_lines = if is_shown { Vec::new() } else { log.lock().tail.lines() };
        // Waiting fails only if something else has reaped the process, and nothing in this program does.
        if let Ok(status) = status {
            let _ = exits.send(Exited { role, process, status, last_lines });
        }
    });
    Ok((Child { orders, _leash: leash }, first_line))
}

fn obey(child: &mut tokio::process::Child, order: Order) {
    // The id is there until the process has been waited for, so it cannot belong to another process yet.
    let id = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    if let Some(id) = id {
        let signal = match order {
            Order::Terminate => Signal::TERM,
            Order::Kill => Signal::KILL,
        };
        let _ = kill_process(id, signal);
    }
}

/// Where the output of a process is shown.
#[derive(Clone, Copy, Debug)]
enum Terminal {
    Output,
    Errors,
}

impl Terminal {
    /// Writes this as it is. A reader that has gone must not stop the run.
    fn show(self, bytes: &[u8]) {
        let _ = match self {
            Self::Output => {
                std::io::stdout().lock().write_all(bytes).and_then(|()| std::io::stdout().flush())
            }
            Self::Errors => std::io::stderr().lock().write_all(bytes),
        };
    }
}

/// Copies a stream to the log as it arrives, and sends its first line.
async fn keep(
    mut stream: impl AsyncRead + Unpin,
    log: Arc<Mutex<Log>>,
    mut first: Option<oneshot::Sender<String>>,
    shown: Option<Terminal>,
) {
    let mut buffer = vec![0; 8192];
    let mut lines = Lines::default();
    while let Ok(count @ 1..) = stream.read(&mut buffer).await {
        if let Some(terminal) = shown {
            terminal.show(&buffer[..count]);
        }
        let mut log = log.lock();
        // A full disk must not stop the run.
        let _ = log.file.write_all(&buffer[..count]);
        lines.push(&buffer[..count], &mut log.tail);
        if let Some(line) = &lines.first
            && let Some(first) = first.take()
        {
            let _ = first.send(line.clone());
        }
    }
    lines.end(&mut log.lock().tail);
}
