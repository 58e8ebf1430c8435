//! Starts the agent of one host through SSH.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use windlass_common::exit::Exit;

use super::job::LOCALHOST;
use crate::args::HostSpec;
use crate::error::{Failure, OrExit, Outcome};
use crate::hosts::channel::{self, Receiver, Sender};
use crate::hosts::message::{GREETING, Message, VERSION};

/// The command to use in place of `ssh`, with any options.
const SSH_VARIABLE: &str = "WINDLASS_SSH";
/// Prompts of several hosts would be mixed up, so a login must need none.
const SSH_OPTIONS: [&str; 4] = ["-T", "-oBatchMode=yes", "-oConnectTimeout=10", "-oServerAliveInterval=10"];
/// The exit code with which ssh reports its own errors.
const SSH_ERROR: i32 = 255;
/// How long ssh may take to exit once its channel has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const ERROR_LINES_MAX: usize = 20;
const START_AGENT: &str = r#"command -v windlass >/dev/null || { echo "could not find windlass with the PATH $PATH" >&2; exit 127; }; exec windlass node"#;

/// A running agent.
pub(super) struct Login {
    name: String,
    pub(super) sender: Sender,
    pub(super) receiver: Receiver,
    ssh: Ssh,
}

/// The process, and the task that collects the end of its standard error.
struct Ssh(Child, Option<JoinHandle<Vec<String>>>);

impl Ssh {
    /// Returns its exit code, and its last lines.
    async fn finish(&mut self) -> (Option<i32>, Vec<String>) {
        let status = timeout(EXIT_TIMEOUT, self.0.wait()).await.ok().and_then(Result::ok);
        let _ = self.0.kill().await;
        let lines = timeout(EXIT_TIMEOUT, async { self.1.take()?.await.ok() }).await;
        (status.and_then(|status| status.code()), lines.ok().flatten().unwrap_or_default())
    }
}

impl Login {
    /// Logs in, runs `setup`, and checks that the host has the same build.
    pub(super) async fn open(host: &HostSpec, setup: Option<&str>) -> Outcome<Self> {
        let (name, mut command) = (host.name.clone(), agent_command(host, setup)?);
        // In its own process group, ssh survives Ctrl-C and can report the final checkpoint.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let program = command.as_std().get_program().display().to_string();
        let mut child = command
            .kill_on_drop(name != LOCALHOST)
            .spawn()
            .or_fail(Exit::System, format!("could not start {program}"))?;
        let (stdin, stdout) = child.stdin.take().zip(child.stdout.take()).expect("both are pipes");
        let errors = child.stderr.take().map(|stream| tokio::spawn(last_lines(stream)));
        let (mut ssh, mut stdout) = (Ssh(child, errors), BufReader::new(stdout));
        let mut lines = (&mut stdout).split(b'\n');
        let version = loop {
            let Ok(Some(line)) = lines.next_segment().await else {
                return Err(not_started(&name, ssh.finish().await));
            };
            if let Some(version) = String::from_utf8_lossy(&line).strip_prefix(GREETING) {
                break version.to_owned();
            }
        };
        if version != VERSION {
            return Err(Failure::new(
                Exit::Input,
                format!("{name} has windlass {version}, but this is {VERSION}"),
            )
            .with_hint("install the same wheel here and on every host"));
        }
        let (sender, receiver) = channel::open(stdout, stdin);
        Ok(Self { name, sender, receiver, ssh })
    }

    /// Sends a request, and waits for its reply.
    pub(super) async fn ask(&mut self, request: Message) -> Outcome<Message> {
        self.sender.send(request);
        match self.receiver.recv().await {
            Some((Message::Failed(problem), _)) => Err(self.failed(&problem)),
            Some((reply, _)) => Ok(reply),
            None => Err(self.lost().await),
        }
    }

    pub(super) fn failed(&self, problem: &str) -> Failure {
        Failure::new(Exit::System, format!("{}: {problem}", self.name))
    }

    pub(super) fn unexpected(&self) -> Failure {
        self.failed("sent an unexpected message")
    }

    /// The failure for a channel that has ended too early.
    pub(super) async fn lost(&mut self) -> Failure {
        let failure = Failure::new(Exit::Network, format!("lost the connection to {}", self.name));
        failure.with_details(self.ssh.finish().await.1)
    }

    /// Waits until the agent has stopped its processes and exited.
    pub(super) async fn close(mut self) {
        self.sender.close();
        while self.receiver.recv().await.is_some() {}
        self.ssh.finish().await;
    }
}

/// The name or address that ssh connects to, which differs from the host's name if that is an alias.
pub(super) async fn configured_hostname(host: &HostSpec) -> Option<String> {
    let mut command = ssh_command().ok().filter(|_| host.name != LOCALHOST)?;
    let output = command.args(["-G", &host.name]).stdin(Stdio::null()).output().await.ok()?;
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .find_map(|line| Some(line.strip_prefix("hostname ")?.to_owned()))
}

fn ssh_command() -> Outcome<Command> {
    let words =
        shlex::split(&std::env::var(SSH_VARIABLE).unwrap_or_else(|_| "ssh".into())).unwrap_or_default();
    let (program, options) =
        words.split_first().ok_or_else(|| Failure::usage(format!("{SSH_VARIABLE} is not a command")))?;
    let mut command = Command::new(program);
    command.args(options);
    Ok(command)
}

fn agent_command(host: &HostSpec, setup: Option<&str>) -> Outcome<Command> {
    if host.name == LOCALHOST {
        let mut command = Command::new(std::env::current_exe().or_exit(Exit::System)?);
        command.arg("node");
        return Ok(command);
    }
    let setup = setup.map(|setup| format!("{{ :; {setup}\n}} </dev/null >&2 || exit; ")).unwrap_or_default();
    let mut command = ssh_command()?;
    command.args(SSH_OPTIONS).arg(&host.name).arg(setup + START_AGENT);
    Ok(command)
}

fn not_started(name: &str, (code, lines): (Option<i32>, Vec<String>)) -> Failure {
    let failure = match code {
        Some(SSH_ERROR) => Failure::new(Exit::Network, format!("could not log in to {name}"))
            .with_hint(format!("`ssh {name}` must work without a prompt")),
        _ => Failure::new(Exit::System, format!("could not start windlass on {name}")).with_hint(
            "install this version there, and activate it with `--remote-setup 'source venv/bin/activate'`",
        ),
    };
    failure.with_details(lines)
}

async fn last_lines(stream: impl AsyncRead + Unpin) -> Vec<String> {
    let (mut lines, mut last) = (BufReader::new(stream).split(b'\n'), Vec::new());
    while let Ok(Some(line)) = lines.next_segment().await {
        last.push(String::from_utf8_lossy(&line).trim_end().to_owned());
        last.drain(..last.len().saturating_sub(ERROR_LINES_MAX));
    }
    last
}
