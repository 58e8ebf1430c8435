//! Delivers signals to a child process on this machine, and to the processes that it stands for.

use std::process::ExitStatus;
use std::{fs, io};

use rustix::process::{Pid, Signal, getpriority_process, kill_process, kill_process_group, setpriority_pgrp};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

/// Which processes receive the signals that are meant for a child.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignalScope {
    #[default]
    Process,
    /// The processes that it has started, instead of itself. If it fails, its whole Unix process group is killed.
    Children,
}

/// A child that leads a Unix process group, so that Ctrl-C does not reach it. Dropping this kills it.
pub struct LocalProcess {
    pub child: Child,
    scope: SignalScope,
}

impl LocalProcess {
    pub fn spawn(command: &mut Command, scope: SignalScope) -> io::Result<Self> {
        Ok(Self { child: command.process_group(0).kill_on_drop(true).spawn()?, scope })
    }

    /// Adds to the niceness of all of the child's threads. A failure affects only performance.
    pub fn lower_priority(&self, niceness: i32) {
        if let Some(group) = self.pid().filter(|_| niceness > 0) {
            let _ = getpriority_process(None).and_then(|own| setpriority_pgrp(Some(group), own + niceness));
        }
    }

    /// Sends a signal, unless the child has exited.
    pub fn signal(&self, signal: Signal) {
        let Some(pid) = self.pid() else { return };
        let targets = match self.scope {
            // A wrapper cannot forward SIGKILL, and torchrun starts its processes outside its own group.
            _ if signal == Signal::KILL => with_descendants(pid),
            SignalScope::Process => vec![pid],
            // This spares their DataLoader workers, which they need for the step before a final checkpoint.
            SignalScope::Children => {
                processes().into_iter().filter(|(_, parent)| *parent == pid).map(|(child, _)| child).collect()
            }
        };
        if targets.is_empty() {
            // No child has started yet, or the system does not list them.
            let _ = kill_process_group(pid, signal);
        }
        for target in targets {
            let _ = kill_process(target, signal);
        }
    }

    /// Waits for the child to exit. Cancel safe.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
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
        self.pid().filter(|_| self.scope == SignalScope::Children)
    }
}

impl Drop for LocalProcess {
    fn drop(&mut self) {
        if let Some(group) = self.group() {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Every process with its parent. macOS has no /proc, and a container may have no `ps`.
fn processes() -> Vec<(Pid, Pid)> {
    let Ok(entries) = fs::read_dir("/proc") else { return processes_from_ps() };
    let with_parent = |entry: fs::DirEntry| {
        let pid = parse_pid(entry.file_name().to_str()?)?;
        // The line begins with "pid (name) state parent", and the name may contain anything.
        let line = fs::read_to_string(entry.path().join("stat")).ok()?;
        let parent = line.rsplit_once(')')?.1.split_whitespace().nth(1)?;
        Some((pid, parse_pid(parent)?))
    };
    entries.flatten().filter_map(with_parent).collect()
}

fn processes_from_ps() -> Vec<(Pid, Pid)> {
    let output = std::process::Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]).output();
    let with_parent = |line: &str| {
        let (pid, parent) = line.trim().split_once(' ')?;
        Some((parse_pid(pid)?, parse_pid(parent.trim())?))
    };
    let text = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&text).lines().filter_map(with_parent).collect()
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok()?)
}

/// A process, its children, their children, and so on.
fn with_descendants(root: Pid) -> Vec<Pid> {
    let (mut others, mut found, mut pending) = (processes(), vec![root], vec![root]);
    while let Some(next) = pending.pop() {
        for (child, _) in others.extract_if(.., |(_, parent)| *parent == next) {
            found.push(child);
            pending.push(child);
        }
    }
    found
}

#[cfg(test)]
mod ci {
    use rustix::process::{getpid, getppid};

    use super::*;

    #[test]
    fn processes_are_listed_with_and_without_proc() {
        for list in [processes(), processes_from_ps()] {
            assert!(list.contains(&(getpid(), getppid().unwrap())), "{list:?}");
        }
    }
}
