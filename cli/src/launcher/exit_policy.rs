//! Decides what the exit of a process means for its run.

use std::process::ExitStatus;

use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_transport::Role;

/// What to do about an exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExitAction {
    /// The exit was expected.
    Ignore,
    /// The process failed, but the run no longer needs it.
    Report,
    /// The run is complete.
    Complete,
    Restart,
    /// The script has asked for this restart, so it is no failure.
    RestartOnRequest,
    /// The process may only be reacting to another failure. Decide again once the coordinator has had time to
    /// report one.
    Wait,
    /// The run cannot continue on this node.
    Fail(Exit),
}

/// What the launcher knows when a process exits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExitContext {
    /// Workers run a user's script.
    pub(super) is_script: bool,
    /// The launcher is a rank other than 0, and so has no connection to the coordinator.
    pub(super) is_follower: bool,
    /// The run is complete.
    pub(super) is_over: bool,
    /// The run is saving its final checkpoint after an interrupt.
    pub(super) is_interrupted: bool,
    /// The script has asked to be restarted.
    pub(super) wants_restart: bool,
    /// The worker has left the run cleanly.
    pub(super) has_left: bool,
    /// This exit has already been through [`ExitAction::Wait`].
    pub(super) has_waited: bool,
    /// The run can recover a lost server from a checkpoint or a standby.
    pub(super) can_recover: bool,
}

