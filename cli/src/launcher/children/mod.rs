//! Starts child processes, logs their output, and stops them.

mod child;
mod program;
mod rule_output;
mod tail;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{mpsc, oneshot};
use windlass_process::Outcome;
use windlass_runs::run_dir::{self, LOGS};
use windlass_transport::Role;

use child::Child;
pub(super) use program::{Exited, Program, describe_exit, name_of};

/// How long a killed process may take to disappear. It takes longer only if the system is in trouble.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// The running child processes, at most one per role.
pub(super) struct Children {
    running: BTreeMap<Role, Child>,
    run_directory: PathBuf,
    exits: mpsc::UnboundedReceiver<Exited>,
    exit_sender: mpsc::UnboundedSender<Exited>,
}

impl Children {
    /// Creates the log directory of a run, without starting anything.
    pub(super) fn new(run_directory: &Path) -> Outcome<Self> {
        run_dir::create(&run_directory.join(LOGS))?;
        // Each process sends one message, so the channel needs no bound.
        let (exit_sender, exits) = mpsc::unbounded_channel();
        Ok(Self { running: BTreeMap::new(), run_directory: run_directory.to_owned(), exits, exit_sender })
    }

    /// Starts a process. The receiver gets the first line of its standard output.
    pub(super) fn start(&mut self, role: Role, program: &Program) -> Outcome<oneshot::Receiver<String>> {
        let log = log_file(&self.run_directory, role);
        let (child, first_line) = child::start(role, program, &log, self.exit_sender.clone())?;
        self.running.insert(role, child);
        Ok(first_line)
    }

    /// Waits until a process exits, or forever if none is running. Cancel safe.
    pub(super) async fn next_exit(&mut self) -> Exited {
        let exited = self.exits.recv().await.expect("this value holds a sender");
        self.running.remove(&exited.role);
        exited
    }

    /// Resolves once [`next_exit`](Self::next_exit) has returned the process that now has this role.
    pub(super) fn exit_of(&self, role: Role) -> impl Future<Output = ()> + use<> {
        let lifeline = self.running.get(&role).map(|child| child.lifeline.subscribe());
        async move {
            if let Some(mut lifeline) = lifeline {
                // Nothing is ever sent, so this ends with the error of a closed channel.
                let _ = lifeline.changed().await;
            }
        }
    }

