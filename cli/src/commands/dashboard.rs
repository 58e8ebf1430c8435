//! Implements `windlass dashboard`.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome, print, shell};
use windlass_runs::run_dir::RUNS;

use crate::args::DashboardFlags;
use crate::dashboard;
use crate::launcher::signals::Interrupts;
use crate::ui::format::pluralize;

/// Serves the dashboard until interrupted, or exports TensorBoard files or a trace and returns.
///
/// # Errors
/// If the directory does not exist, the address cannot be bound, or an export fails.
pub(crate) async fn run(flags: DashboardFlags) -> Outcome<()> {
    if flags.path.is_file()
        && !flags.export
        && flags.trace.is_none()
        && flags.path.extension().is_some_and(|is| is == "invite")
    {
        return view(flags).await;
    }
    let root = flags.path;
    // The default directory may not exist yet, because the first run creates it.
    if !root.is_dir() && (root != Path::new(RUNS) || root.exists()) {
        return Err(Failure::usage(format!("{} is not a directory", root.display()))
            .with_hint("pass a run directory, or a directory that contains runs, such as `runs`"));
    }
    if flags.export {
        let written = dashboard::export_tensorboard(&root)?;
        return print(&format!("wrote {}\n", pluralize(written, "missing TensorBoard event file")));
    }
    if let Some(file) = flags.trace {
        let shown = shell::path(&file);
        let writing = tokio::task::spawn_blocking(move || dashboard::export_trace(&root, &file));
        let run = shell::path(&writing.await.or_exit(Exit::System)??);
        return print(&format!("wrote the latest steps of {run} to {shown}; open the file in Perfetto\n"));
    }
    let mut interrupts = Interrupts::listen()?;
    let url = dashboard::begin(&root, flags.listen, flags.token).await?;
    print(&format!("{url}\n"))?;
    interrupts.next().await;
    Ok(())
}

/// Shows a remote study with a viewer's invitation.
async fn view(flags: DashboardFlags) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let viewing = async {
        let viewer = dashboard::Viewer::connect(&flags.path).await?;
        print(&format!("{}\n", dashboard::begin(&viewer.directory(), flags.listen, flags.token).await?))?;
        viewer.follow().await
    };
    // Ctrl-C is the usual way to stop viewing.
    interrupts.race(viewing).await.unwrap_or(Ok(()))
}
