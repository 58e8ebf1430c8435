//! Defines the exit codes that all programs share, so that scripts can distinguish failures.

// The types that the archive macros derive cannot have docs or Debug.
#![allow(missing_docs, missing_debug_implementations)]

/// The exit code of a failed program. Success is 0, and 101 is a bug in the program itself, which is reported
/// with its location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// A flag is invalid, or flags conflict with each other.
    Usage = 2,
    /// A data, plan, identity or model file is missing, corrupt or mismatched.
    Input = 3,
    /// An address cannot be bound or a process cannot be reached.
    Network = 4,
    /// The run could not continue, because a process was lost, was rejected or never joined.
    Run = 5,
    /// A local system error occurred, such as a full disk or a process that could not be started.
    System = 6,
    /// The run failed, and a retry would fail in the same way. Only `windlass join` exits with this code.
    Repeats = 7,
    /// The program was interrupted by Ctrl-C or SIGTERM.
    Interrupted = 130,
}

impl Exit {
    /// Returns the numeric exit code.
    pub fn code(self) -> u8 {
        self as u8
    }
}

/// The kinds of failure that programs handle specially, independent of the error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// The loss became NaN or infinite.
    Diverged,
    /// The run was stopped at its time limit.
    TimedOut,
    /// A script broke a condition of overlap that the launcher had asked for. It can run without that.
    CannotOverlap,
}

/// The description of the exit codes in `--help`.
pub const HELP: &str = "Exit codes: 0 success; 2 invalid arguments; 3 missing, corrupt or mismatched file; 4 cannot bind or \
     reach an address; 5 the run failed; 6 system error (disk, process); 130 interrupted.";
