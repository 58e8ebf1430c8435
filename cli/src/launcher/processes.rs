//! Starts and restarts the servers and workers of one launcher, each with the flags and files that it needs.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;
use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_common::plan::Plan;
use windlass_hosts::{FIRST_PORT, PORTS, RemoteHost, UnnamedKeys, host_and_port};
use windlass_process::{Failure, OrExit, Outcome, allocator_env_vars, shell};
use windlass_ps::aggregator::rule::RuleSource;
use windlass_runs::evaluation::family::Family;
use windlass_runs::run_dir::discovery::RunDiscovery;
use windlass_runs::run_dir::{OBSERVER_FILE, PLAN_FILE};
use windlass_transport::{Identity, Role};
use windlass_worker::client::{JoinOptions, Timeouts};
use windlass_worker::data::hashed::shared_rows_variable;

use super::children::{Children, Exited, Program};
use super::options::LaunchOptions;
use super::programs::Programs;
use super::rendezvous::{Node, NodeSpec, listen_ip};
use super::restarts::Restarts;
use super::script::{Admission, MODULES_VARIABLE, Script, ScriptWorkers};

pub(super) const COORDINATOR: Role = Role::Server(ServerId(0));
/// A server announces its address with this prefix on its first line of output. Users' scripts rely on it too.
const ADDRESS_PREFIX: &str = "listening on ";
/// How long server 0 may take to bind its socket, which it does before anything slow.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Each level of niceness divides a process's share of the CPUs by this (see sched(7)).
const SHARE_PER_NICENESS: f64 = 1.25;

/// The workers of a simulation may far outnumber the cores, and would starve the server until its peers time out. With this
/// niceness, they get as much time together as one process per core would.
fn worker_niceness(plan: &Plan) -> i32 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let workers_per_core = f64::from(plan.cluster.workers) / cores as f64;
    if plan.is_simulated() { workers_per_core.log(SHARE_PER_NICENESS) as i32 } else { 0 }
}

/// The processes that this launcher starts.
pub(super) struct Processes {
    pub(super) children: Children,
    pub(super) restarts: Restarts,
    /// The script that the workers run, if any.
    pub(super) script: Option<Script>,
    node: NodeSpec,
    options: LaunchOptions,
    programs: Programs,
    /// Whether each step allocates large buffers, for the chunks of collectives or the rows of a batch.
    has_large_messages: bool,
    worker_niceness: i32,
    directory: PathBuf,
    rule: Option<RuleSource>,
    /// The address of server 0, once it listens.
    coordinator_address: Option<SocketAddr>,
    /// The first output line of each other server, which has its address.
    first_lines: BTreeMap<Role, oneshot::Receiver<String>>,
    /// Lets other commands find the run for as long as this value lives.
    discovery: Option<RunDiscovery>,
    keys: UnnamedKeys,
}

impl Processes {
    /// Starts nothing yet, but takes over the workers of a script that are already running.
    pub(super) fn new(
        plan: &Plan,
        node: NodeSpec,
        directory: &Path,
        programs: Programs,
        script: Option<ScriptWorkers>,
        options: &LaunchOptions,
    ) -> Outcome<Self> {
        let (children, script) = match script {
            Some(ScriptWorkers { children, script }) => (children, Some(script)),
            None => (Children::new(directory)?, None),
        };
        Ok(Self {
            children,
            restarts: Restarts::new(options.restarts),
            script,
            node,
            options: options.clone(),
            has_large_messages: programs.is_script || Family::of_plan(plan).has_large_batches(),
            worker_niceness: worker_niceness(plan),
            programs,
            directory: directory.to_owned(),
            rule: None,
            coordinator_address: None,
            first_lines: BTreeMap::new(),
            discovery: None,
            keys: UnnamedKeys::default(),
        })
    }

    /// Has server 0 run this custom aggregation rule.
    pub(super) fn with_rule(self, rule: Option<&RuleSource>) -> Self {
        Self { rule: rule.cloned(), ..self }
    }

