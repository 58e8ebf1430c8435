//! Lets the leader place the processes of a run on the hosts, and start them there.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::os::unix::process::{ExitStatusExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::process::{Signal, getpid, kill_process};
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc};
use windlass_common::exit::Exit;
use windlass_common::ids::{ServerId, WorkerId};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_report::format::pluralize;
use windlass_runs::run_dir::script_files::{Collection, CollectionStep};
use windlass_transport::{Identity, Role};

use super::channel::{self, Receiver, Sender, read_some, write_some};
use super::files::relative;
use super::hardware::Hardware;
use super::message::{AGENT_VARIABLE, Command, Control, Event, Host, Message, PORTS, ProcessId};

/// The hosts of `--hosts`, as the leader on the first of them sees them.
#[derive(Debug)]
pub struct Cluster {
    hosts: Vec<Host>,
    environment: String,
    /// The flags that name the hosts, for commands that the user is told to run.
    pub arguments: String,
    agent: Sender,
    routes: Mutex<Routes>,
    run_ended: Notify,
}

/// Takes a process's events, each with its payload.
type EventQueue = mpsc::UnboundedSender<(Event, Vec<u8>)>;

#[derive(Debug, Default)]
struct Routes {
    last_id: ProcessId,
    /// Each running process's host, and the queue of its events.
    processes: BTreeMap<ProcessId, (usize, EventQueue)>,
    lost_hosts: BTreeSet<usize>,
}

impl Cluster {
    /// Whether an agent has started this process as the leader.
    pub fn is_leader() -> bool {
        std::env::var(AGENT_VARIABLE).is_ok_and(|agent| agent == parent_id().to_string())
    }

    /// Receives the hosts from the first agent. If that is lost later, this process gets SIGTERM.
    pub async fn connect(arguments: String) -> Outcome<Arc<Self>> {
        let stream =
            std::io::stdin().as_fd().try_clone_to_owned().and_then(|fd| UnixStream::from_std(fd.into()));
        let (reader, writer) = stream.or_exit(Exit::System)?.into_split();
        let (agent, mut messages) = channel::open(reader, writer);
        let Some((Message::Hosts { hosts, environment }, _)) = messages.recv().await else {
            return Err(Failure::new(Exit::Network, "lost the connection to the command"));
        };
        let (routes, run_ended) = Default::default();
        let cluster = Arc::new(Self { hosts, environment, arguments, agent, routes, run_ended });
        tokio::spawn(Arc::clone(&cluster).route(messages));
        Ok(cluster)
    }

    async fn route(self: Arc<Self>, mut messages: Receiver) {
        while let Some((message, payload)) = messages.recv().await {
            match message {
                Message::Event(id, event) => {
                    let _ = self
                        .routes
                        .lock()
                        .processes
                        .get(&id)
                        .map(|(_, events)| events.send((event, payload)));
                }
                Message::Lost(host) => self.lose(host),
                _ => self.run_ended.notify_one(),
            }
        }
        (0..self.hosts.len()).for_each(|host| self.lose(host));
        let _ = kill_process(getpid(), Signal::TERM);
    }

    fn lose(&self, host: usize) {
        let mut routes = self.routes.lock();
        routes.lost_hosts.insert(host);
        routes.processes.retain(|_, (on, _)| *on != host);
    }

    /// The name of the first host, on which the leader runs.
    pub fn own_name(&self) -> &str {
        &self.hosts[0].name
    }

    /// The number of slots of each host.
    pub fn slots(&self) -> Vec<u32> {
        self.hosts.iter().map(|host| host.slots).collect()
    }

    /// The index of each slot's host.
    pub fn nodes(&self) -> Vec<u32> {
        (0..).zip(self.slots()).flat_map(|(host, slots)| std::iter::repeat_n(host, slots as usize)).collect()
    }

    /// The name and the hardware of each host.
    pub fn hardware(&self) -> impl Iterator<Item = (&str, &Hardware)> {
        self.hosts.iter().map(|host| (host.name.as_str(), &host.info.hardware))
    }

    /// What a finished run must have in common with this cluster to be reused.
    pub fn key(&self) -> Value {
        let hosts = self.hosts.iter().map(|host| (&host.name, host.slots, &host.info.hardware.machine));
        json!({ "hosts": Vec::from_iter(hosts), "environment": self.environment })
    }

