//! Implements the hidden `windlass node`, which carries out a controller's requests on one host.

mod probe;
mod process;
mod workspace;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;

use tokio::net::UnixStream;
use windlass_common::exit::Exit;
use windlass_process::ShutdownSignals;

use super::channel::{self, Frame, Sender};
use super::hardware::Hardware;
use super::keys::UnnamedKeys;
use super::local_process::SignalScope;
use super::message::{AGENT_VARIABLE, Command, GREETING, HostInfo, LEADER, Message, VERSION};
use super::scratch::ScratchDirectory;
use crate::error::{Failure, OrExit, Outcome};
use crate::ui::print;
use probe::Prober;
use process::Processes;
use workspace::Workspace;

/// Serves the controller on standard input and output, and stops all processes when it is gone.
pub(crate) async fn serve() -> Outcome<()> {
    let mut signals = ShutdownSignals::listen().or_exit(Exit::System)?;
    let scratch = ScratchDirectory::create()?;
    print(&format!("\n{GREETING}{VERSION}\n"))?;
    let [input, output] = [io::stdin().as_fd(), io::stdout().as_fd()]
        .map(|stream| stream.try_clone_to_owned().map(|fd| tokio::fs::File::from(File::from(fd))));
    let (controller, mut requests) =
        channel::open(input.or_exit(Exit::System)?, output.or_exit(Exit::System)?);
    let mut agent = Agent {
        processes: Processes::new(controller.clone()),
        workspace: Workspace::new(controller.clone()),
        controller,
        environment: BTreeMap::new(),
        prober: None,
        leader: None,
        keys: UnnamedKeys::default(),
        scratch,
    };
    loop {
        let request = tokio::select! {
            request = requests.recv() => request,
            () = signals.next() => None,
        };
        let Some(request) = request else { break };
        if let Err(failure) = agent.handle(request).await {
            agent.controller.send(Message::Failed(failure.message()));
            break;
        }
    }
    agent.leader.iter().for_each(Sender::close);
    agent.processes.stop().await;
    agent.controller.flush().await;
    Ok(())
}

struct Agent {
    controller: Sender,
    /// The variables of `--env`.
    environment: BTreeMap<String, OsString>,
    workspace: Workspace,
    prober: Option<Prober>,
    processes: Processes,
    leader: Option<Sender>,
    keys: UnnamedKeys,
    scratch: ScratchDirectory,
}

impl Agent {
    async fn handle(&mut self, (request, payload): Frame) -> Outcome<()> {
        match request {
            Message::Enter { directory, is_copy, environment } => {
                workspace::enter(&directory, is_copy)?;
                self.environment = environment;
                self.controller.send(Message::Entered(Box::new(self.describe().or_exit(Exit::System)?)));
            }
            Message::Listen { identity } => {
                let port = self.prober.insert(Prober::listen(&identity)?).port;
                self.controller.send(Message::Listening { port });
            }
            Message::Probe(candidates) if let Some(prober) = &self.prober => {
                self.controller.send(Message::Reached(prober.probe(candidates).await?));
            }
            Message::Prepare { program } => {
                if let Some(prober) = self.prober.take() {
                    prober.close().await;
                }
                program.iter().try_for_each(|program| self.check_program(program.as_ref()))?;
                self.controller.send(Message::Done);
            }
            Message::Lead { arguments, taken } => {
                self.workspace.begin_leading(taken);
                self.lead(arguments).or_fail(Exit::System, "could not start windlass")?;
            }
            Message::ToLeader(message) if let Some(leader) = &self.leader => {
                leader.send_with(*message, payload)
            }
            Message::Key { path, identity } => {
                self.keys
                    .add(&path, identity.as_bytes())
                    .or_fail(Exit::System, "could not store an identity")?;
            }
            Message::Start(id, command) => {
                self.processes.start(id, &command, &self.environment, Stdio::piped())
            }
            Message::Control(id, control) => self.processes.control(id, control, payload),
            Message::EndRun => {
                self.keys.clear().or_exit(Exit::System)?;
                self.workspace.offer_results();
            }
            other => self.workspace.handle(other, &payload).await?,
        }
        Ok(())
    }

    fn variable(&self, name: &str) -> Option<OsString> {
        self.environment.get(name).cloned().or_else(|| std::env::var_os(name))
    }

    fn describe(&self) -> io::Result<HostInfo> {
        Ok(HostInfo {
            hardware: Hardware::with_environment(|name| self.variable(name)),
            addresses: probe::own_addresses(),
            directory: std::env::current_dir()?,
            scratch: self.scratch.path().to_owned(),
            programs: std::env::current_exe()?.with_file_name(""),
        })
    }

    fn check_program(&self, program: &Path) -> Outcome<()> {
        let path = self.variable("PATH").unwrap_or_default();
        let exists = match program.components().count() {
            1 => std::env::split_paths(&path).any(|directory| directory.join(program).is_file()),
            _ => program.is_file(),
        };
        let problem = format!(
            "could not find {} with the PATH {}; hint: activate its environment with `--remote-setup`",
            program.display(),
            path.display()
        );
        if exists { Ok(()) } else { Err(Failure::usage(problem)) }
    }

    fn lead(&mut self, arguments: Vec<OsString>) -> io::Result<()> {
        let (own, other) = UnixStream::pair()?;
        let (reader, writer) = own.into_split();
        let ((leader, mut messages), controller) = (channel::open(reader, writer), self.controller.clone());
        let environment = vec![(AGENT_VARIABLE.into(), std::process::id().to_string().into())];
        let command = Command {
            program: std::env::current_exe()?.into(),
            arguments,
            environment,
            socket: None,
            signal_scope: SignalScope::Process,
        };
        self.processes.start(LEADER, &command, &self.environment, OwnedFd::from(other.into_std()?).into());
        self.leader = Some(leader);
        tokio::spawn(async move {
            while let Some((message, payload)) = messages.recv().await {
                controller.send_with(message, payload);
            }
        });
        Ok(())
    }
}
