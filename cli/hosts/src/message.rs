//! Defines what the controller, the agents and the leader send to each other.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::hash::{Hash, Hasher};
use std::path::PathBuf;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use windlass_common::exit::Exit;
use windlass_process::{Failure, Outcome};
use windlass_runs::run_dir::script_files::{Collection, CollectionStep};

use super::hardware::Hardware;
use super::local_process::SignalScope;

/// Servers take the first free UDP port from this one on, so that a firewall can allow them.
pub const FIRST_PORT: u16 = 7171;
pub const PORTS: u16 = 20;
/// An agent's first line is this prefix and its version. A login script may print anything before that.
pub(super) const GREETING: &str = "windlass agent ";
/// The directory in a host's `~/.windlass` that holds the builds that controllers have sent.
pub(super) const BUILDS: &str = ".builds";
/// The host that needs no SSH, and runs in the working directory itself.
pub(super) const LOCALHOST: &str = "localhost";
/// Holds the process id of the agent that has started a leader. The leader's standard input is its channel.
pub(super) const AGENT_VARIABLE: &str = "WINDLASS_AGENT";
/// Holds results that the user has deleted. They may only have been moved, and their checkpoints exist nowhere else.
pub(super) const REMOVED: &str = ".windlass-removed";

/// Identifies a process among those of all agents.
pub(super) type ProcessId = u64;

/// A message. Paths are relative to the working directory, and hosts are numbered in the order of `--hosts`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    Heartbeat,
    Done,
    /// An agent cannot continue.
    Failed(String),

    // The controller prepares each host with these requests, in this order.
    /// The following files belong to the agent's own build.
    Install,
    /// Selects the working directory, which is a copy of the controller's if `is_copy`.
    Enter {
        directory: PathBuf,
        is_copy: bool,
        environment: BTreeMap<String, OsString>,
    },
    Entered(Box<HostInfo>),
    /// Asks for the records of an earlier job, without the first `skipped`. The reply says whether it was found.
    Attach {
        job: String,
        skipped: u64,
    },
    /// Asks whether another job is detached in this copy. A job that has a `stop_command` is detached itself.
    Claim {
        job: String,
        stop_command: Option<String>,
    },
    /// The command that stops that other job, if there is one.
    Claimed(Option<String>),
    /// Starts to answer probes with this identity.
    Listen {
        identity: String,
    },
    Listening {
        port: u16,
    },
    /// Lists the candidates for the address of each host. The reply has those that answer.
    Probe(Vec<Vec<String>>),
    Reached(Vec<Vec<String>>),
    /// Stops answering probes, and checks that the script's program exists.
    Prepare {
        program: Option<OsString>,
    },
    /// Has the first agent listen for the others, and start the job once they have connected.
    Lead(Box<JobSpec>),
    /// Has another agent connect to the first one, and serve that from then on. The reply says whether it was found.
    Link {
        address: String,
    },

    // Between the first agent and the controller, during a job.
    /// The payload is the leader's output.
    Stdout,
    Stderr,
    Interrupt,
    Ended(JobEnd),

    // Files are copied in both directions with these.
    /// Files that a host has written itself, and that the next `Sources` leave alone if they still have these digests.
    Keep(Vec<(PathBuf, String)>),
    /// The controller's files, or those that a host has written, each with the digest of its contents.
    Sources(Vec<(FileEntry, String)>),
    /// Asks another host for the files that it has written. Those in `deleted` are gone from the first host.
    Gather {
        deleted: Vec<PathBuf>,
    },
    /// Asks another host what the job has written there but is not copied. The reply lists it.
    LeftOut(Vec<(Omission, PathBuf)>),
    /// The first host's files.
    Offer(Vec<FileEntry>),
    Wanted(Vec<PathBuf>),
    /// The reply to the controller's `Sources`. `others` were copied by an earlier command, and are not on offer now.
    Changed {
        paths: Vec<PathBuf>,
        others: Vec<FileEntry>,
    },
    Remove(Vec<PathBuf>),
    /// Files and directories that the user has deleted or changed on the controller's machine.
    SetAside(Vec<PathBuf>),
    /// Asks whether any of these files exists.
    Find(Vec<PathBuf>),
    Found(bool),
    /// The payloads of the following chunks are this file. An empty chunk ends it.
    File(FileEntry),
    Chunk,

    // From the first agent to the leader.
    /// `environment` identifies `--remote-setup` and `--env`.
    Hosts {
        hosts: Vec<Host>,
        environment: String,
    },
    Lost(usize),

    // From the leader.
    /// A directory of the first host that is copied back at the end of the run.
    Produces(PathBuf),
    /// The first agent passes on one of the following requests.
    ToHost(usize, Box<Message>),
    /// Creates a directory, which is emptied first if `is_new`. Its files are results, unless `is_private`.
    Directory {
        path: PathBuf,
        is_new: bool,
        is_private: bool,
    },
    Collect(Collection, CollectionStep),
    /// Makes an identity readable at this path until the end of the run.
    Key {
        path: PathBuf,
        identity: String,
    },
    Start(ProcessId, Command),
    Control(ProcessId, Control),
    /// Has every agent forget its keys, and the first one offer the results of all. That one answers with `Done`.
    EndRun,

    Event(ProcessId, Event),
}

