//! Starts a server and serves until the run ends.
//!
//! `serve` binds the endpoint described by `ServerOptions` and runs the main loop for its `ServerRole`. The
//! role must match the identity: server 0 is always the coordinator, and every other server joins it.

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use windlass_common::exit::Exit;
use windlass_common::ids::{RunId, ServerId};
use windlass_common::plan::Plan;
use windlass_common::wire::StopReason;
use windlass_process::{Failure, OrExit};
use windlass_transport::{CongestionControl, Endpoint, Identity, Limits, Role};

use crate::aggregator::AggregatorThread;
use crate::connections::flow_control::limits;
use crate::run::coordinator_server::{self, CoordinatorOptions};
use crate::run::local_shards::LocalShards;
use crate::run::process::ProcessState;
use crate::run::shard_server::{self, ShardServer};
use crate::runtime::{InterruptSignal, PEER_IDLE_TIMEOUT, SHUTDOWN_TIMEOUT};
use crate::shard::update_pool::UpdatePool;

/// The configuration of a server process.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The server's credentials, which determine its server ID.
    pub identity: Identity,
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The address at which peers reach this server, if it differs from the one that the server connects
    /// from.
    pub advertise: Option<String>,
    /// Whether the server runs the coordinator or joins it.
    pub role: ServerRole,
    /// How long to keep trying to connect to the coordinator.
    pub connect_timeout: Duration,
    /// The number of threads that the shards share for updating large slices. With 1, each shard updates on
    /// its own thread.
    pub apply_threads: usize,
}

/// The role of a server in the run.
#[derive(Clone, Debug)]
pub enum ServerRole {
    /// Server 0, which also runs the coordinator.
    Coordinator {
        /// The run's plan.
        plan: Box<Plan>,
        /// The directory for the run's logs and results.
        run_directory: PathBuf,
        /// Whether to resume the run in `run_directory`.
        resume: bool,
        /// The checkpoint location, if it is not in the run directory: either a directory that every server
        /// can reach, or an object store.
        checkpoints: Option<String>,
        /// The aggregator that the plan calls for, if any.
        aggregator: Option<AggregatorThread>,
    },
    /// Any other server, which joins the coordinator at this address.
    Shards {
        /// The coordinator's address, as `host:port`.
        coordinator: String,
    },
}

/// Runs a server until the run ends.
///
/// The coordinator waits for other processes up to the plan's timeouts. Every other server waits at most
/// [`PEER_IDLE_TIMEOUT`] for the coordinator's next message. `ready` is called with the bound address once
/// the server is listening. When `interrupted` resolves, the run shuts down gracefully.
///
/// # Errors
/// If the run cannot start or continue. The error includes the exit code.
pub async fn serve(
    options: ServerOptions,
    ready: impl FnOnce(SocketAddr),
    interrupted: impl Future<Output = ()> + Send,
) -> Result<(), Failure> {
    serve_with_idle_timeout(options, PEER_IDLE_TIMEOUT, ready, interrupted).await
}

/// Like [`serve`], but with a custom timeout for silent peers.
///
/// # Errors
/// The same as for [`serve`].
pub async fn serve_with_idle_timeout(
    mut options: ServerOptions,
    idle_timeout: Duration,
    ready: impl FnOnce(SocketAddr),
    interrupted: impl Future<Output = ()> + Send,
) -> Result<(), Failure> {
    let congestion_control = CongestionControl::from_environment().or_exit(Exit::Usage)?;
    let limits = Limits { congestion_control, ..limits() };
    let endpoint = Endpoint::bind(options.listen, &options.identity, &limits).or_exit(Exit::Network)?;
    let address = endpoint.local_address().or_exit(Exit::Network)?;
    if let Some(host) = options.advertise.as_deref().and_then(|advertised| advertised.strip_suffix(":0")) {
        options.advertise = Some(format!("{host}:{}", address.port()));
    }
    ready(address);
    serve_on_endpoint(endpoint, address, options, idle_timeout, Box::pin(interrupted)).await
}

/// The non-generic part of `serve`. The future is boxed so that it is compiled once, rather than again in
/// each calling program.
fn serve_on_endpoint<'a>(
    endpoint: Endpoint,
    address: SocketAddr,
    options: ServerOptions,
    idle_timeout: Duration,
    interrupted: InterruptSignal<'a>,
) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + Send + 'a>> {
    Box::pin(async move {
        if let Some(advertised) =
            options.advertise.as_deref().filter(|advertised| is_wildcard_address(advertised))
        {
            let reason = anyhow::anyhow!(
                "`--advertise {advertised}` is a wildcard address; hint: use the address at which other nodes \
                 reach this one"
            );
            return Err(reason).or_exit(Exit::Usage);
        }
        let is_interrupted = AtomicBool::new(false);
        let interrupted: InterruptSignal<'_> = Box::pin(async {
            interrupted.await;
            is_interrupted.store(true, Ordering::Relaxed);
        });
        let update_pool = match options.apply_threads {
            0 | 1 => None,
            threads => Some(Arc::new(UpdatePool::new(threads).or_exit(Exit::System)?)),
        };
        let process =
            |id| ProcessState::new(&endpoint, LocalShards::new(id, update_pool), idle_timeout, interrupted);
        let stop = match (options.identity.role(), options.role) {
            (
                Role::Server(ServerId(0)),
                ServerRole::Coordinator { plan, run_directory, resume, checkpoints, aggregator },
            ) => {
                let run_directory = &run_directory;
                let coordinator = CoordinatorOptions {
                    plan: *plan,
                    run_directory,
                    resume,
                    checkpoints,
                    aggregator,
                    advertise: options.advertise.unwrap_or_default(),
                };
                coordinator_server::run_coordinator(process(ServerId(0)), coordinator, None).await?
            }
            (Role::Server(id), ServerRole::Shards { coordinator }) if id != ServerId(0) => {
                let server = ShardServer {
                    process: process(id),
                    id,
                    run: RunId::default(),
                    coordinator: &coordinator,
                    advertise: options.advertise,
                    port: address.port(),
                };
                shard_server::run_shard_server(server, options.connect_timeout).await?
            }
            (role, server_role) => {
                let needed = match server_role {
                    ServerRole::Coordinator { .. } => {
                        "`--plan` starts the coordinator, which requires the identity of server 0"
                    }
                    ServerRole::Shards { .. } => {
                        "`--coordinator` starts a shard server, which requires the identity of server 1 or \
                         higher"
                    }
                };
                return Err(anyhow::anyhow!("{needed}, but this identity is for {role}"))
                    .or_exit(Exit::Usage);
            }
        };
        endpoint.shutdown(SHUTDOWN_TIMEOUT).await;
        match stop {
            StopReason::Completed => {
                tracing::info!("the run is complete");
                Ok(())
            }
            StopReason::Failed { reason, kind } => {
                let exit = if is_interrupted.load(Ordering::Relaxed) { Exit::Interrupted } else { Exit::Run };
                Err(Failure::new(exit, reason).with_kind(kind))
            }
        }
    })
}

/// Returns whether this is an address such as `0.0.0.0`, which a server can listen on but other nodes cannot
/// connect to.
fn is_wildcard_address(advertised: &str) -> bool {
    advertised.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_unspecified())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[test]
    fn serve_future_is_send() {
        fn task(_: impl Future + Send) {}
        let _ = |options| task(serve(options, |_| {}, pending()));
    }
}
