//! Recognizes a run that was interrupted after its plan was written, but before its initial parameters were.
//!
//! Such a run cannot resume, and has nothing to lose. The same command may therefore start it again.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome};
use windlass_ps::CHECKPOINT_LOCATION_FILE;

use super::{CHECKPOINTS_DIRECTORY, DECISIONS_FILE, EVENTS_FILE, PLAN_FILE, write_whole};

const MARKER_FILE: &str = "starting";

/// Runs `write`, which writes the first files of a run. The start counts as aborted until that has succeeded.
pub fn guard<T>(run: &Path, write: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
    write_whole(run, MARKER_FILE, "")?;
    let written = write()?;
    remove(run, MARKER_FILE)?;
    Ok(written)
}

pub fn exists(run: &Path) -> bool {
    run.join(MARKER_FILE).exists() && !run.join(EVENTS_FILE).exists()
}

/// Removes what an aborted start has left, if there was one.
pub(super) fn discard(run: &Path) -> Outcome<()> {
    if !exists(run) {
        return Ok(());
    }
    // The directory may hold other files, such as the checkpoints that a script saves by itself.
    remove(run, &format!("{CHECKPOINTS_DIRECTORY}/{}", windlass_checkpoint::manifest_file(1)))?;
    let files = [CHECKPOINT_LOCATION_FILE, DECISIONS_FILE, PLAN_FILE, MARKER_FILE];
    files.into_iter().try_for_each(|name| remove(run, name))
}

fn remove(run: &Path, name: &str) -> Outcome<()> {
    let path = run.join(name);
    let removed = match fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| windlass_checkpoint::sync_parent(&path)),
    };
    removed.or_fail(Exit::System, format!("could not remove {}", path.display()))
}