    /// Checks that the hosts have enough slots, and can reach the servers.
    pub fn check(&self, workers: u32, servers: u32) -> Outcome<()> {
        let slots: u32 = self.slots().iter().sum();
        if workers > slots {
            let problem =
                format!("the run has {workers} workers, but the hosts have {}", pluralize(slots, "slot"));
            return Err(Failure::usage(problem)
                .with_hint("add hosts, or give one more slots, as in `--hosts vm0:2,vm1`"));
        }
        // The first agent has one of the ports, if there are other hosts.
        let servers_max = usize::from(PORTS) - usize::from(self.hosts.len() > 1);
        if (servers as usize).div_ceil(self.hosts.len()) > servers_max {
            return Err(Failure::usage(format!("a host can have at most {servers_max} servers")));
        }
        (0..servers).try_for_each(|server| self.address_of(ServerId(server)).map(drop))
    }

    /// The address at which the other hosts reach a server, without its port.
    pub fn address_of(&self, server: ServerId) -> Outcome<&str> {
        self.hosts[self.host_of(Role::Server(server))].reachable_address()
    }

    /// Workers fill the slots in order, and servers are assigned round-robin.
    fn host_of(&self, role: Role) -> usize {
        match role {
            Role::Server(server) => server.index() % self.hosts.len(),
            Role::Worker(worker) => {
                (1..self.hosts.len()).filter(|&host| self.first_slot(host) <= worker.0).count()
            }
            _ => 0,
        }
    }

    fn first_slot(&self, host: usize) -> u32 {
        self.hosts[..host].iter().map(|host| host.slots).sum()
    }

    /// A worker's index among those on its host, and their number.
    pub fn local_rank(&self, worker: WorkerId, workers: u32) -> (u32, u32) {
        let host = self.host_of(Role::Worker(worker));
        let first = self.first_slot(host);
        (worker.0 - first, self.hosts[host].slots.min(workers - first))
    }

    /// The host of a process, unless it is this one.
    pub fn remote(self: &Arc<Self>, role: Role) -> Option<RemoteHost> {
        let index = self.host_of(role);
        (index > 0).then(|| RemoteHost { cluster: Arc::clone(self), index })
    }

    /// Has a directory copied back with the next results.
    pub fn produces(&self, directory: &Path) {
        self.agent.send(Message::Produces(directory.to_owned()));
    }

    /// Has the other hosts take this step. They have done so after the next [`Self::end_run`].
    pub fn collect(&self, collection: &Collection, step: &CollectionStep) {
        for host in 1..self.hosts.len() {
            self.agent
                .send(Message::ToHost(host, Box::new(Message::Collect(collection.clone(), step.clone()))));
        }
    }

    /// Waits until the results are copied and every host has answered. If one is lost, a signal arrives instead.
    pub async fn end_run(&self) {
        self.agent.send(Message::EndRun);
        self.run_ended.notified().await;
    }
}

/// A host other than the leader's.
#[derive(Clone, Debug)]
pub struct RemoteHost {
    cluster: Arc<Cluster>,
    index: usize,
}

impl RemoteHost {
    fn host(&self) -> &Host {
        &self.cluster.hosts[self.index]
    }

    fn send(&self, message: Message, payload: Vec<u8>) {
        self.cluster.agent.send_with(Message::ToHost(self.index, Box::new(message)), payload);
    }

    pub fn name(&self) -> &str {
        &self.host().name
    }

    pub fn hardware(&self) -> &Hardware {
        &self.host().info.hardware
    }

    /// The path of a program of Windlass on this host.
    pub fn installed(&self, name: &str) -> PathBuf {
        self.host().info.programs.join(name)
    }

    /// The absolute form of a path in the user's command, on this host.
    pub fn resolve(&self, path: &Path) -> PathBuf {
        self.host().info.directory.join(path)
    }

    /// The path on this host that corresponds to one of the leader.
    pub fn translate(&self, path: &Path) -> PathBuf {
        self.resolve(&relative(&self.cluster.hosts[0].info.directory, path))
    }

