//! Serves a read-only web dashboard of live and finished runs.

mod access;
mod export;
mod feed;
mod files;
mod metrics;
mod mirror;
mod processes;
mod reader;
mod registry;
mod routes;
mod sites;
mod trace;
mod viewer;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use windlass_common::exit::Exit;
use windlass_process::{OrExit, Outcome, remark};

use access::Access;
pub(crate) use export::export_tensorboard;
use registry::RunRegistry;
pub(crate) use sites::state as site_state;
pub(crate) use trace::export_trace;
pub(crate) use viewer::Viewer;

/// Serves `root` on a free local port alongside a run, and prints the URL.
///
/// # Errors
/// As [`begin`].
pub(crate) async fn begin_locally(root: &Path) -> Outcome<()> {
    let url = begin(root, (Ipv4Addr::LOCALHOST, 0).into(), None).await?;
    remark(&format!("dashboard: {url}"));
    Ok(())
}

/// Starts serving `root`, a run directory or a directory of runs, in the background. Returns the URL to open.
///
/// # Errors
/// If the address cannot be bound, or requires a token and none is given.
pub(crate) async fn begin(root: &Path, listen: SocketAddr, token: Option<String>) -> Outcome<String> {
    let access = Access::new(listen, token)?;
    let listener = tokio::net::TcpListener::bind(listen)
        .await
        .or_fail(Exit::Network, format!("could not listen on {listen}"))
        .map_err(|failure| {
            failure.with_hint("choose another address with `--listen`; port 0 picks a free port")
        })?;
    let url = format!("http://{}/{}", listener.local_addr().or_exit(Exit::System)?, access.query());
    let router = routes::router(RunRegistry::new(root), access);
    tokio::spawn(async move {
        if let Err(error) = axum::serve(listener, router).await {
            tracing::error!(%error, "the dashboard stopped");
        }
    });
    Ok(url)
}
