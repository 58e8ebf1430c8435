//! Starts the agent of one host through SSH.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use windlass_common::exit::Exit;
use windlass_process::warning_names::IGNORE_VARIABLE;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_report::format::bytes;

use super::bootstrap::{self, MISSING, SET_UP};
use super::install::{Build, WHEEL_HINT};
use super::job::Job;
use crate::HostSpec;
use crate::channel::{self, Receiver, Sender};
use crate::message::{GREETING, HostInfo, LOCALHOST, Message};

/// The command to use in place of `ssh`, with any options.
const SSH_VARIABLE: &str = "WINDLASS_SSH";
/// Prompts of several hosts would be mixed up, so a login must need none.
const SSH_OPTIONS: [&str; 8] = [
    "-oBatchMode=yes",
    "-oConnectTimeout=10",
    // ssh must wait longer for a silent host than a channel does.
    "-oServerAliveInterval=10",
    "-oServerAliveCountMax=9",
    // As in scp, these undo the settings for interactive logins.
    "-Tx",
    "-oRemoteCommand=none",
    "-oPermitLocalCommand=no",
    "-oClearAllForwardings=yes",
];
/// By default, the sshd of a jump host drops connections once ten are waiting to authenticate.
static LOGINS: Semaphore = Semaphore::const_new(8);
/// The exit code with which ssh reports its own errors.
const SSH_ERROR: i32 = 255;
/// How long ssh may take to exit once its channel has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const ERROR_LINES_MAX: usize = 20;

/// A running agent.
pub(super) struct Login {
    pub(super) name: String,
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
    /// Logs in, runs `--remote-setup`, and sends this build if the host lacks it.
    pub(super) async fn open(job: &Job, host: &HostSpec) -> Outcome<Self> {
        let first = match Self::start(job, host, false).await? {
            Ok(login) => return Ok(login),
            Err(lines) => lines,
        };
        // The setup may need what `.bashrc` defines only for interactive shells.
        Self::start(job, host, true).await?.map_err(|_| {
            Failure::new(Exit::System, format!("`--remote-setup` has failed on {}", host.name))
                .with_details(first)
                .with_hint(format!(
                    "it runs in your login shell there, and must work after `ssh {}`",
                    host.name
                ))
        })
    }

    /// The inner error is the output of a setup that has failed.
    async fn start(job: &Job, host: &HostSpec, is_interactive: bool) -> Outcome<Result<Self, Vec<String>>> {
        let (name, mut command) = (host.name.clone(), agent_command(job, host, is_interactive)?);
        // In its own process group, ssh survives Ctrl-C and can report the final checkpoint.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let (program, mut turn) =
            (command.as_std().get_program().display().to_string(), LOGINS.acquire().await.ok());
        let mut child = command
            .kill_on_drop(name != LOCALHOST)
            .spawn()
            .or_fail(Exit::System, format!("could not start {program}"))?;
        let (mut stdin, stdout) = child.stdin.take().zip(child.stdout.take()).expect("both are pipes");
        let errors = child.stderr.take().map(|stream| tokio::spawn(last_lines(stream)));
        let (mut ssh, mut stdout, mut build) = (Ssh(child, errors), BufReader::new(stdout), None);
        let mut lines = (&mut stdout).split(b'\n');
        loop {
            let Ok(Some(line)) = lines.next_segment().await else {
                let (is_in_setup, (code, lines)) =
                    (job.setup.is_some() && turn.is_some(), ssh.finish().await);
                if is_in_setup && code != Some(SSH_ERROR) {
                    return Ok(Err(lines));
                }
                return Err(not_started(&name, code, build.is_some()).with_details(lines));
            };
            let line = String::from_utf8_lossy(&line);
            if line == SET_UP {
                turn = None;
            } else if let Some(platform) = line.strip_prefix(MISSING) {
                let build =
                    build.insert(Build::for_host(&name, platform, &job.wheels, job.program.is_some()).await?);
                job.remark(&format!(
                    "{name} lacks this build of Windlass, so it gets {}",
                    bytes(build.bytes() as f64)
                ));
                build.send_agent(&mut stdin).await?;
            } else if line.starts_with(GREETING) {
                break;
            }
        }
        let (sender, receiver) = channel::open(stdout, stdin);
        if let Some(build) = build {
            build.send_rest(&sender).await?;
        }
        Ok(Ok(Self { name, sender, receiver, ssh }))
    }

    /// Has the agent enter the job's working directory.
    pub(super) async fn enter(&mut self, job: &Job, host: &HostSpec) -> Outcome<HostInfo> {
        let ((directory, is_copy), mut environment) = (job.directory_on(host), job.environment.clone());
        // The leader prints the warnings. This is not in the job's digest, because it cannot change a result.
        if let Some(names) = std::env::var_os(IGNORE_VARIABLE) {
            environment.entry(IGNORE_VARIABLE.into()).or_insert(names);
        }
        match self.ask(Message::Enter { directory, is_copy, environment }).await? {
            Message::Entered(info) => Ok(*info),
            _ => Err(self.unexpected()),
        }
    }

    /// Sends a request, and waits for its reply.
    pub(super) async fn ask(&mut self, request: Message) -> Outcome<Message> {
        self.sender.send(request);
        self.reply().await
    }

    pub(super) async fn reply(&mut self) -> Outcome<Message> {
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
    async fn lost(&mut self) -> Failure {
        let failure = Failure::new(Exit::Network, format!("lost the connection to {}", self.name));
        failure.with_details(self.ssh.finish().await.1)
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

fn agent_command(job: &Job, host: &HostSpec, is_interactive: bool) -> Outcome<Command> {
    if host.name == LOCALHOST {
        let mut command = Command::new(std::env::current_exe().or_exit(Exit::System)?);
        command.arg("node");
        return Ok(command);
    }
    let (mut command, has_script) = (ssh_command()?, job.program.is_some());
    command.args(SSH_OPTIONS).arg(&host.name).arg(bootstrap::command(
        job.version,
        job.setup.as_deref(),
        has_script,
        is_interactive,
    ));
    Ok(command)
}

fn not_started(name: &str, code: Option<i32>, was_sent: bool) -> Failure {
    let failure = Failure::new(Exit::System, format!("could not start windlass on {name}"));
    match code {
        Some(SSH_ERROR) => Failure::new(Exit::Network, format!("could not log in to {name}"))
            .with_hint(format!("`ssh {name}` must work without a prompt")),
        _ if was_sent => {
            failure.with_hint(format!("if the program that was sent cannot run there, {WHEEL_HINT}"))
        }
        _ => failure,
    }
}

async fn last_lines(stream: impl AsyncRead + Unpin) -> Vec<String> {
    let (mut lines, mut last) = (BufReader::new(stream).split(b'\n'), Vec::new());
    while let Ok(Some(line)) = lines.next_segment().await {
        last.push(String::from_utf8_lossy(&line).trim_end().to_owned());
        last.drain(..last.len().saturating_sub(ERROR_LINES_MAX));
    }
    last
}
