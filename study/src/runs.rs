//! Names the runs of a study and their directories, at the server and at the sites alike.

use std::path::{Path, PathBuf};

/// The run that the organizer has not named.
pub const DEFAULT_RUN: &str = "default";

/// The directory of a run, within that of a study or of a site. The default run uses that directory itself.
pub fn run_directory(root: &Path, run: &str) -> PathBuf {
    if run == DEFAULT_RUN { root.to_owned() } else { root.join("runs").join(run) }
}
