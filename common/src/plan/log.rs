//! Says how much of a run's log stays.

use serde::{Deserialize, Serialize};

/// Which lines about pushes stay in the log of a run. All other lines always do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogRetention {
    /// The newest 100 MB.
    #[default]
    Newest,
    /// All of them: the result can be computed again from them.
    All,
}

impl LogRetention {
    pub(super) fn is_newest(&self) -> bool {
        *self == Self::Newest
    }
}
