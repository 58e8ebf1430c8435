//! Starts the servers and workers of a run, each with the flags and files that it needs.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::oneshot;
use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_process::memory_variables;
use windlass_transport::{Identity, Role};

use crate::error::{Failure, Outcome};
use crate::launcher::children::{Children, Exited, Program};
use crate::launcher::identities::Identities;
use crate::launcher::programs::Programs;
use crate::launcher::script::{Place, Script, Started};
use crate::run_dir::PLAN_FILE;
use crate::run_dir::discovery::RunDiscovery;
use crate::ui::shell;

pub(crate) const COORDINATOR: Role = Role::Server(ServerId(0));
/// The words before the address in the first line that a server prints.
const LISTENS: &str = "listening on ";
/// How long server 0 may take until it listens, which it does before anything that takes time.
const LISTENING: Duration = Duration::from_secs(10);

/// What this program starts of a run, and where.
#[derive(Debug)]
pub(crate) struct Part {
    /// Its processes, server 0 first if it is one of them.
    pub(crate) roles: Vec<Role>,
    pub(crate) identities: Identities,
    /// Where servers listen that have no port yet.
    pub(crate) listen: SocketAddr,
    /// The name or address at which other machines reach this one, if they take part.
    pub(crate) host: Option<String>,
    /// The address of server 0, or the file that holds it; empty until server 0 has been started here.
    pub(crate) coordinator: String,
    /// Where the data are, if not where the plan says.
    pub(crate) data: Option<String>,
}

/// The processes of a run that this program starts, and what is needed to start them.
pub(crate) struct Processes {
    pub(crate) children: Children,
    part: Part,
    programs: Programs,
    /// What workers run, if not the program for them.
    script: Option<Script>,
    directory: PathBuf,
    connect_deadline: u64,
    /// The location of the checkpoints, if not in the run directory.
    checkpoints: Option<String>,
    /// Where server 0 listens, once it does.
    coordinator_listens: Option<SocketAddr>,
    /// The first lines of the other servers, which say where they listen.
    first_lines: BTreeMap<Role, oneshot::Receiver<String>>,
    /// While this is there, other commands can observe the run.
    discovery: Option<RunDiscovery>,
}

impl Processes {
    /// No process is started yet.
    ///
    /// # Errors
    /// If the folder for the logs cannot be made.
    pub(crate) fn new(
        part: Part,
        directory: &Path,
        programs: Programs,
        connect_deadline: u64,
        checkpoints: Option<String>,
    ) -> Outcome<Self> {
        Ok(Self {
            children: Children::new(directory)?,
            part,
            programs,
            script: None,
            directory: directory.to_owned(),
            connect_deadline,
            checkpoints,
            coordinator_listens: None,
            first_lines: BTreeMap::new(),
            discovery: None,
        })
    }

    /// Takes over workers that run a script already.
    pub(crate) fn take_over(&mut self, started: Started) {
        self.children = started.children;
        self.run_in_workers(started.script);
    }

    /// Has workers run this script.
    pub(crate) fn run_in_workers(&mut self, script: Script) {
        self.script = Some(script);
    }

    /// Whether workers run a script of the user's.
    pub(crate) fn have_script(&self) -> bool {
        self.script.is_some()
    }

    /// Whether other machines take part.
    pub(super) fn is_joined(&self) -> bool {
        self.part.host.is_some()
    }

    /// The processes that this program starts.
    pub(crate) fn roles(&self) -> Vec<Role> {
        self.part.roles.clone()
    }

    /// Removes the identity files, since all processes have read theirs. Processes that are restarted or join
    /// later get theirs anew.
    pub(super) fn all_have_joined(&self) {
        self.part.identities.withdraw();
    }

    /// The command that starts a worker which joins the run. Its identity file exists as long as the run
    /// lasts.
    ///
    /// # Errors
    /// If the identity cannot be written.
    pub(super) fn joining(&self, worker: WorkerId) -> Outcome<String> {
        let identity = self.part.identities.file(Role::Worker(worker))?;
        let (worker, coordinator) = (shell::path(&self.programs.worker), &self.part.coordinator);
        Ok(format!("{worker} --coordinator {coordinator} --identity {}", shell::path(&identity)))
    }

