//! Implements `windlass drain`, which moves all shards off a server.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_common::wire::{Phase, Status, StopReason};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::run_dir::discovery::RunAddress;
use windlass_worker::client::ClientError;
use windlass_worker::observer::{Observer, StatusEvent, StatusStream};

use crate::args::DrainFlags;
use crate::launcher::signals::Interrupts;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the run may take to continue without the server.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// Drains a server and waits until it holds no shards.
///
/// # Errors
/// If the run is unreachable or has ended, the server cannot be drained in time, or the command is interrupted.
pub(crate) async fn run(flags: DrainFlags) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let address = RunAddress::of(&flags.run.address, flags.run.identity.as_deref())?;
    let message = interrupts.race(drain(&flags.run.address, &address, ServerId(flags.server))).await??;
    windlass_process::print(&format!("{message}\n"))
}

async fn drain(run: &str, address: &RunAddress, server: ServerId) -> Outcome<String> {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    let (mut has_connected, mut has_requested) = (false, false);
    while Instant::now() < deadline {
        let connected = Observer::watch(&address.coordinator, &address.identity, CONNECT_TIMEOUT).await;
        // The run closes all connections while it switches to a lineage without the server.
        if connected.is_err() && has_connected {
            sleep(RECONNECT_INTERVAL).await;
            continue;
        }
        let mut statuses = connected.or_fail(Exit::Network, format!("could not connect to run {run}"))?;
        has_connected = true;
        let servers = statuses.plan().cluster.servers;
        if server.0 >= servers {
            return Err(Failure::usage(format!("run {run} has no {server}"))
                .with_hint(format!("choose a server from 0 to {}", servers - 1)));
        }
        while let Some(status) = next_status(run, &mut statuses).await? {
            if status.phase != Phase::Training {
                continue;
            }
            if status.placement.is_empty() {
                return Err(Failure::new(
                    Exit::Run,
                    format!("cannot drain {server}: run {run} has no standbys"),
                )
                .with_hint("start the run with `--replicas 1`"));
            }
            let is_used =
                status.placement.iter().any(|shard| shard.primary == server || shard.standby == Some(server));
            // Server 0 is needed even without shards, and rejects the request.
            if !is_used && server.0 != 0 {
                let warning = match status.placement.iter().filter(|shard| shard.standby.is_none()).count() {
                    0 => String::new(),
                    count => {
                        format!("; {count} of {} shards are left without a standby", status.placement.len())
                    }
                };
                return Ok(format!("{server} is drained and can be stopped{warning}"));
            }
            if !has_requested {
                statuses.drain(server).await.or_exit(Exit::Network)?;
                has_requested = true;
            }
        }
        sleep(RECONNECT_INTERVAL).await;
    }
    Err(Failure::new(Exit::Run, format!("{server} still holds shards after {} s", DRAIN_TIMEOUT.as_secs()))
        .with_hint("check the state of the run with `windlass top`"))
}

/// The next status; `None` when the run starts a new lineage, which makes every process reconnect.
async fn next_status(run: &str, statuses: &mut StatusStream) -> Outcome<Option<Box<Status>>> {
    let message = match statuses.next().await {
        Ok(StatusEvent::Status(status)) => {
            return Ok(Some(status).filter(|status| status.phase != Phase::Failed));
        }
        Ok(StatusEvent::Stopped(StopReason::Completed)) => format!("run {run} has already completed"),
        Ok(StatusEvent::Stopped(StopReason::Failed { reason, .. })) => format!("run {run} failed: {reason}"),
        Err(ClientError::Rejected(reason)) => reason.to_string(),
        Err(_) => return Ok(None),
    };
    Err(Failure::new(Exit::Run, message))
}
