//! Delivers signals to a child process on this machine, and to the processes that it stands for.

use std::fs;
use std::io;
use std::process::ExitStatus;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

/// Which processes receive the signals that are meant for a child.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SignalScope {
    #[default]
    Process,
    /// Its whole Unix process group, which is also killed if the child fails.
    Group,
}

/// A child that leads a Unix process group, so that Ctrl-C does not reach it. Dropping this kills it.
pub(crate) struct LocalProcess {
    pub(crate) child: Child,
    scope: SignalScope,
}

impl LocalProcess {
    pub(crate) fn spawn(command: &mut Command, scope: SignalScope) -> io::Result<Self> {
        Ok(Self { child: command.process_group(0).kill_on_drop(true).spawn()?, scope })
    }

    /// Sends a signal, unless the child has exited.
    pub(crate) fn signal(&self, signal: Signal) {
        let Some(pid) = self.pid() else { return };
        // A wrapper cannot forward SIGKILL, and torchrun starts its processes outside its own group.
        let orphans = if signal == Signal::KILL { descendants(pid) } else { Vec::new() };
        let _ = match self.scope {
            SignalScope::Process => kill_process(pid, signal),
            SignalScope::Group => kill_process_group(pid, signal),
        };
        for orphan in orphans {
            let _ = kill_process(orphan, signal);
        }
    }

    /// Waits for the child to exit. Cancel safe.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let group = self.group();
        let status = self.child.wait().await?;
        if let Some(group) = group.filter(|_| !status.success()) {
            // The id of a group is not reused while it has members.
            let _ = kill_process_group(group, Signal::KILL);
        }
        Ok(status)
    }

    /// The id is available only until the process has been waited for, so it cannot have been reused.
    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.try_into().ok()?)
    }

    fn group(&self) -> Option<Pid> {
        self.pid().filter(|_| self.scope == SignalScope::Group)
    }
}

impl Drop for LocalProcess {
    fn drop(&mut self) {
        if let Some(group) = self.group() {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// The children of a process, their children, and so on. Only Linux lists them.
fn descendants(root: Pid) -> Vec<Pid> {
    let with_parent = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        // The line begins with "pid (name) state parent", and the name may contain anything.
        let line = fs::read_to_string(entry.path().join("stat")).ok()?;
        let parent = line.rsplit_once(')')?.1.split_whitespace().nth(1)?;
        Some((pid, Pid::from_raw(parent.parse().ok()?)?))
    };
    let mut others =
        Vec::from_iter(fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(with_parent));
    let (mut found, mut pending) = (Vec::new(), vec![root]);
    while let Some(next) = pending.pop() {
        for (child, _) in others.extract_if(.., |(_, parent)| *parent == next) {
            found.push(child);
            pending.push(child);
        }
    }
    found
}
