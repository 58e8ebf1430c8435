//! Runs `train` and `compare` on the hosts of `--hosts`.
//!
//! The user's command is the *controller*. It starts an *agent*, the hidden `windlass node`, on each host
//! through SSH, and installs this build there if necessary. After copying the code and probing UDP, it has
//! the first agent start the same command again as the *leader*.
//!
//! The leader is an ordinary launcher, except that it starts some processes through its [`Cluster`].
//! Restarts, tuning and the experiment cache therefore need no second implementation. The first agent relays
//! output, signals, script sockets and files over QUIC, so the hosts need neither the controller nor SSH
//! access to each other.
//!
//! The controller then only follows the job's *journal* on the first host, so attaching to a detached job is
//! the same as reconnecting after an outage. The other agents stop their processes when they lose the first
//! one. The first agent stops the job when it loses the controller, unless the job is detached.

#![allow(missing_docs, missing_debug_implementations, reason = "only the command uses this crate")]

pub mod agent;
mod channel;
mod cluster;
pub mod controller;
mod files;
mod flags;
mod gpus;
mod hardware;
mod keys;
mod left_out;
mod link;
mod local_process;
mod message;
mod private_directory;
mod scratch;
mod secrets;
mod selection;

pub use channel::relay;
pub use cluster::{Cluster, RemoteEvent, RemoteHost};
pub use flags::{HostFlags, HostSpec};
pub use gpus::is_mig;
pub use hardware::{Hardware, host_and_port, hostname, note_small_buffers};
pub use keys::UnnamedKeys;
pub use local_process::{LocalProcess, SignalScope};
pub use message::{Command, FIRST_PORT, PORTS};
pub use private_directory::PrivateDirectory;
pub use scratch::ScratchDirectory;
