//! Saves data that has come through a pipe in the run directory, where workers and later commands can read it.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_process::{OrExit, Outcome, remark};
use windlass_runs::evaluation::dataset;
use windlass_worker::data::{is_pipe, save_pipe};

/// Replaces each pipe in the plan with a file that has its contents.
///
/// # Errors
/// If the file cannot be written.
pub(super) fn save(plan: &mut Plan, directory: &Path) -> Outcome<()> {
    replace(&mut plan.data.path, &directory.join("piped-data"))?;
    dataset::test_path_mut(plan).map_or(Ok(()), |path| replace(path, &directory.join("piped-test-data")))
}

fn replace(path: &mut String, file: &Path) -> Outcome<()> {
    if is_pipe(Path::new(path)) {
        save_pipe(Path::new(path), file)
            .or_fail(Exit::System, format!("could not write {}", file.display()))?;
        remark(&format!("note: {path} can be read only once, so it is saved as {}", file.display()));
        *path = file.to_string_lossy().into_owned();
    }
    Ok(())
}
