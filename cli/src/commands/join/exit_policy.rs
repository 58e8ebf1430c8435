//! Decides what the end of a process means for a machine that has joined a run.

use std::process::ExitStatus;

use windlass_common::exit::Exit;

use crate::launcher::script::has_raised;

/// What the end of a process means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExitPolicy {
    /// It has done its part.
    Done,
    /// It has died, and is restarted.
    Restart,
    /// This machine can do no more for the run, and ends with this code.
    End(Exit),
}

/// Decides what the end of a process with this status means.
///
/// A process that ends by itself has tried all that it can: it has looked for the coordinator until its
/// deadline, or the coordinator has told it that the run has ended. What a script has failed by, it would fail by
/// again.
pub(super) fn on_exit(status: ExitStatus, is_script: bool) -> ExitPolicy {
    let said = [Exit::Usage, Exit::Input, Exit::Network, Exit::Run, Exit::Interrupted];
    let is = |exit: &Exit| status.code() == Some(i32::from(exit.code()));
    match said.into_iter().find(is) {
        _ if status.success() => ExitPolicy::Done,
        _ if is_script && has_raised(status) => ExitPolicy::End(Exit::Run),
        Some(exit) => ExitPolicy::End(exit),
        None => ExitPolicy::Restart,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn who_has_died_is_restarted_and_who_gives_up_is_believed() {
        let of = |raw| on_exit(ExitStatus::from_raw(raw), false);
        assert_eq!(of(0), ExitPolicy::Done);
        // In a raw status a signal is a number below 128, and an exit code is shifted by 8 bits.
        for died in [9, 11, 15, 101 << 8, 6 << 8, 1 << 8] {
            assert_eq!(of(died), ExitPolicy::Restart, "{died}");
        }
        for exit in [Exit::Usage, Exit::Input, Exit::Network, Exit::Run, Exit::Interrupted] {
            assert_eq!(of(i32::from(exit.code()) << 8), ExitPolicy::End(exit));
        }
        let of_script = |raw| on_exit(ExitStatus::from_raw(raw), true);
        assert_eq!([1 << 8, 17 << 8].map(of_script), [ExitPolicy::End(Exit::Run); 2]);
        assert_eq!([9, 137 << 8].map(of_script), [ExitPolicy::Restart; 2]);
    }
}