    /// Whether other launchers start some of the run's processes.
    pub(super) fn is_multi_node(&self) -> bool {
        self.node.host.is_some()
    }

    /// The roles of all processes on this node.
    pub(super) fn roles(&self) -> Vec<Role> {
        self.node.roles.clone()
    }

    /// The roles of the workers on this node.
    pub(super) fn workers(&self) -> impl Iterator<Item = Role> + use<> {
        self.roles().into_iter().filter(|role| matches!(role, Role::Worker(_)))
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// The address of server 0, or the path of the file that holds it.
    pub(super) fn coordinator(&self) -> &str {
        &self.node.coordinator
    }

    /// Deletes the temporary identity files once every process has read its own. They are written again for
    /// processes that start later.
    pub(super) fn remove_identity_files(&self) {
        self.node.identities.remove_temporary_files();
    }

    /// The command that adds a worker to an elastic run. Its identity file exists for as long as the run lasts.
    pub(super) fn command_to_add(&self, worker: WorkerId) -> Outcome<String> {
        let identity = self.node.identities.file(Role::Worker(worker))?;
        let (program, coordinator) = (shell::path(&self.programs.worker), &self.node.coordinator);
        Ok(format!("{program} --coordinator {coordinator} --identity {}", shell::path(&identity)))
    }

    /// Starts server 0 and waits until it listens. From then on, `observer` can watch the run.
    pub(super) async fn start_coordinator(&mut self, observer: &Identity) -> Outcome<()> {
        let first_line = self.spawn(COORDINATOR)?;
        let line = match tokio::time::timeout(LISTEN_TIMEOUT, first_line).await {
            Ok(Ok(line)) => line,
            // It closed its output without a line, so it is exiting.
            Ok(Err(_)) => return Err(startup_failure(self.children.next_exit().await)),
            Err(_) => {
                let message =
                    format!("server 0 did not start listening within {} s", LISTEN_TIMEOUT.as_secs());
                return Err(Failure::new(Exit::Run, message));
            }
        };
        let address = parse_address(&line).ok_or_else(|| {
            Failure::new(Exit::Run, format!("server 0 printed {line:?} instead of its address"))
                .with_hint("check that windlass-ps and windlass are from the same build")
        })?;
        self.coordinator_address = Some(address);
        self.node.coordinator = SocketAddr::new(reachable_locally(address.ip()), address.port()).to_string();
        let public = self.node.host.as_ref().map(|host| host_and_port(host, address.port()));
        let public = public.as_ref().unwrap_or(&self.node.coordinator);
        self.discovery = Some(RunDiscovery::open(&self.directory, public, observer)?);
        self.unname_key(self.directory.join(OBSERVER_FILE)).map(drop)
    }

    /// With `--hosts`, no key may remain on the first host if that crashes.
    fn unname_key(&self, file: PathBuf) -> Outcome<PathBuf> {
        if self.options.cluster.is_some() {
            self.keys.adopt(&file).or_fail(Exit::System, file.display())?;
        }
        Ok(file)
    }

    /// Starts the process of this role, unless it is already running.
    pub(super) fn start(&mut self, role: Role) -> Outcome<()> {
        if !self.children.has(role) {
            let first_line = self.spawn(role)?;
            if let Role::Server(_) = role {
                self.first_lines.insert(role, first_line);
            }
        }
        if let (Role::Worker(worker), Some(script)) = (role, &self.script) {
            let (coordinator, identity) = self.credentials(role)?;
            let connect_timeout_s = self.options.connect_timeout_s;
            // If the identity cannot be read, the script reports that.
            let own = self.node.identities.get(role).ok().map(|identity| JoinOptions {
                coordinator: self.node.coordinator.clone(),
                identity,
                connect_deadline: Duration::from_secs(connect_timeout_s),
                patience: Timeouts::default(),
            });
            let admission = Admission { coordinator, identity, connect_timeout_s, is_secure: false };
            script.admit(worker, admission, own, self.children.exit_of(role));
        }
        Ok(())
    }

    /// Restarts a worker at once, or schedules the restart of a server. Returns the lines to show, or `None` if the
    /// process has used up its restarts.
    pub(super) fn restart(&mut self, exited: &Exited) -> Outcome<Option<String>> {
        let Some(count) = self.restarts.count(exited.role) else { return Ok(None) };
        if let Role::Worker(_) = exited.role {
            self.start(exited.role).map_err(|failure| failure.with_details(vec![exited.message()]))?;
        } else {
            // The run rolls back to a checkpoint, so it also needs the workers that had finished or been given up.
            for role in self.workers().filter(|&role| !self.children.has(role)).chain([exited.role]) {
                self.restarts.schedule(role, Instant::now());
            }
        }
        let notice = format!("{}; restarting it ({count} of {})", exited.message(), self.restarts.max);
        let log = &exited.last_lines[exited.last_lines.len().saturating_sub(3)..];
        Ok(Some(log.iter().fold(notice, |text, line| format!("{text}\n    {line}"))))
    }

    /// Whether the script in this role has asked to be restarted once it has exited.
    pub(super) fn wants_restart(&self, role: Role) -> bool {
        self.script.as_ref().is_some_and(|script| script.wants_restart(role))
    }

    /// Restarts a script that has asked for it. This does not count against `--restarts`.
    pub(super) fn restart_on_request(&mut self, role: Role) -> Outcome<()> {
        self.script.iter().try_for_each(|script| script.count_restart(role))?;
        self.restarts.has_uncounted = true;
        self.start(role)
    }

    /// Starts the processes whose scheduled restart is due, and returns their roles.
    pub(super) fn start_due(&mut self) -> Outcome<Vec<Role>> {
        let due = self.restarts.take_due(Instant::now());
        due.iter().try_for_each(|&role| self.start(role))?;
        Ok(due)
    }

    /// The failure for a process that is needed and has used up its restarts.
    pub(super) fn out_of_restarts(&self, exited: Exited) -> Failure {
        let (exit, max) = (exited.message(), self.restarts.max);
        let message =
            format!("{exit} and has no restarts left (--restarts {max}); the run cannot continue without it");
        let is_system = exited.status.code() == Some(Exit::System.code().into());
        Failure::new(if is_system { Exit::System } else { Exit::Run }, message)
            .with_details(exited.last_lines)
    }

    fn spawn(&mut self, role: Role) -> Outcome<oneshot::Receiver<String>> {
        let program = match (role, &self.script) {
            (Role::Worker(worker), Some(script)) => {
                // A restarted script is admitted as soon as it asks, so its identity file must exist before it starts.
                self.credentials(role)?;
                script.program(worker)?
            }
            _ => self.program(role)?,
        };
        self.children.start(role, &program)
    }

    fn remote(&self, role: Role) -> Option<RemoteHost> {
        self.options.cluster.as_ref()?.remote(role)
    }

    /// The coordinator's address and a process's identity file, as seen from that process's host.
    fn credentials(&self, role: Role) -> Outcome<(String, PathBuf)> {
        let identities = &self.node.identities;
        match (&self.options.cluster, self.remote(role), self.coordinator_address) {
            (Some(cluster), Some(host), Some(listening)) => Ok((
                host_and_port(cluster.address_of(ServerId(0))?, listening.port()),
                host.lend(&identities.get(role)?),
            )),
            _ => Ok((self.node.coordinator.clone(), self.unname_key(identities.file(role)?)?)),
        }
    }

    /// The flags that give a server its address. A restarted server listens where it did before. One that never printed
    /// an address may have found its port in use, so it looks for a port again.
    fn address_flags(&mut self, server: ServerId) -> Outcome<Vec<(&'static str, String)>> {
        let role = Role::Server(server);
        let host = self.options.cluster.as_ref().map(|hosts| hosts.address_of(server)).transpose()?;
        let line = self.first_lines.remove(&role).and_then(|mut line| line.try_recv().ok());
        let earlier = self
            .coordinator_address
            .filter(|_| role == COORDINATOR)
            .or(line.as_deref().and_then(parse_address));
        let first = host.map_or(self.node.listen, |host| SocketAddr::new(listen_ip(host), FIRST_PORT));
        let mut flags = vec![("--listen", earlier.unwrap_or(first).to_string())];
        if first.port() != 0 && (role != COORDINATOR || host.is_some() && earlier.is_none()) {
            flags.push(("--ports", PORTS.to_string()));
        }
        let advertised = host.filter(|_| role != COORDINATOR).or(self.node.advertise.as_deref());
        flags.extend(advertised.map(|host| ("--advertise", host_and_port(host, 0))));
        Ok(flags)
    }

    fn program(&mut self, role: Role) -> Outcome<Program> {
        let (is_server, host) = (matches!(role, Role::Server(_)), self.remote(role));
        let (coordinator, identity) = self.credentials(role)?;
        let mut arguments: Vec<OsString> = vec!["--identity".into(), identity.into()];
        let mut add = |flag: &str, value: OsString| arguments.extend([flag.into(), value]);
        if role == COORDINATOR {
            add("--plan", self.directory.join(PLAN_FILE).into());
            add("--run-dir", self.directory.clone().into());
            self.options.checkpoints.iter().for_each(|location| add("--checkpoints", location.into()));
            self.rule.iter().for_each(|rule| add("--aggregate", rule.to_string().into()));
        } else {
            add("--coordinator", coordinator.into());
        }
        if let Role::Server(server) = role {
            self.address_flags(server)?.into_iter().for_each(|(flag, value)| add(flag, value.into()));
        } else if !self.programs.is_custom_worker {
            // The worker starts loading the data before it has received the plan.
            self.node.data.iter().for_each(|data| add("--data", data.into()));
            self.node.model_copy.iter().for_each(|file| add("--out", file.into()));
        }
        if is_server || !self.programs.is_custom_worker {
            add("--connect-timeout", self.options.connect_timeout_s.to_string().into());
            arguments.push("--exit-with-stdin".into());
        }
        if role == COORDINATOR && windlass_ps::has_run_started(&self.directory) {
            arguments.push("--resume".into());
        }
        let file = if is_server { &self.programs.server } else { &self.programs.worker };
        // Without these variables, the process would set them and re-execute itself.
        let environment = allocator_env_vars(self.has_large_messages)
            .iter()
            .map(|(name, value)| (name.into(), value.into()));
        let modules = self.options.modules_file.iter().filter(|_| role == COORDINATOR);
        let environment = environment.chain(modules.map(|file| (MODULES_VARIABLE.into(), file.into())));
        let rows = shared_rows_variable().filter(|_| !is_server && host.is_none());
        let environment = environment.chain(rows.map(|(name, path)| (name.into(), path.into())));
        Ok(Program {
            niceness: if is_server { 0 } else { self.worker_niceness },
            file: match &host {
                None => file.clone(),
                Some(host) if !is_server && self.programs.is_custom_worker => host.translate(file),
                Some(host) => host.installed(if is_server { "windlass-ps" } else { "windlass-worker" }),
            },
            arguments,
            environment: environment.chain(self.options.node.iter().flat_map(Node::environment)).collect(),
            host,
            own_host: self.options.cluster.as_ref().map(|cluster| cluster.own_name().to_owned()),
            ..Program::default()
        })
    }
}

fn parse_address(line: &str) -> Option<SocketAddr> {
    line.strip_prefix(ADDRESS_PREFIX)?.trim().parse().ok()
}

/// The address at which this node reaches its own server that listens on `ip`.
fn reachable_locally(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}

/// A process that exits during startup passes on its exit code, where that code means the same for the launcher.
fn startup_failure(exited: Exited) -> Failure {
    let passed_on = [Exit::Input, Exit::Network, Exit::System];
    let exit = passed_on.into_iter().find(|exit| exited.status.code() == Some(exit.code().into()));
    Failure::new(exit.unwrap_or(Exit::Run), format!("{} during startup", exited.message()))
        .with_details(exited.last_lines)
}