    pub(super) fn has(&self, role: Role) -> bool {
        self.running.contains_key(&role)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Whether all servers and workers have exited.
    pub(super) fn has_only_evaluator(&self) -> bool {
        self.running.keys().all(|role| *role == Role::Observer)
    }

    /// The names of the running processes.
    pub(super) fn names(&self) -> String {
        self.running.keys().map(|role| name_of(*role)).collect::<Vec<_>>().join(", ")
    }

    /// Waits for all processes to exit on their own. Returns false if some are still running after this time.
    pub(super) async fn wait_all(&mut self, within: Duration) -> bool {
        let all = async {
            while !self.is_empty() {
                self.next_exit().await;
            }
        };
        tokio::time::timeout(within, all).await.is_ok()
    }

    /// Sends SIGTERM to one process, if it is running.
    pub(super) fn interrupt(&self, role: Role) {
        self.running.get(&role).into_iter().for_each(|child| child.signal(Signal::TERM));
    }

    /// Sends SIGTERM to one process, and waits until it exits, `grace` has passed, or `hurry` resolves.
    pub(super) async fn terminate_first(
        &mut self,
        role: Role,
        grace: Duration,
        hurry: impl Future<Output = ()>,
    ) {
        self.interrupt(role);
        let exited = async {
            while self.has(role) {
                self.next_exit().await;
            }
        };
        tokio::select! {
            _ = tokio::time::timeout(grace, exited) => {}
            () = hurry => {}
        }
    }

    /// Sends SIGTERM to all processes. Kills those that remain after `grace` or when `hurry` resolves, and returns
    /// their names.
    pub(super) async fn terminate(
        &mut self,
        grace: Duration,
        hurry: impl Future<Output = ()>,
    ) -> Option<String> {
        self.running.values().for_each(|child| child.signal(Signal::TERM));
        tokio::select! {
            all_exited = self.wait_all(grace) => if all_exited { return None },
            () = hurry => {}
        }
        let names = self.names();
        self.kill().await;
        Some(names)
    }

    pub(super) async fn kill(&mut self) {
        self.running.values().for_each(|child| child.signal(Signal::KILL));
        self.wait_all(KILL_TIMEOUT).await;
    }
}

/// The log of the processes in this role.
pub(super) fn log_file(run_directory: &Path, role: Role) -> PathBuf {
    run_directory.join(LOGS).join(format!("{role}.log"))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use windlass_common::exit::Exit;
    use windlass_common::ids::{ServerId, WorkerId};

    use super::*;

    const FOREVER: Duration = Duration::from_secs(3600);
    const WORKER: Role = Role::Worker(WorkerId(3));

    fn program(file: &str, arguments: &[&str]) -> Program {
        let arguments = arguments.iter().map(Into::into).collect();
        Program { file: file.into(), arguments, ..Program::default() }
    }

    fn shell(script: &str) -> Program {
        program("/bin/sh", &["-c", script])
    }

    fn trapping_sigterm(action: &str) -> Program {
        shell(&format!("trap '{action}' TERM; echo ready; while :; do sleep 0.05; done"))
    }

    #[tokio::test]
    async fn output_is_appended_to_the_log() {
        let run = tempfile::tempdir().unwrap();
        let log = || std::fs::read_to_string(run.path().join("logs/worker-3.log")).unwrap();
        let mut children = Children::new(run.path()).unwrap();
        let script = "i=0; while [ $i -lt 50 ]; do echo line $i; i=$((i+1)); done; exit 3";
        assert_eq!(children.start(WORKER, &shell(script)).unwrap().await.unwrap(), "line 0");
        let exited = children.next_exit().await;
        assert_eq!(exited.message(), "worker 3 exited with code 3");
        assert_eq!(
            (exited.last_lines.len(), &*exited.last_lines[tail::LINES_MAX - 1]),
            (tail::LINES_MAX, "line 49")
        );
        assert!(children.is_empty());
        children.start(WORKER, &shell("echo again >&2")).unwrap();
        children.next_exit().await;
        assert!(log().starts_with("line 0\n") && log().ends_with("line 49\nagain\n"));
    }

    #[tokio::test]
    async fn a_process_that_ignores_sigterm_is_killed() {
        let run = tempfile::tempdir().unwrap();
        let mut children = Children::new(run.path()).unwrap();
        children.start(WORKER, &trapping_sigterm("")).unwrap().await.unwrap();
        assert_eq!(children.terminate(FOREVER, ready(())).await.as_deref(), Some("worker 3"));
        assert!(children.wait_all(Duration::from_secs(60)).await);
    }

    #[tokio::test]
    async fn one_process_can_be_terminated_before_the_others() {
        let run = tempfile::tempdir().unwrap();
        let mut children = Children::new(run.path()).unwrap();
        let server = Role::Server(ServerId(0));
        for (role, action) in [(server, "sleep 0.3; exit 7"), (WORKER, "exit 0")] {
            children.start(role, &trapping_sigterm(action)).unwrap().await.unwrap();
        }
        children.terminate_first(server, FOREVER, pending()).await;
        assert_eq!(children.names(), "worker 3");
        children.terminate_first(server, FOREVER, pending()).await;
        assert_eq!(children.terminate(FOREVER, pending()).await, None);
    }

    #[tokio::test]
    async fn standard_input_closes_when_the_launcher_lets_go() {
        let run = tempfile::tempdir().unwrap();
        let mut children = Children::new(run.path()).unwrap();
        children.start(WORKER, &shell("echo ready; cat; echo closed")).unwrap().await.unwrap();
        assert!(!children.wait_all(Duration::from_millis(100)).await);
        children.running.clear();
        assert_eq!(children.next_exit().await.last_lines, ["ready", "closed"]);
    }

    #[tokio::test]
    async fn a_missing_program_is_named() {
        let run = tempfile::tempdir().unwrap();
        let failure =
            Children::new(run.path()).unwrap().start(WORKER, &program("/no/such/program", &[])).unwrap_err();
        assert_eq!(failure.exit, Exit::System);
        assert!(failure.message().starts_with("could not start worker 3 (/no/such/program)"));
    }
}