    /// Creates the directory in which this host's scripts save their state. It is not the run directory itself, which
    /// the hosts may share.
    pub fn create_state_directory(&self, run: &Path, is_new: bool) -> PathBuf {
        let path = self.translate(run).join("hosts").join(self.name());
        self.send(Message::Directory { path: path.clone(), is_new, is_private: true }, Vec::new());
        path
    }

    /// Creates the directory that corresponds to one of the leader, and returns its path.
    pub fn create_directory(&self, path: &Path) -> PathBuf {
        let path = self.translate(path);
        self.send(Message::Directory { path: path.clone(), is_new: false, is_private: false }, Vec::new());
        path
    }

    /// Sends an identity, and returns the path at which this host's processes can read it.
    pub fn lend(&self, identity: &Identity) -> PathBuf {
        let path = self.host().info.scratch.join(format!("{}.identity", identity.role()));
        self.send(Message::Key { path: path.clone(), identity: identity.to_pem().to_owned() }, Vec::new());
        path
    }

    /// The path of a script's socket on this host.
    pub fn socket(&self, role: Role) -> PathBuf {
        self.host().info.scratch.join(role.to_string())
    }

    /// Starts a process. Its connections to `command.socket` are forwarded to `own_socket`.
    pub fn start(&self, command: Command, own_socket: Option<PathBuf>) -> RemoteProcess {
        let ((sender, events), mut routes) = (mpsc::unbounded_channel(), self.cluster.routes.lock());
        routes.last_id += 1;
        let id = routes.last_id;
        if !routes.lost_hosts.contains(&self.index) {
            routes.processes.insert(id, (self.index, sender));
        }
        self.send(Message::Start(id, command), Vec::new());
        RemoteProcess { host: self.clone(), id, events, own_socket, socket: None, is_signaled: false }
    }
}

/// What the owner of a remote process sees of it.
pub enum RemoteEvent {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    Exited { pid: u32, status: ExitStatus },
}

/// A process on another host. Dropping this closes its standard input and its socket.
pub struct RemoteProcess {
    host: RemoteHost,
    id: ProcessId,
    events: mpsc::UnboundedReceiver<(Event, Vec<u8>)>,
    own_socket: Option<PathBuf>,
    socket: Option<UnixStream>,
    is_signaled: bool,
}

impl RemoteProcess {
    fn control(&self, control: Control, payload: Vec<u8>) {
        self.host.send(Message::Control(self.id, control), payload);
    }

    /// Forwards signals and the socket until the next event. Returns `None` once `signals` is closed.
    ///
    /// A process on a lost host counts as running until it is signaled, because it may still help with a checkpoint.
    pub async fn next(&mut self, signals: &mut mpsc::UnboundedReceiver<Signal>) -> Option<RemoteEvent> {
        loop {
            let is_lost = self.events.is_closed() && self.events.is_empty();
            if is_lost && self.is_signaled {
                return Some(RemoteEvent::Exited {
                    pid: 0,
                    status: ExitStatus::from_raw(Signal::HUP.as_raw()),
                });
            }
            tokio::select! {
                signal = signals.recv() => {
                    self.control(Control::Signal(signal?.as_raw()), Vec::new());
                    self.is_signaled = true;
                }
                bytes = read_some(&mut self.socket) => self.control(Control::Socket, bytes),
                event = self.events.recv(), if !is_lost => match event {
                    Some((Event::Stdout, bytes)) => return Some(RemoteEvent::Stdout(bytes)),
                    Some((Event::Stderr, bytes)) => return Some(RemoteEvent::Stderr(bytes)),
                    Some((Event::Exited { pid, status }, _)) => {
                        return Some(RemoteEvent::Exited { pid, status: ExitStatus::from_raw(status) });
                    }
                    Some((Event::Connected, _)) => match UnixStream::connect(self.own_socket.as_ref()?).await {
                        Ok(stream) => self.socket = Some(stream),
                        Err(_) => self.control(Control::Socket, Vec::new()),
                    },
                    Some((Event::Socket, bytes)) => write_some(&mut self.socket, &bytes).await,
                    None => {}
                },
            }
        }
    }
}

impl Drop for RemoteProcess {
    fn drop(&mut self) {
        self.host.cluster.routes.lock().processes.remove(&self.id);
        self.control(Control::Release, Vec::new());
    }
}
