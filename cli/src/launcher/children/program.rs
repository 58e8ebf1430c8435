//! Describes a process before its start and after its exit.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

use rustix::process::Signal;
use windlass_hosts::{RemoteHost, SignalScope};
use windlass_runs::run_dir::transcript::Transcript;
use windlass_transport::Role;

/// A program with its arguments.
#[derive(Clone, Debug, Default)]
pub(crate) struct Program {
    pub(crate) file: PathBuf,
    pub(crate) arguments: Vec<OsString>,
    /// Variables to set in addition to the launcher's own.
    pub(crate) environment: Vec<(OsString, OsString)>,
    /// Whether its output goes to the terminal as well as to its log.
    pub(crate) echoes_output: bool,
    /// Where its lines are also stored with their times.
    pub(crate) transcript: Option<Transcript>,
    /// The host that it runs on, if not this one.
    pub(crate) host: Option<RemoteHost>,
    /// The name of this host, if it is one of several.
    pub(crate) own_host: Option<String>,
    /// The socket on which the launcher waits for a script.
    pub(crate) socket: Option<PathBuf>,
    pub(crate) signal_scope: SignalScope,
    /// How far its priority is below the launcher's, as for `nice`.
    pub(crate) niceness: i32,
    /// Whether it is a script that has run before in this role.
    pub(crate) is_restart: bool,
}

/// The exit of a process.
#[derive(Debug)]
pub(crate) struct Exited {
    pub(crate) role: Role,
    /// The name of its host, with `--hosts`.
    pub(crate) host: Option<String>,
    pub(crate) pid: u32,
    pub(crate) status: ExitStatus,
    /// The end of its log, unless that has already been echoed.
    pub(crate) last_lines: Vec<String>,
}

impl Exited {
    /// How the process ended, such as "exited with code 3".
    pub(crate) fn how(&self) -> String {
        describe_exit(self.status)
    }

    /// Whether a signal ended the process. Shells report signals as codes from 128.
    pub(crate) fn was_killed(&self) -> bool {
        self.status.code().is_none_or(|code| code >= 128)
    }

    /// Which process ended, and how.
    pub(crate) fn message(&self) -> String {
        let host = self.host.as_ref().map(|host| format!(" on {host}")).unwrap_or_default();
        format!("{}{host} {}", name_of(self.role), self.how())
    }
}

/// Completes a sentence about a process that has ended with this status.
pub(crate) fn describe_exit(status: ExitStatus) -> String {
    let names = [
        (Signal::HUP, "SIGHUP"),
        (Signal::INT, "SIGINT"),
        (Signal::ILL, "SIGILL"),
        (Signal::ABORT, "SIGABRT"),
        (Signal::BUS, "SIGBUS"),
        (Signal::FPE, "SIGFPE"),
        (Signal::KILL, "SIGKILL"),
        (Signal::SEGV, "SIGSEGV"),
        (Signal::TERM, "SIGTERM"),
    ];
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(number)) => match names.iter().find(|(signal, _)| signal.as_raw() == number) {
            Some((_, name)) => format!("was killed by signal {number} ({name})"),
            None => format!("was killed by signal {number}"),
        },
        (None, None) => "exited".to_owned(),
    }
}

/// The name of a process in messages.
pub(crate) fn name_of(role: Role) -> String {
    match role {
        Role::Server(id) => id.to_string(),
        Role::Worker(id) => id.to_string(),
        Role::Observer => "the script's evaluator".to_owned(),
        Role::Invite(_) | Role::Viewer(_) => role.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::ServerId;

    use super::*;

    #[test]
    fn exit_codes_and_signals_are_described() {
        let message = |raw| {
            let (role, status) = (Role::Server(ServerId(0)), ExitStatus::from_raw(raw));
            Exited { role, host: None, pid: 1, status, last_lines: Vec::new() }.message()
        };
        assert_eq!(message(5 << 8), "server 0 exited with code 5");
        assert_eq!(message(9), "server 0 was killed by signal 9 (SIGKILL)");
        assert_eq!(message(40), "server 0 was killed by signal 40");
    }
}
