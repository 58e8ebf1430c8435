//! Runs `train` and `compare` on the hosts of `--hosts`.
//!
//! The user's command is the *controller*. It starts an *agent* on each host through SSH, and has the first agent start
//! the same command again as the *leader*. The leader launches and supervises its runs like local ones, except that it
//! starts some processes through its [`Cluster`]. The first agent passes those messages to the others over QUIC, so the
//! hosts need neither the controller nor SSH access to each other.
//!
//! The controller then only follows the job's journal on the first host. The other agents stop their processes when they
//! lose the first one, and that stops the job when it loses the controller, unless the job is detached.

pub(crate) mod agent;
mod channel;
mod cluster;
pub(crate) mod controller;
mod files;
mod hardware;
mod keys;
mod link;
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
