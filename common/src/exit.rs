//! Names the exit codes that all programs share, so that scripts can tell failures apart.

// The types that the archive macros derive cannot have docs or Debug.
#![allow(missing_docs, missing_debug_implementations)]

/// Why a program failed. Success is 0; 101 is a fault of the program itself, with a report of where.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// A flag is wrong or flags contradict each other.
    Usage = 2,
    /// A file is missing, damaged or does not fit: data, plan, identity, model.
    Input = 3,
    /// An address cannot be bound or a process cannot be reached.
    Network = 4,
    /// The run could not go on: a process was lost, refused or did not come.
    Run = 5,
    /// Something on this machine failed: a full disk, a process that cannot be started.
    System = 6,
    /// The run could not go on, and would fail again in the same way. Only `windlass join` ends with it.
    Repeats = 7,
    /// Ended by Ctrl-C or SIGTERM.
    Interrupted = 130,
}

impl Exit {
    /// The number that the shell sees.
    pub fn code(self) -> u8 {
        self as u8
    }
}

/// The failures that programs treat differently from the rest, whatever their message says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// The loss became NaN or infinite.
    Diverged,
    /// The run was stopped at its time limit.
    TimedOut,
}

/// The text for `--help`: every code with its meaning.
pub const HELP: &str = "Exit codes: 0 success; 2 invalid arguments; 3 missing, corrupt or mismatched file; 4 cannot bind or \
     reach an address; 5 the run failed; 6 system error (disk, process); 130 interrupted.";
