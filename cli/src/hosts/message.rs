//! Defines what the controller, the agents and the leader send to each other.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::hardware::Hardware;
use super::local_process::SignalScope;
use crate::run_dir::script_files::{Collection, CollectionStep};

/// Servers take the first free UDP port from this one on, so that a firewall can allow them.
pub(crate) const FIRST_PORT: u16 = 7171;
pub(crate) const PORTS: u16 = 20;
/// An agent's first line is this prefix and its version. A login script may print anything before it.
pub(super) const GREETING: &str = "windlass agent ";
pub(super) const VERSION: &str = env!("WINDLASS_VERSION");
/// Holds the process id of the agent that has started a leader. The leader's standard input is its channel.
pub(super) const AGENT_VARIABLE: &str = "WINDLASS_AGENT";
/// Holds results that the user has deleted. They may only have been moved, and their checkpoints exist nowhere else.
pub(super) const REMOVED: &str = ".windlass-removed";

/// Identifies a process among those of all agents.
pub(super) type ProcessId = u64;
pub(super) const LEADER: ProcessId = 0;

/// A message. Paths are relative to the working directory, and hosts are numbered in the order of `--hosts`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    Heartbeat,
    Done,
    /// An agent cannot continue.
    Failed(String),

    // The controller prepares each host with these requests, in this order.
    /// Selects the working directory, which is a copy of the controller's if `is_copy`.
    Enter {
        directory: PathBuf,
        is_copy: bool,
        environment: BTreeMap<String, OsString>,
    },
    Entered(Box<HostInfo>),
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
    /// Starts the leader, which must not give a new run one of the `taken` directories.
    Lead {
        arguments: Vec<OsString>,
        taken: Vec<PathBuf>,
    },

    // Files are copied in both directions with these.
    /// The controller's files, each with the digest of its contents.
    Sources(Vec<(FileEntry, String)>),
    /// The first host's results.
    Offer(Vec<FileEntry>),
    /// `others` were copied by an earlier command, and are not on offer now.
    Wanted {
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

    // The first agent and the controller relay these.
    ToHost(usize, Box<Message>),
    ToLeader(Box<Message>),

    // From the controller to the leader.
    /// `environment` identifies `--remote-setup` and `--env`.
    Hosts {
        hosts: Vec<Host>,
        environment: String,
    },
    Lost(usize),

    // From the leader.
    /// A directory of the first host that is copied back at the end of the run.
    Produces(PathBuf),
    /// Creates a directory, which is emptied first if `is_new`.
    Directory {
        path: PathBuf,
        is_new: bool,
    },
    Collect(Collection, CollectionStep),
    /// Makes an identity readable at this path until the end of the run.
    Key {
        path: PathBuf,
        identity: String,
    },
    Start(ProcessId, Command),
    Control(ProcessId, Control),
    /// Has every agent forget its keys, and the first one offer its results. Each answers with `Done`.
    EndRun,

    Event(ProcessId, Event),
}

/// A process for an agent to start.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) program: OsString,
    pub(crate) arguments: Vec<OsString>,
    pub(crate) environment: Vec<(OsString, OsString)>,
    /// Where the agent listens for a script, whose connections it forwards to the leader.
    pub(crate) socket: Option<PathBuf>,
    pub(crate) signal_scope: SignalScope,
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

/// One version of a file.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct FileEntry {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    pub(super) modified: SystemTime,
    pub(super) is_executable: bool,
}
