//! Decides what the exit of a process means for its run.

use std::process::ExitStatus;

use windlass_common::exit::Exit;
use windlass_transport::Role;

use crate::launcher::script::has_raised;

/// What the exit of a process means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExitPolicy {
    /// The exit was expected.
    Fine,
    /// The exit is worth a remark only: the run does not need the process any more.
    Remark,
    /// The run is complete.
    Complete,
    /// The process is restarted.
    Restart,
    /// The coordinator may have told the process why, or the process may have lost the coordinator. A moment
    /// later it is clear which, so the exit is looked at again then.
    Wait,
    /// The run cannot go on.
    Fatal(Exit),
}

/// What is known of the run when a process exits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    /// The run is complete.
    pub(super) is_over: bool,
    /// The worker has left in good order.
    pub(super) has_left: bool,
    /// The coordinator has had time to report what it knows.
    pub(super) has_waited: bool,
    /// Workers run a script of the user's. What it has failed by, it would fail by again.
    pub(super) is_script: bool,
    /// The run can go on from checkpoints or replicas without the state of a server.
    pub(super) survives: bool,
}

/// Decides what the exit of the process in this role means.
pub(super) fn on_exit(role: Role, status: ExitStatus, known: Known) -> ExitPolicy {
    let is = |exit: Exit| status.code() == Some(i32::from(exit.code()));
    let has_raised = known.is_script && matches!(role, Role::Worker(_)) && has_raised(status);
    let may_be_told_why = has_raised || is(Exit::Run) || is(Exit::Network) || is(Exit::Interrupted);
    match role {
        Role::Server(id) if id.0 == 0 && status.success() => ExitPolicy::Complete,
        _ if status.success() => ExitPolicy::Fine,
        _ if known.is_over || known.has_left => ExitPolicy::Remark,
        _ if may_be_told_why && !known.has_waited => ExitPolicy::Wait,
        _ if has_raised => ExitPolicy::Fatal(Exit::Run),
        Role::Observer => ExitPolicy::Fatal(Exit::Run),
        Role::Server(_) if !known.survives => ExitPolicy::Fatal(Exit::Run),
        // These exit codes of server 0 mean that the coordinator has ended the run.
        Role::Server(id) if id.0 == 0 && (is(Exit::Run) || is(Exit::Interrupted)) => {
            ExitPolicy::Fatal(Exit::Run)
        }
        // A restarted process would refuse the same flags or files again.
        _ if is(Exit::Usage) => ExitPolicy::Fatal(Exit::Usage),
        _ if is(Exit::Input) => ExitPolicy::Fatal(Exit::Input),
        _ => ExitPolicy::Restart,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use windlass_common::ids::{ServerId, WorkerId};

    use super::*;

    const KNOWN: Known =
        Known { is_over: false, has_left: false, has_waited: false, is_script: false, survives: false };
    const FIRST: Role = Role::Server(ServerId(0));
    const SERVER: Role = Role::Server(ServerId(1));
    const WORKER: Role = Role::Worker(WorkerId(0));

    fn of(role: Role, status: i32, known: Known) -> ExitPolicy {
        // In a raw status a signal is a number below 128, and an exit code is shifted by 8 bits.
        on_exit(role, ExitStatus::from_raw(status), known)
    }

    fn code(code: i32) -> i32 {
        code << 8
    }

    #[test]
    fn a_worker_that_dies_is_started_again_unless_it_would_say_the_same() {
        assert_eq!(of(WORKER, 9, KNOWN), ExitPolicy::Restart);
        assert_eq!(of(WORKER, code(101), KNOWN), ExitPolicy::Restart);
        assert_eq!(of(WORKER, code(2), KNOWN), ExitPolicy::Fatal(Exit::Usage));
        assert_eq!(of(WORKER, code(3), KNOWN), ExitPolicy::Fatal(Exit::Input));
        assert_eq!(of(WORKER, 0, KNOWN), ExitPolicy::Fine);
    }

    #[test]
    fn a_script_that_has_raised_ends_the_run_and_one_that_was_killed_does_not() {
        let script = Known { is_script: true, ..KNOWN };
        let waited = Known { has_waited: true, ..script };
        for status in [code(1), code(2), code(17)] {
            assert_eq!(of(WORKER, status, script), ExitPolicy::Wait);
            assert_eq!(of(WORKER, status, waited), ExitPolicy::Fatal(Exit::Run));
        }
        for status in [9, 15, code(137)] {
            assert_eq!(of(WORKER, status, script), ExitPolicy::Restart);
        }
    }

    #[test]
    fn whoever_was_told_to_go_is_not_blamed() {
        for status in [code(4), code(5), code(130)] {
            assert_eq!(of(WORKER, status, KNOWN), ExitPolicy::Wait);
            assert_eq!(of(SERVER, status, KNOWN), ExitPolicy::Wait);
            assert_eq!(of(WORKER, status, Known { has_waited: true, ..KNOWN }), ExitPolicy::Restart);
            assert_eq!(of(FIRST, status, Known { has_waited: true, ..KNOWN }), ExitPolicy::Fatal(Exit::Run));
        }
    }

    #[test]
    fn with_checkpoints_a_server_is_started_again_unless_it_would_say_the_same() {
        let known = Known { survives: true, ..KNOWN };
        let waited = Known { has_waited: true, ..known };
        for role in [FIRST, SERVER] {
            for status in [9, 15, code(6), code(101)] {
                assert_eq!(of(role, status, known), ExitPolicy::Restart);
            }
            assert_eq!(of(role, code(2), known), ExitPolicy::Fatal(Exit::Usage));
            assert_eq!(of(role, code(3), known), ExitPolicy::Fatal(Exit::Input));
            assert_eq!(of(role, code(4), known), ExitPolicy::Wait);
            assert_eq!(of(role, code(4), waited), ExitPolicy::Restart);
            assert_eq!(of(role, 9, Known { is_over: true, ..known }), ExitPolicy::Remark);
        }
        // For another server the code means that it has lost the coordinator, for server 0 that it has ended
        // the run.
        assert_eq!(of(SERVER, code(5), waited), ExitPolicy::Restart);
        assert_eq!(of(FIRST, code(5), waited), ExitPolicy::Fatal(Exit::Run));
        assert_eq!(of(FIRST, 0, known), ExitPolicy::Complete);
    }

    #[test]
    fn without_checkpoints_a_server_cannot_be_replaced() {
        for status in [9, 15, code(101), code(3)] {
            assert_eq!(of(SERVER, status, KNOWN), ExitPolicy::Fatal(Exit::Run));
            assert_eq!(of(FIRST, status, KNOWN), ExitPolicy::Fatal(Exit::Run));
        }
        assert_eq!(of(FIRST, 0, KNOWN), ExitPolicy::Complete);
        assert_eq!(of(SERVER, 0, KNOWN), ExitPolicy::Fine);
    }

    #[test]
    fn a_run_that_is_complete_needs_nobody() {
        let over = Known { is_over: true, ..KNOWN };
        for status in [9, code(5), code(101)] {
            assert_eq!(of(WORKER, status, over), ExitPolicy::Remark);
            assert_eq!(of(SERVER, status, over), ExitPolicy::Remark);
            assert_eq!(of(WORKER, status, Known { has_left: true, ..KNOWN }), ExitPolicy::Remark);
        }
    }
}
