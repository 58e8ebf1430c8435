//! Lets the processes of a node tell their launcher what only they learn from the network.
//!
//! A rank of `windlass join` has no connection of its own to the coordinator. It names a directory in an environment
//! variable, and each notice is a file in that directory.

use std::fs;
use std::path::Path;

/// The variable that names the directory. Without it, notices are dropped.
pub const DIRECTORY_VARIABLE: &str = "WINDLASS_NOTICES";
/// The plan that the worker has received.
pub const PLAN: &str = "plan.toml";
/// Exists once the run has reached its target.
pub const TARGET_REACHED: &str = "target-reached";
/// The prefix of notices that hold the address of a server which does not answer.
pub const UNANSWERED_PREFIX: &str = "unanswered-";

/// Leaves a notice, in place of an earlier one with this name.
pub fn post(name: &str, text: &str) {
    let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) else { return };
    let directory = Path::new(&directory);
    let partial = directory.join(format!(".{name}.{}", std::process::id()));
    if let Err(error) = fs::write(&partial, text).and_then(|()| fs::rename(&partial, directory.join(name))) {
        tracing::debug!(%error, name, "could not leave a notice for the launcher");
    }
}
