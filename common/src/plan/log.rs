//! Configures how much of a run's log is retained.

use serde::{Deserialize, Serialize};

/// The retention policy for push records in a run's log. All other records are always retained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogRetention {
    /// Retains the most recent 100 MB.
    #[default]
    Newest,
    /// Retains all push records, so that the final model can be recomputed from them.
    All,
}
