//! Asks a run to move all shards off a server, and waits until that is done.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_common::wire::{Phase, Status, Stop};
use windlass_worker::client::ClientError;
use windlass_worker::observer::{Observer, Seen, StatusStream};

use crate::args::DrainFlags;
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::launcher::signals::Interrupts;
use crate::run_dir::discovery::RunAddress;

/// How long the coordinator may take to answer.
const ANSWER: Duration = Duration::from_secs(10);
/// How long the run may take to go on without the server.
const DONE: Duration = Duration::from_secs(60);
/// Time between two attempts to see the run.
const AGAIN: Duration = Duration::from_millis(200);

/// Empties a server and waits until it has no shards.
///
/// # Errors
/// If the run cannot be seen or is not training; if the server cannot be emptied, or not in time; if
/// interrupted.
pub(crate) async fn run(flags: DrainFlags) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let view = RunAddress::of(&flags.run.address, flags.run.identity.as_deref())?;
    tokio::select! {
        drained = drain(&flags.run.address, &view, ServerId(flags.server)) => {
            crate::ui::print(&format!("{}\n", drained?))
        }
        () = interrupts.next() => Err(interrupted()),
    }
}

async fn drain(run: &str, view: &RunAddress, server: ServerId) -> Outcome<String> {
    let deadline = Instant::now() + DONE;
    let failed = |sentence: String| Failure::new(Exit::Run, sentence);
    let mut asked = false;
    let mut seen_at_all = false;
    while Instant::now() < deadline {
        let connected = Observer::watch(&view.coordinator, &view.identity, ANSWER).await;
        let mut statuses = match connected {
            Ok(statuses) => statuses,
            // The run is changing to a lineage without the server, and closes all connections for that.
            Err(_) if seen_at_all => {
                sleep(AGAIN).await;
                continue;
            }
            Err(error) => return Err(error).or_fail(Exit::Network, format!("the run {run} cannot be seen")),
        };
        seen_at_all = true;
        let servers = statuses.plan().cluster.servers;
        if server.0 >= servers {
            return Err(Failure::usage(format!("the run {run} has no {server}, only 0 to {}", servers - 1)));
        }
        while let Some(status) = next(run, &mut statuses).await? {
            if status.phase != Phase::Training {
                continue;
            }
            if status.placement.is_empty() {
                let sentence =
                    format!("{server} cannot be drained: the shards of the run {run} have no standbys");
                return Err(failed(format!("{sentence}; begin it with --replicas 1")));
            }
            let has =
                |s: &&windlass_common::wire::ReplicaStatus| s.primary == server || s.standby == Some(server);
            if !status.placement.iter().any(|s| has(&s)) {
                let bare = status.placement.iter().filter(|s| s.standby.is_none()).count();
                let without = match bare {
                    0 => String::new(),
                    bare => format!("; {bare} of {} shards have no standby now", status.placement.len()),
                };
                return Ok(format!("{server} has no shards any more and may be ended{without}"));
            }
            if !asked {
                statuses.drain(server).await.or_exit(Exit::Network)?;
                asked = true;
            }
        }
        sleep(AGAIN).await;
    }
    Err(failed(format!("{server} still had shards after {} s", DONE.as_secs())))
}

/// The next status; `None` when the run begins a new lineage, for which every process connects anew.
async fn next(run: &str, statuses: &mut StatusStream) -> Outcome<Option<Box<Status>>> {
    let failed = |sentence: String| Failure::new(Exit::Run, sentence);
    match statuses.next().await {
        Ok(Seen::Status(status)) if status.phase == Phase::Failed => Ok(None),
        Ok(Seen::Status(status)) => Ok(Some(status)),
        Ok(Seen::Stopped(Stop::Completed)) => Err(failed(format!("the run {run} is complete"))),
        Ok(Seen::Stopped(Stop::Failed { reason, .. })) => Err(failed(reason)),
        Err(ClientError::Rejected(reason)) => Err(failed(reason.to_string())),
        Err(_) => Ok(None),
    }
}
