//! Shows runs in a browser: those of a folder, while they train and afterwards. It only looks.

mod access;
mod export;
mod files;
mod feed;
mod log;
mod metrics;
mod processes;
mod rounds;
mod routes;
mod registry;
mod trace;
mod reader;

use std::net::SocketAddr;
use std::path::Path;

use windlass_common::exit::Exit;

use crate::args::DashboardFlags;
use crate::error::{Failure, OrExit, Outcome};
use crate::launcher::signals::Interrupts;
use crate::run_dir::RUNS;
use access::Access;
use registry::Site;

/// Runs `windlass dashboard`, until it is interrupted.
///
/// # Errors
/// If there is no such folder, or the address cannot be listened at.
pub(crate) async fn run(flags: DashboardFlags) -> Outcome<()> {
    let root = flags.path;
    // The usual folder may be about to be made.
    if !root.is_dir() && (root != Path::new(RUNS) || root.exists()) {
        return Err(Failure::usage(format!(
            "{} is no folder of runs; windlass train makes runs/",
            root.display()
        )));
    }
    if flags.export {
        let written = export::export(&registry::directories(&root))?;
        return crate::ui::print(&format!("{written} event files were missing and are written\n"));
    }
    if let Some(file) = flags.trace {
        let writing = tokio::task::spawn_blocking(move || trace::write(&root, &file));
        return writing.await.or_exit(Exit::System)?;
    }
    let mut interrupts = Interrupts::listen()?;
    let address = begin(&root, flags.listen, flags.token).await?;
    crate::ui::print(&format!("{address}\n"))?;
    interrupts.next().await;
    Ok(())
}

/// Begins to show the runs of this folder, or the run in it, and returns the address of the page.
///
/// # Errors
/// If the address cannot be listened at, or needs a token.
pub(crate) async fn begin(root: &Path, listen: SocketAddr, token: Option<String>) -> Outcome<String> {
    let access = Access::new(listen, token)?;
    let listener = tokio::net::TcpListener::bind(listen).await;
    let listener =
        listener.or_fail(Exit::Network, format!("could not listen at {listen} (--listen names another)"))?;
    let address = format!("http://{}/{}", listener.local_addr().or_exit(Exit::System)?, access.query());
    let pages = routes::router(Site::new(root), access);
    tokio::spawn(async move {
        if let Err(error) = axum::serve(listener, pages).await {
            tracing::error!(%error, "the dashboard has ended");
        }
    });
    Ok(address)
}