/// What the first agent needs to run a job.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JobSpec {
    pub(super) id: String,
    /// Whether it continues without a controller.
    pub(super) is_detached: bool,
    pub(super) has_script: bool,
    /// The leader's arguments.
    pub(super) arguments: Vec<OsString>,
    /// The directories that the leader must not give to a new run.
    pub(super) taken: Vec<PathBuf>,
    pub(super) hosts: Vec<Host>,
    /// Identifies `--remote-setup` and `--env`.
    pub(super) environment: String,
}

/// How a job has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum JobEnd {
    /// The leader's exit code, unless a signal has killed it.
    Exited(Option<i32>),
    Lost(usize),
    /// The agent of this host could not continue.
    Failed(usize, String),
}

/// A process for an agent to start.
#[derive(Debug, Serialize, Deserialize)]
pub struct Command {
    pub program: OsString,
    pub arguments: Vec<OsString>,
    pub environment: Vec<(OsString, OsString)>,
    /// Where the agent listens for a script, whose connections it forwards to the leader.
    pub socket: Option<PathBuf>,
    pub signal_scope: SignalScope,
    /// Whether it may continue from files that an earlier process has saved on another host.
    pub is_restart: bool,
}

/// What the owner of a process does to it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Control {
    Signal(i32),
    /// The payload is for its socket. An empty one closes the connection.
    Socket,
    /// Closes its standard input and its socket, which tells it that the launcher is gone.
    Release,
}

/// What a process does.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Event {
    Stdout,
    Stderr,
    Connected,
    /// The payload is from its socket. An empty one means that it has closed the connection.
    Socket,
    /// `status` is that of `wait(2)`.
    Exited {
        pid: u32,
        status: i32,
    },
}

/// What an agent reports about its host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct HostInfo {
    pub(super) hardware: Hardware,
    pub(super) addresses: Vec<String>,
    pub(super) directory: PathBuf,
    /// Whether that is a copy of the controller's directory.
    pub(super) is_copy: bool,
    /// A private directory for sockets and keys.
    pub(super) scratch: PathBuf,
    /// The directory of `windlass-ps` and `windlass-worker`.
    pub(super) programs: PathBuf,
}

/// A host that is ready.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) slots: u32,
    /// The address at which all other hosts reach it, or why there is none.
    pub(super) address: Result<String, String>,
    pub(super) info: HostInfo,
}

impl Host {
    pub(super) fn reachable_address(&self) -> Outcome<&str> {
        self.address.as_deref().map_err(|problem| self.unreachable(problem))
    }

    pub(super) fn unreachable(&self, problem: &str) -> Failure {
        Failure::new(Exit::Network, problem).with_hint(format!(
            "open the UDP ports {FIRST_PORT} to {} of {} to the other hosts, or give its `address=` in a `--hostfile`",
            FIRST_PORT + PORTS - 1,
            self.name
        ))
    }
}

/// Why a file or directory is not copied. The reasons that may surprise the user come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Omission {
    Key,
    OwnerOnly,
    Link,
    /// It cannot be listed, or its name is not valid UTF-8.
    Unreadable,
    Ignored,
    Hidden,
    /// A virtual environment or a cache.
    Generated,
    /// The directory of another run or comparison.
    Results,
    NotAnInput,
}

/// One version of a file. Its mode does not identify it, because some file systems store none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FileEntry {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    pub(super) modified: SystemTime,
    /// The permission bits. Stored lists may lack them.
    #[serde(default)]
    pub(super) mode: u32,
}

impl FileEntry {
    fn version(&self) -> (&PathBuf, u64, SystemTime) {
        (&self.path, self.bytes, self.modified)
    }
}

impl PartialEq for FileEntry {
    fn eq(&self, other: &Self) -> bool {
        self.version() == other.version()
    }
}

impl Eq for FileEntry {}

impl Hash for FileEntry {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.version().hash(state);
    }
}