    /// The directory of the run.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn coordinator(&self) -> &str {
        &self.part.coordinator
    }

    /// Starts server 0 and waits until it listens. From then on the run can be observed by `observer`.
    ///
    /// # Errors
    /// If it cannot be started, ends, or does not listen in time.
    pub(super) async fn start_coordinator(&mut self, observer: &Identity) -> Outcome<()> {
        let first_line = self.launch(COORDINATOR)?;
        let exited = tokio::select! {
            line = tokio::time::timeout(LISTENING, first_line) => {
                let line = line.map(Result::ok).map_err(|_| {
                    Failure::new(Exit::Run, format!("server 0 did not listen within {} s", LISTENING.as_secs()))
                })?;
                match line.as_deref().map(|line| (line, listens(line))) {
                    Some((_, Some(address))) => {
                        self.coordinator_listens = Some(address);
                        let here = SocketAddr::new(reached_here(address.ip()), address.port()).to_string();
                        let shown = match &self.part.host {
                            Some(host) => at(host, address.port()),
                            None => here.clone(),
                        };
                        self.part.coordinator = here;
                        self.discovery = Some(RunDiscovery::open(&self.directory, &shown, observer)?);
                        return Ok(());
                    }
                    Some((line, None)) => {
                        let sentence = format!("server 0 said {line:?} instead of where it listens; is windlass-ps of the same build?");
                        return Err(Failure::new(Exit::Run, sentence));
                    }
                    // Server 0 closed its output without a line, so it is about to end.
                    None => self.children.next_exit().await,
                }
            }
            exited = self.children.next_exit() => exited,
        };
        Err(could_not_begin(exited))
    }

    /// Starts the process of this role, unless it is alive: there may be two reasons to start it, but there
    /// are never two processes of one role. A restarted server listens where its predecessor did.
    ///
    /// # Errors
    /// If it cannot be started.
    pub(crate) fn start(&mut self, role: Role) -> Outcome<()> {
        if let (Role::Worker(worker), Some(script)) = (role, &self.script) {
            let (coordinator, identity) = (self.part.coordinator.clone(), self.part.identities.file(role)?);
            script.admit(worker, Place { coordinator, identity, connect_deadline: self.connect_deadline });
        }
        if self.children.has(role) {
            return Ok(());
        }
        let first_line = self.launch(role)?;
        if let Role::Server(_) = role {
            self.first_lines.insert(role, first_line);
        }
        Ok(())
    }

    fn launch(&mut self, role: Role) -> Outcome<oneshot::Receiver<String>> {
        let program = self.program(role)?;
        self.children.start(role, &program)
    }

    /// The address at which a server is to listen. A server that ended before it printed one may have found
    /// its port taken, so any port will do. Only server 0 keeps its address, by which all others know it.
    fn place(&mut self, role: Role) -> SocketAddr {
        if let (COORDINATOR, Some(address)) = (role, self.coordinator_listens) {
            return address;
        }
        let line = self.first_lines.remove(&role).and_then(|mut line| line.try_recv().ok());
        line.as_deref().and_then(listens).unwrap_or(self.part.listen)
    }

    fn program(&mut self, role: Role) -> Outcome<Program> {
        if let (Role::Worker(worker), Some(script)) = (role, &self.script) {
            return Ok(script.program(worker));
        }
        let is_server = matches!(role, Role::Server(_));
        let place = is_server.then(|| self.place(role));
        let mut arguments: Vec<OsString> = vec!["--identity".into(), self.part.identities.file(role)?.into()];
        let mut add = |flag: &str, value: OsString| arguments.extend([flag.into(), value]);
        match role {
            COORDINATOR => {
                add("--plan", self.directory.join(PLAN_FILE).into());
                add("--run-dir", self.directory.clone().into());
                if let Some(location) = &self.checkpoints {
                    add("--checkpoints", location.into());
                }
            }
            _ => add("--coordinator", self.part.coordinator.clone().into()),
        }
        if let Some(place) = place {
            add("--listen", place.to_string().into());
        }
        if is_server || self.programs.worker_is_ours {
            add("--connect-deadline", self.connect_deadline.to_string().into());
            arguments.push("--exit-with-stdin".into());
        }
        if let (false, true, Some(data)) = (is_server, self.programs.worker_is_ours, &self.part.data) {
            // It begins to read them before it knows the plan.
            arguments.extend(["--data".into(), data.into()]);
        }
        if role == COORDINATOR && windlass_ps::has_begun(&self.directory) {
            arguments.push("--resume".into());
        }
        let file = if is_server { &self.programs.server } else { &self.programs.worker };
        // Without these variables the process would set them itself and start anew.
        let environment = memory_variables().iter().map(|(name, value)| (name.into(), value.into()));
        Ok(Program { file: file.clone(), arguments, environment: environment.collect(), is_shown: false })
    }
}

/// The address in the first line of a server.
fn listens(line: &str) -> Option<SocketAddr> {
    line.strip_prefix(LISTENS)?.trim().parse().ok()
}

/// The address at which this machine itself reaches a server that listens at this one.
fn reached_here(listens: IpAddr) -> IpAddr {
    match listens {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}

/// `host:port`, where the host may be an IPv6 address.
pub(crate) fn at(host: &str, port: u16) -> String {
    match host.parse() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) => format!("{host}:{port}"),
    }
}

/// A process that exits before it listens passes its exit code on, where that code means the same for this
/// program.
fn could_not_begin(exited: Exited) -> Failure {
    let known = [Exit::Input, Exit::Network, Exit::System];
    let exit =
        known.into_iter().find(|e| exited.status.code() == Some(i32::from(e.code()))).unwrap_or(Exit::Run);
    Failure::new(exit, format!("{} before it listened", exited.message())).with_details(exited.last_lines)
}
