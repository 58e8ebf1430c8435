//! Runs one child process from its start to its exit.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{ChildStdin, Command};
use tokio::sync::{mpsc, oneshot, watch};
use windlass_common::exit::Exit;
use windlass_hosts::{LocalProcess, RemoteEvent, RemoteHost};
use windlass_process::{OrExit, Outcome};
use windlass_runs::run_dir::transcript::{Transcript, TranscriptWriter};
use windlass_transport::Role;

use super::program::{Exited, Program, name_of};
use super::rule_output::RuleOutput;
use super::tail::{Lines, Tail};

/// How long output is still read after the process exits. It takes longer only if another process has inherited
/// the pipes.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A process whose exit has not been reported yet.
#[derive(Debug)]
pub(super) struct Child {
    signals: mpsc::UnboundedSender<Signal>,
    /// Closed when the exit has been reported.
    pub(super) lifeline: watch::Sender<()>,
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

/// One output stream of a process.
struct Output {
    log: Arc<Mutex<Log>>,
    lines: Lines,
    transcript: Option<TranscriptWriter>,
    first_line: Option<oneshot::Sender<String>>,
}

impl Output {
    fn add(&mut self, bytes: &[u8]) {
        self.transcript.iter_mut().for_each(|transcript| transcript.add(bytes));
        let mut log = self.log.lock();
        // A full disk must not stop the run.
        let _ = log.file.write_all(bytes);
        self.lines.push(bytes, &mut log.tail);
        if let Some(line) = &self.lines.first
            && let Some(sender) = self.first_line.take()
        {
            let _ = sender.send(line.clone());
        }
    }

    fn end(mut self) {
        self.lines.end(&mut self.log.lock().tail);
    }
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
    let log = Arc::new(Mutex::new(Log { file, tail: Tail::default() }));
    let (first_sender, first_line) = oneshot::channel();
    let output = |first_line| {
        let transcript = program.transcript.as_ref().map(Transcript::writer).transpose();
        let transcript = transcript.or_fail(Exit::System, "could not store the script's output")?;
        Outcome::Ok(Output { log: Arc::clone(&log), lines: Lines::default(), transcript, first_line })
    };
    let (out, errors) = (output(Some(first_sender))?, output(None)?);
    if let Some(host) = &program.host {
        return Ok((start_remote(role, program, host, [out, errors], exits), first_line));
    }
    let mut command = Command::new(&program.file);
    command
        .args(&program.arguments)
        .envs(program.environment.iter().map(|(name, value)| (name, value)))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut process = LocalProcess::spawn(&mut command, program.signal_scope)
        .or_fail(Exit::System, format!("could not start {} ({})", name_of(role), program.file.display()))?;
    process.lower_priority(program.niceness);
    let child = &mut process.child;
    let (pid, stdin) = (child.id().expect("it has not been waited for"), child.stdin.take());
    let (echoes, host) = (program.echoes_output, program.own_host.clone());
    let (stdout, stderr) = child.stdout.take().zip(child.stderr.take()).expect("both are piped");
    let stdout = tokio::spawn(copy_to_log(stdout, out, echoes.then(std::io::stdout)));
    let stderr = match role {
        Role::Server(_) => tokio::spawn(copy_to_log(stderr, errors, Some(RuleOutput::default()))),
        _ => tokio::spawn(copy_to_log(stderr, errors, echoes.then(std::io::stderr))),
    };
    let (signals, mut queue) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let status = loop {
            tokio::select! {
                status = process.wait() => break status,
                Some(signal) = queue.recv() => process.signal(signal),
            }
        };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, async { tokio::join!(stdout, stderr) }).await;
        let last_lines = if echoes { Vec::new() } else { log.lock().tail.lines() };
        // Waiting fails only if something else has reaped the process, and nothing in this program does.
        if let Ok(status) = status {
            let _ = exits.send(Exited { role, host, pid, status, last_lines });
        }
    });
    Ok((Child { signals, lifeline: watch::Sender::default(), _stdin: stdin }, first_line))
}

fn start_remote(
    role: Role,
    program: &Program,
    host: &RemoteHost,
    [mut out, mut errors]: [Output; 2],
    exits: mpsc::UnboundedSender<Exited>,
) -> Child {
    let Program { file, arguments, environment, socket, signal_scope, is_restart, .. } = program.clone();
    let command = windlass_hosts::Command {
        program: file.into(),
        arguments,
        environment,
        socket: socket.as_ref().map(|_| host.socket(role)),
        signal_scope,
        is_restart,
    };
    let (mut process, host) = (host.start(command, socket), Some(host.name().to_owned()));
    let (signals, mut queue) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let (pid, status) = loop {
            match process.next(&mut queue).await {
                Some(RemoteEvent::Stdout(bytes)) => out.add(&bytes),
                Some(RemoteEvent::Stderr(bytes)) => errors.add(&bytes),
                Some(RemoteEvent::Exited { pid, status }) => break (pid, status),
                None => return,
            }
        };
        let log = Arc::clone(&out.log);
        [out, errors].into_iter().for_each(Output::end);
        let _ = exits.send(Exited { role, host, pid, status, last_lines: log.lock().tail.lines() });
    });
    Child { signals, lifeline: watch::Sender::default(), _stdin: None }
}

/// Copies a stream to the log, and to `echo`, as it arrives.
async fn copy_to_log(mut stream: impl AsyncRead + Unpin, mut output: Output, mut echo: Option<impl Write>) {
    let mut buffer = vec![0; 8192];
    while let Ok(count @ 1..) = stream.read(&mut buffer).await {
        // A closed terminal must not stop the run.
        if let Some(echo) = &mut echo {
            let _ = echo.write_all(&buffer[..count]).and_then(|()| echo.flush());
        }
        output.add(&buffer[..count]);
    }
    output.end();
}
