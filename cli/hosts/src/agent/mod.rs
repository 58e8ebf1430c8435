//! Implements the hidden `windlass node`, which prepares one host as the controller asks, and then does its part of the job.

mod attachment;
mod claim;
mod exchange;
mod hub;
mod journal;
mod member;
mod outputs;
mod probe;
mod process;
mod workspace;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;
use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome, ShutdownSignals, print};
use windlass_transport::Identity;

use super::channel::{self, Receiver, Sender};
use super::hardware::Hardware;
use super::link::Uplink;
use super::message::{BUILDS, GREETING, HostInfo, JobSpec, Message};
use super::scratch::ScratchDirectory;
use attachment::Attachment;
use journal::{Found, Journal};
use probe::Prober;
use workspace::Workspace;

/// Serves the controller on standard input and output. `version` identifies this build.
pub async fn serve(version: &'static str) -> Outcome<()> {
    let mut signals = ShutdownSignals::listen().or_exit(Exit::System)?;
    let mut agent = Agent {
        version,
        environment: BTreeMap::new(),
        workspace: Workspace::default(),
        scratch: ScratchDirectory::create()?,
        claim: None,
    };
    print(&format!("\n{GREETING}{version}\n"))?;
    let [input, output] = [io::stdin().as_fd(), io::stdout().as_fd()]
        .map(|stream| stream.try_clone_to_owned().map(|fd| tokio::fs::File::from(File::from(fd))));
    let (sender, mut receiver) = channel::open(input.or_exit(Exit::System)?, output.or_exit(Exit::System)?);
    let part = tokio::select! {
        part = agent.prepare(&sender, &mut receiver) => part,
        () = signals.next() => return Ok(()),
    };
    let controller = |skipped| Attachment { sender: sender.clone(), receiver, skipped };
    let result = match part {
        Ok(Some(Part::Hub(job, identity))) => hub::run(agent, *job, &identity, controller(0), signals).await,
        Ok(Some(Part::Member(uplink))) => {
            member::run(agent, *uplink, signals).await;
            Ok(())
        }
        Ok(Some(Part::Attach(found, skipped))) => tokio::select! {
            result = attachment::attach(found, controller(skipped), agent.scratch.path()) => result,
            () = signals.next() => Ok(()),
        },
        nothing => nothing.map(drop),
    };
    if let Err(failure) = result {
        sender.send(Message::Failed(failure.to_string()));
    }
    sender.flush().await;
    Ok(())
}

/// What a prepared agent does.
enum Part {
    /// Runs a job, as the first of its hosts.
    Hub(Box<JobSpec>, Identity),
    /// Runs the processes that the first host asks for.
    Member(Box<Uplink>),
    /// Connects the controller to an earlier job, of whose records it already has this many.
    Attach(Found, u64),
}

struct Agent {
    version: &'static str,
    /// The variables that its processes get in addition to its own.
    environment: BTreeMap<String, OsString>,
    workspace: Workspace,
    scratch: ScratchDirectory,
    /// Exists while its job runs, if that is detached.
    claim: Option<NamedTempFile>,
}

impl Agent {
    /// Returns `None` if the controller is gone before it has given this agent a part.
    async fn prepare(&mut self, controller: &Sender, requests: &mut Receiver) -> Outcome<Option<Part>> {
        let (mut prober, mut identity) = (None, None);
        while let Some((request, payload)) = requests.recv().await {
            match request {
                Message::Install if let Some(build) = cached_build() => workspace::enter(&build, false)?,
                Message::Enter { directory, is_copy, environment } => {
                    workspace::enter(&directory, is_copy)?;
                    self.environment = environment;
                    self.use_cached_build();
                    controller
                        .send(Message::Entered(Box::new(self.describe(is_copy).or_exit(Exit::System)?)));
                }
                Message::Attach { job, skipped } => match Journal::find(&job, self.version).await? {
                    Some(found) => return Ok(Some(Part::Attach(found, skipped))),
                    None => controller.send(Message::Found(false)),
                },
                Message::Claim { job, stop_command } => {
                    let other = self
                        .claim(&job, stop_command)
                        .or_fail(Exit::System, "could not claim the directory")?;
                    controller.send(Message::Claimed(other));
                }
                Message::Listen { identity } => {
                    controller
                        .send(Message::Listening { port: prober.insert(Prober::listen(&identity)?).port });
                }
                Message::Probe(candidates) if let Some(prober) = &prober => {
                    controller.send(Message::Reached(prober.probe(candidates).await?));
                }
                Message::Prepare { program } if let Some(prober) = prober.take() => {
                    identity = Some(prober.close().await);
                    program.iter().try_for_each(|program| self.check_program(program.as_ref()))?;
                    controller.send(Message::Done);
                }
                Message::Lead(job) if let Some(identity) = identity.take() => {
                    return Ok(Some(Part::Hub(job, identity)));
                }
                Message::Link { address } if let Some(identity) = &identity => {
                    let uplink = Uplink::connect(identity, &address).await;
                    controller.send(Message::Found(uplink.is_ok()));
                    return Ok(uplink.ok().map(Box::new).map(Part::Member));
                }
                other => self.workspace.handle(other, &payload, controller).await?,
            }
        }
        Ok(None)
    }

    /// Its own claim comes first, so that two commands that start together cannot miss each other.
    fn claim(&mut self, job: &str, stop_command: Option<String>) -> io::Result<Option<String>> {
        self.claim = stop_command.map(|command| claim::create(job.to_owned(), command)).transpose()?;
        let other = claim::conflict(job)?;
        self.claim.take_if(|_| other.is_some());
        Ok(other)
    }

    fn variable(&self, name: &str) -> Option<OsString> {
        self.environment.get(name).cloned().or_else(|| std::env::var_os(name))
    }

    /// Has scripts find the programs and the package that the controller has sent, before any other version.
    fn use_cached_build(&mut self) {
        let Some(build) = cached_build() else { return };
        for (name, directory) in [("PATH", "bin"), ("PYTHONPATH", "python")] {
            let mut paths = build.join(directory).into_os_string();
            // An empty entry would stand for the working directory.
            if let Some(others) = self.variable(name).filter(|others| !others.is_empty()) {
                paths.extend([":".into(), others]);
            }
            self.environment.insert(name.to_owned(), paths);
        }
    }

    fn describe(&self, is_copy: bool) -> io::Result<HostInfo> {
        Ok(HostInfo {
            hardware: Hardware::with_environment(|name| self.variable(name)),
            addresses: probe::own_addresses(),
            directory: std::env::current_dir()?,
            is_copy,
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
        let problem = format!("could not find {} with the PATH {}", program.display(), path.display());
        let hint = "activate its environment with `--remote-setup`";
        if exists { Ok(()) } else { Err(Failure::usage(problem).with_hint(hint)) }
    }
}

/// The directory of this build, if a controller has sent it.
fn cached_build() -> Option<PathBuf> {
    let program = std::env::current_exe().ok()?;
    let build = program.ancestors().nth(2)?;
    build.parent()?.ends_with(BUILDS).then(|| build.to_owned())
}
