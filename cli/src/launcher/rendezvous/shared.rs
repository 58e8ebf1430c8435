//! Coordinates the ranks through files in a shared run directory.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use windlass_common::exit::Exit;
use windlass_common::records::{Decision, Summary};
use windlass_process::{Failure, Outcome};
use windlass_runs::run_dir::{self, DECISIONS_FILE, MODEL_FILE, SUMMARY_FILE, discovery, summary};
use windlass_transport::Role;

use super::rank::Rank;
use crate::launcher::identities;

/// How often the directory is checked.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Holds a [`FailureRecord`].
const FAILURE_FILE: &str = "first-failure.json";
/// Exists if rank 0 stopped the run at its target.
const TARGET_FILE: &str = "target-reached";

/// Why rank 0 failed. Without it, the other ranks would wait for their full timeout.
#[derive(Serialize, Deserialize)]
struct FailureRecord {
    launch: Option<String>,
    at: SystemTime,
    exit: u8,
    #[serde(rename = "sentence")]
    message: String,
}

/// Removes what rank 0 recorded about the end of an earlier launch.
pub(crate) fn clear(run: &Path) {
    for name in [FAILURE_FILE, TARGET_FILE] {
        // Usually there is no such file.
        let _ = fs::remove_file(run.join(name));
    }
}

/// Records a failure of rank 0. An interruption is not recorded, because a scheduler may restart rank 0 alone.
pub(crate) fn record_failure(run: &Path, launch_id: Option<&str>, failure: &Failure) {
    if failure.exit == Exit::Interrupted {
        return;
    }
    let (launch, at) = (launch_id.map(str::to_owned), SystemTime::now());
    let record = FailureRecord { launch, at, exit: failure.exit.code(), message: failure.to_string() };
    // If this fails too, the other ranks time out, and the original failure is still the one to report.
    if let (Ok(text), Ok(())) = (serde_json::to_string(&record), run_dir::create(run)) {
        let _ = run_dir::write_whole(run, FAILURE_FILE, &text);
    }
}

/// Waits until rank 0 has failed in this launch. Without a launch id, a record that is already there may be
/// from an earlier launch, and is ignored.
pub(crate) async fn wait_for_failure(run: &Path, launch_id: Option<&str>) -> Failure {
    let read =
        || serde_json::from_str::<FailureRecord>(&fs::read_to_string(run.join(FAILURE_FILE)).ok()?).ok();
    let before = read().map(|record| record.at);
    let is_current = |record: &FailureRecord| match launch_id {
        Some(id) => record.launch.as_deref() == Some(id),
        None => Some(record.at) != before,
    };
    loop {
        if let Some(record) = read().filter(is_current) {
            let passed_on = [Exit::Usage, Exit::Input, Exit::Network, Exit::System, Exit::Repeats];
            let exit = passed_on.into_iter().find(|exit| exit.code() == record.exit).unwrap_or(Exit::Run);
            return Failure::new(exit, format!("rank 0 failed: {}", record.message));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Tells the other ranks that the run is about to stop because it has reached its target.
pub(crate) fn record_target(run: &Path) -> Outcome<()> {
    run_dir::write_whole(run, TARGET_FILE, "")
}

/// Whether rank 0 has stopped the run at its target.
pub(crate) fn has_reached_target(run: &Path) -> bool {
    refresh(run);
    run.join(TARGET_FILE).exists()
}

/// Gives the failure exit code 7 if the summary says that a restart would fail in the same way.
pub(crate) fn mark_if_permanent(failure: Failure, run: &Path) -> Failure {
    let is_permanent =
        failure.exit == Exit::Run && matches!(summary::read(run), Ok(Some(summary)) if summary.repeats);
    Failure { exit: if is_permanent { Exit::Repeats } else { failure.exit }, ..failure }
}

/// Waits until rank 0 has created the identity of one of this rank's processes in the current launch.
pub(crate) async fn wait_for_identity(run: &Path, rank: &Rank, role: Role, within: Duration) -> Outcome<()> {
    let directory = run.join(identities::SHARED_DIRECTORY);
    let file = identities::file(&directory, role);
    let deadline = Instant::now() + within;
    loop {
        let found = fs::read_to_string(directory.join(identities::LAUNCH_FILE)).ok();
        let is_current = found.as_deref().map(str::trim).is_some_and(|found| {
            found.is_empty() || rank.launch_id.as_deref().is_none_or(|own| found == own)
        });
        if is_current && file.exists() || run.join(MODEL_FILE).exists() {
            return Ok(());
        }
        // Another launch owns the run, or did until this launch's rank 0 takes over.
        if found.is_some() && !is_current {
            discovery::check_not_running(run).await?;
        }
        if Instant::now() >= deadline {
            let message = format!("rank 0 did not create {} within {} s", file.display(), within.as_secs());
            return Err(Failure::new(Exit::Network, message).with_hint(format!(
                "check that rank 0 is running and that all nodes share {}",
                run.display()
            )));
        }
        refresh(run);
        refresh(&directory);
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until server 0 has written a new summary, and returns how the run ended.
pub(crate) async fn wait_for_summary(run: &Path) -> Outcome<()> {
    // An earlier launch may have left a summary. Opening the file makes a network file system revalidate it.
    let modified = || fs::File::open(run.join(SUMMARY_FILE))?.metadata()?.modified();
    let before = modified().ok();
    loop {
        sleep(POLL_INTERVAL).await;
        if modified().ok() == before {
            continue;
        }
        match summary::read(run)?.filter(Summary::is_final) {
            Some(summary) if summary.completed => return Ok(()),
            Some(summary) => {
                return Err(Failure::new(Exit::Run, format!("the run failed: {}", summary.reason)));
            }
            None => {}
        }
    }
}

/// Waits until the run starts a new lineage, which it does when it rolls back to a checkpoint.
pub(crate) async fn wait_for_rollback(run: &Path) {
    let lineages = || {
        let text = fs::read_to_string(run.join(DECISIONS_FILE)).unwrap_or_default();
        text.lines().filter(|line| matches!(serde_json::from_str(line), Ok(Decision::Lineage { .. }))).count()
    };
    let before = lineages();
    while lineages() == before {
        sleep(POLL_INTERVAL).await;
    }
}

/// A network file system may cache the absence of a file for a minute. Listing the directory clears that.
pub(super) fn refresh(directory: &Path) {
    let _ = fs::read_dir(directory).map(Iterator::count);
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_failures_of_the_current_launch_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let run = directory.path().join("run");
        let wait = |launch_id| timeout(Duration::from_secs(9), wait_for_failure(&run, launch_id));
        record_failure(&run, Some("7.0"), &Failure::new(Exit::Interrupted, "interrupted"));
        assert!(!run.exists());
        record_failure(&run, Some("7.0"), &Failure::new(Exit::Input, "no data"));
        let failure = wait(Some("7.0")).await.unwrap();
        assert_eq!((failure.exit, &*failure.message()), (Exit::Input, "rank 0 failed: no data"));
        assert!(wait(Some("7.1")).await.is_err() && wait(None).await.is_err());
        let later = async {
            sleep(POLL_INTERVAL * 3).await;
            record_failure(&run, None, &Failure::new(Exit::System, "the disk is full"));
        };
        assert_eq!(tokio::join!(wait(None), later).0.unwrap().exit, Exit::System);
        clear(&run);
        assert!(wait(Some("7.0")).await.is_err());
    }
}
