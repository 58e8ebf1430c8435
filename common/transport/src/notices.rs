//! Lets the processes of a node pass information from the network to their launcher.
//!
//! A rank of `windlass join` has no direct connection to the coordinator. It therefore specifies a directory
//! in an environment variable, and its processes write each notice as a file in that directory.

use std::fs;
use std::path::Path;

/// The environment variable that specifies the notice directory. If it is unset, notices are dropped.
pub const DIRECTORY_VARIABLE: &str = "WINDLASS_NOTICES";
/// The name of the notice that holds the plan that the worker received.
pub const PLAN: &str = "plan.toml";
/// The name of the notice that is posted once the run has reached its target.
pub const TARGET_REACHED: &str = "target-reached";
/// The name prefix of notices that hold the address of an unresponsive server.
pub const UNANSWERED_PREFIX: &str = "unanswered-";

/// Writes a notice, replacing any earlier one with the same name.
pub fn post(name: &str, text: &str) {
    let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) else { return };
    let directory = Path::new(&directory);
    let partial = directory.join(format!(".{name}.{}", std::process::id()));
    if let Err(error) = fs::write(&partial, text).and_then(|()| fs::rename(&partial, directory.join(name))) {
        tracing::debug!(%error, name, "could not leave a notice for the launcher");
    }
}
