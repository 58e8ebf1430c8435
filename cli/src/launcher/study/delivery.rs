//! Keeps the result of a run in a member's directory up to date.

use std::path::Path;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::wire::{RunResult, RunState, SiteActivity};
use windlass_process::{OrExit, Outcome};
use windlass_runs::run_dir::received::{record_result, stored_result};
use windlass_runs::run_dir::{self, BEST_FILE, MODEL_FILE, PLAN_FILE};
use windlass_study::{Member, StudyError};

use super::{failure, local_tensors};
use crate::launcher::initial_state::PREVIOUS_MODEL_FILE;

/// A model that has arrived, but may still lack the local tensors.
const DOWNLOAD_FILE: &str = "download.part";
/// How long a member that already has a final model waits for an answer from the server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between two polls of a complete run.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Enters the server's current run, and returns its plan. A model from before the run was extended is retired.
pub(super) async fn enter_run(member: &mut Member) -> Outcome<Plan> {
    member.leave_run();
    let plan = member.enroll().await.map_err(failure)?;
    run_dir::create(&member.run_directory())?;
    if member.state().result.is_none() {
        retire_model(&member.run_directory())?;
    }
    Ok(plan)
}

/// Like [`enter_run`], but returns `None` if the member's last run is complete and the server has exited, as it does
/// once every member has the result.
pub(super) async fn enter_run_unless_done(member: &mut Member) -> Outcome<Option<Plan>> {
    match member.run_directory().join(MODEL_FILE).exists() {
        true => timeout(PROBE_TIMEOUT, enter_run(member)).await.ok().transpose(),
        false => enter_run(member).await.map(Some),
    }
}

/// Waits until the run is complete, and saves its models and its final plan, which `windlass eval` needs. Until then,
/// `on_poll` receives the latest state and returns the member's activity.
pub(super) async fn receive(
    member: &mut Member,
    on_poll: impl Fn(&RunState) -> SiteActivity,
) -> Outcome<RunResult> {
    loop {
        if let Some(result) = member.state().result.clone()
            && store(member, &result).await?
        {
            return Ok(result);
        }
        member.poll(on_poll(member.state())).await.map_err(failure)?;
    }
}

/// Waits until the organizer starts another run, or extends this one. A member that has left the run early still gets
/// its result, because the server waits for that.
pub(super) async fn wait_for_next_run(member: &mut Member, mut confirmed: Option<RunResult>) -> Outcome<()> {
    loop {
        sleep(IDLE_POLL_INTERVAL).await;
        let offered = match member.poll(SiteActivity::default()).await {
            Err(StudyError::OtherRun(_)) => return Ok(()),
            polled => polled.map_err(failure)?.result.clone(),
        };
        if confirmed.is_some() && offered != confirmed {
            return Ok(());
        }
        if let Some(result) = offered.filter(|_| confirmed.is_none() || !member.state().has_confirmed)
            && store(member, &result).await?
        {
            member.confirm(&result).await;
            confirmed = Some(result);
        }
    }
}

/// Preserves the final model of a run that continues, if there is one, under another name.
pub(super) fn retire_model(directory: &Path) -> Outcome<()> {
    let (model, previous) = (directory.join(MODEL_FILE), directory.join(PREVIOUS_MODEL_FILE));
    if !model.exists() {
        return Ok(());
    }
    rename(&model, &previous)
}

fn rename(from: &Path, to: &Path) -> Outcome<()> {
    std::fs::rename(from, to)
        .and_then(|()| windlass_checkpoint::sync_parent(to))
        .or_fail(Exit::System, format!("could not write {}", to.display()))
}

/// Returns false if the transfer breaks. The final model is written last, because it marks the run as complete.
async fn store(member: &mut Member, result: &RunResult) -> Outcome<bool> {
    let directory = member.run_directory();
    if stored_result(&directory).as_ref() == Some(result) {
        return Ok(true);
    }
    let plan = match member.enroll().await {
        Err(StudyError::OtherRun(_)) => return Ok(false),
        enrolled => enrolled.map_err(failure)?,
    };
    retire_model(&directory)?;
    let _ = std::fs::remove_file(directory.join(BEST_FILE));
    run_dir::write_whole(&directory, PLAN_FILE, &plan.to_text())?;
    record_result(&directory, result)?;
    let download = directory.join(DOWNLOAD_FILE);
    for (model, round) in result.models() {
        if !member.download(result, model, &download).await.map_err(failure)? {
            return Ok(false);
        }
        local_tensors::add_to(&download, &directory, model, round)?;
        rename(&download, &directory.join(model.file_name()))?;
    }
    Ok(true)
}
