//! Implements `windlass checkpoint now`.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use windlass_common::exit::Exit;
use windlass_common::wire::{Phase, StopReason};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::run_dir::discovery::RunAddress;
use windlass_worker::observer::{Observer, StatusEvent};

use crate::args::RunFlags;
use crate::launcher::checkpoint_request::{CheckpointRequest, describe};
use crate::launcher::signals::Interrupts;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time allowed from connecting until the checkpoint is complete.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Requests a checkpoint and waits until it is complete.
///
/// # Errors
/// If the run is unreachable or not training, the checkpoint fails or times out, or the command is interrupted.
pub(super) async fn run(flags: &RunFlags) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let address = RunAddress::of(&flags.address, flags.identity.as_deref())?;
    let message = interrupts.race(save(&flags.address, &address)).await??;
    windlass_process::print(&format!("{message}\n"))
}

async fn save(run: &str, address: &RunAddress) -> Outcome<String> {
    let connected = Observer::watch(&address.coordinator, &address.identity, CONNECT_TIMEOUT).await;
    let mut statuses = connected.or_fail(Exit::Network, format!("could not connect to run {run}"))?;
    let failure = |message: String| Failure::new(Exit::Run, message);
    if statuses.plan().is_process_group() {
        let message = format!("run {run} has no checkpoints, because its script opens a process group");
        return Err(Failure::usage(message).with_hint("save checkpoints in the script, as under torchrun"));
    }
    let finished = || {
        failure(format!("run {run} has finished training"))
            .with_hint("its final model is saved as model.safetensors in the run directory")
    };
    let deadline = Instant::now() + SAVE_TIMEOUT;
    let mut request: Option<CheckpointRequest> = None;
    loop {
        let Ok(received) = timeout_at(deadline, statuses.next()).await else {
            return Err(failure(format!("no checkpoint was saved within {} s", SAVE_TIMEOUT.as_secs()))
                .with_hint("check the state of the run with `windlass top`"));
        };
        let status = match received.or_fail(Exit::Network, "lost the connection to the run")? {
            StatusEvent::Status(status) => status,
            StatusEvent::Stopped(StopReason::Completed) => return Err(finished()),
            StatusEvent::Stopped(StopReason::Failed { reason, .. }) => {
                return Err(failure(format!("run {run} failed: {reason}")));
            }
        };
        match (request, status.phase) {
            (Some(request), _) => {
                if let Some(outcome) = request.outcome(&status.checkpoints) {
                    return outcome.map(|checkpoint| describe(&checkpoint)).map_err(failure);
                }
            }
            (None, Phase::Training) => {
                statuses.checkpoint().await.or_exit(Exit::Network)?;
                request = Some(CheckpointRequest::now(&status.checkpoints));
            }
            // The request is sent when training starts. The timeout covers this wait too.
            (None, Phase::Gathering) => {}
            (None, Phase::Finishing | Phase::Done) => return Err(finished()),
            (None, Phase::Failed) => return Err(failure(format!("run {run} failed: {}", status.waiting))),
        }
    }
}
