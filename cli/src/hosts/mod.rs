//! Runs `train` and `compare` on the hosts of `--hosts`.
//!
//! The user's command is the *controller*. It starts an *agent* on each host through SSH, and has the first agent start
//! the same command again as the *leader*. The leader launches and supervises its runs like local ones, except that it
//! starts some processes through its [`Cluster`]. The controller relays those messages, so that the hosts need no SSH
//! access to each other.
//!
//! An agent stops its processes when its channel ends, and every channel ends when its peer is silent.

pub(crate) mod agent;
mod channel;
mod cluster;
pub(crate) mod controller;
mod files;
mod hardware;
mod keys;
mod local_process;
mod message;
mod scratch;
mod selection;

pub(crate) use cluster::{Cluster, RemoteEvent, RemoteHost};
pub(crate) use hardware::{Hardware, host_and_port, hostname, note_small_buffers};
pub(crate) use keys::UnnamedKeys;
pub(crate) use local_process::{LocalProcess, SignalScope};
pub(crate) use message::{Command, FIRST_PORT, PORTS};
pub(crate) use scratch::ScratchDirectory;