/// Decides what to do about the exit of the process in this role.
pub(super) fn on_exit(role: Role, status: ExitStatus, context: ExitContext) -> ExitAction {
    let is_coordinator = role == Role::Server(ServerId(0));
    // Script errors are not retried, because they would recur. Shells report signals as codes from 128.
    let is_script_error =
        context.is_script && matches!(role, Role::Worker(_)) && matches!(status.code(), Some(1..128));
    let deliberate = [Exit::Usage, Exit::Input, Exit::Network, Exit::Run, Exit::Interrupted];
    let exit = deliberate.into_iter().find(|exit| status.code() == Some(exit.code().into()));
    let may_be_reaction =
        is_script_error || matches!(exit, Some(Exit::Run | Exit::Network | Exit::Interrupted));
    match (role, exit) {
        _ if context.wants_restart && (context.is_over || context.is_interrupted) => ExitAction::Ignore,
        _ if context.wants_restart => ExitAction::RestartOnRequest,
        _ if status.success() && is_coordinator => ExitAction::Complete,
        _ if status.success() => ExitAction::Ignore,
        _ if context.is_over || context.has_left => ExitAction::Report,
        _ if may_be_reaction && !context.has_waited && !context.is_follower => ExitAction::Wait,
        _ if is_script_error => ExitAction::Fail(Exit::Run),
        // The process has been told that the run is over, or has tried to reach the coordinator until its timeout.
        (_, Some(exit)) if context.is_follower => ExitAction::Fail(exit),
        (Role::Server(_), _) if !context.can_recover && !context.is_follower => ExitAction::Fail(Exit::Run),
        // The coordinator has ended the run.
        (_, Some(Exit::Run | Exit::Interrupted)) if is_coordinator => ExitAction::Fail(Exit::Run),
        // A restarted process would reject the same flags or files.
        (_, Some(exit @ (Exit::Usage | Exit::Input))) => ExitAction::Fail(exit),
        _ => ExitAction::Restart,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use windlass_common::ids::WorkerId;

    use super::ExitAction::*;
    use super::*;

    const COORDINATOR: Role = Role::Server(ServerId(0));
    const SERVER: Role = Role::Server(ServerId(1));
    const WORKER: Role = Role::Worker(WorkerId(0));
    const SIGKILL: i32 = 9;
    const SIGTERM: i32 = 15;

    /// In a raw status, a signal is a number below 128, and an exit code is shifted by 8 bits.
    fn code(code: i32) -> i32 {
        code << 8
    }

    fn action(role: Role, status: i32, context: ExitContext) -> ExitAction {
        on_exit(role, ExitStatus::from_raw(status), context)
    }

    fn plain() -> ExitContext {
        ExitContext::default()
    }

    #[test]
    fn a_worker_is_restarted_unless_it_would_fail_the_same_way() {
        let actions = [SIGKILL, code(101), code(2), code(3), 0].map(|status| action(WORKER, status, plain()));
        assert_eq!(actions, [Restart, Restart, Fail(Exit::Usage), Fail(Exit::Input), Ignore]);
    }

    #[test]
    fn a_script_error_ends_the_run_but_a_killed_script_is_restarted() {
        let script = ExitContext { is_script: true, ..plain() };
        for status in [code(1), code(2), code(17)] {
            assert_eq!(action(WORKER, status, script), Wait);
            assert_eq!(action(WORKER, status, ExitContext { has_waited: true, ..script }), Fail(Exit::Run));
            assert_eq!(action(WORKER, status, ExitContext { is_follower: true, ..script }), Fail(Exit::Run));
        }
        for status in [SIGKILL, SIGTERM, code(137)] {
            assert_eq!(action(WORKER, status, script), Restart);
        }
    }

    #[test]
    fn a_script_that_asks_is_restarted_unless_the_run_is_ending() {
        let asking = ExitContext { is_script: true, wants_restart: true, ..plain() };
        for status in [SIGKILL, code(1), code(137), 0] {
            for context in [
                asking,
                ExitContext { is_follower: true, ..asking },
                ExitContext { has_left: true, ..asking },
            ] {
                assert_eq!(action(WORKER, status, context), RestartOnRequest);
            }
            for context in
                [ExitContext { is_over: true, ..asking }, ExitContext { is_interrupted: true, ..asking }]
            {
                assert_eq!(action(WORKER, status, context), Ignore);
            }
        }
    }

    #[test]
    fn a_process_that_may_have_been_told_to_stop_is_not_blamed_at_once() {
        let waited = ExitContext { has_waited: true, ..plain() };
        for status in [code(4), code(5), code(130)] {
            assert_eq!([WORKER, SERVER].map(|role| action(role, status, plain())), [Wait, Wait]);
            assert_eq!(
                [WORKER, COORDINATOR].map(|role| action(role, status, waited)),
                [Restart, Fail(Exit::Run)]
            );
        }
    }

    #[test]
    fn a_server_is_restarted_only_if_the_run_can_recover() {
        let recoverable = ExitContext { can_recover: true, ..plain() };
        let waited = ExitContext { has_waited: true, ..recoverable };
        for role in [COORDINATOR, SERVER] {
            for status in [SIGKILL, SIGTERM, code(6), code(101)] {
                assert_eq!(
                    (action(role, status, recoverable), action(role, status, plain())),
                    (Restart, Fail(Exit::Run))
                );
            }
            assert_eq!(action(role, code(2), recoverable), Fail(Exit::Usage));
            assert_eq!(action(role, code(3), recoverable), Fail(Exit::Input));
            assert_eq!((action(role, code(4), recoverable), action(role, code(4), waited)), (Wait, Restart));
        }
        // From another server, code 5 means that it lost the coordinator.
        assert_eq!(
            [SERVER, COORDINATOR].map(|role| action(role, code(5), waited)),
            [Restart, Fail(Exit::Run)]
        );
        assert_eq!([SERVER, COORDINATOR].map(|role| action(role, 0, plain())), [Ignore, Complete]);
    }

    #[test]
    fn failures_after_the_end_are_only_reported() {
        let over = ExitContext { is_over: true, ..plain() };
        for status in [SIGKILL, code(5), code(101)] {
            assert_eq!([WORKER, SERVER].map(|role| action(role, status, over)), [Report, Report]);
            assert_eq!(action(WORKER, status, ExitContext { has_left: true, ..plain() }), Report);
        }
    }

    #[test]
    fn a_follower_restarts_crashes_and_passes_on_deliberate_exits() {
        let follower = ExitContext { is_follower: true, ..plain() };
        for role in [SERVER, WORKER] {
            for status in [SIGKILL, SIGTERM, code(101), code(6), code(1)] {
                assert_eq!(action(role, status, follower), Restart, "{status}");
            }
            for exit in [Exit::Usage, Exit::Input, Exit::Network, Exit::Run, Exit::Interrupted] {
                assert_eq!(action(role, code(exit.code().into()), follower), Fail(exit));
            }
        }
    }
}
