//! Carries the part of a run that a machine other than the first has.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use windlass_common::exit::Exit;
use windlass_common::ids::WorkerId;
use windlass_transport::Role;

use super::exit_policy::{ExitPolicy, on_exit};
use super::first_failure;
use super::meeting::{Meeting, host_name};
use super::rank::Rank;
use crate::args::TrainFlags;
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::evaluation::dataset;
use crate::launcher::children::Exited;
use crate::launcher::identities;
use crate::launcher::programs::Programs;
use crate::launcher::script::Script;
use crate::launcher::signals::Interrupts;
use crate::launcher::train::processes::Processes;
use crate::launcher::train::restarts::{PAUSE, Restarts};
use crate::run_dir::discovery;
use crate::run_dir::summary;
use crate::run_dir::{DECISIONS_FILE, LOGS, MODEL_FILE, SUMMARY_FILE};

/// How often the shared directory is looked at.
pub(super) const LOOK: Duration = Duration::from_millis(250);
/// How long processes may take to end when asked to, before they are killed. They wait for the coordinator,
/// which may write a last checkpoint first.
const GRACE: Duration = Duration::from_secs(20);
/// How long server 0 may take to write down why the run could not go on.
const VERDICT: Duration = Duration::from_secs(2);
/// How long processes may take to end by themselves after a run that is complete.
const FAREWELL: Duration = Duration::from_secs(5);
/// How long the first machine may take to write the result. If it dies meanwhile, nobody else notices.
const RESULT: Duration = Duration::from_secs(600);

/// Starts the processes of this rank, and restarts them until the run has ended.
///
/// # Errors
/// Says why this machine's part could not begin or go on, or that it was interrupted.
pub(super) async fn run(
    directory: &Path,
    (rank, servers): (Rank, u32),
    meeting: &Meeting,
    flags: &TrainFlags,
    interrupts: &mut Interrupts,
) -> Outcome<()> {
    let programs = Programs::find(flags.source.worker_program.as_deref())?;
    let directory = std::path::absolute(directory).or_fail(Exit::Usage, "RUN")?;
    if meeting.is_shared() {
        tokio::select! {
            made = made(&directory, &rank, Duration::from_secs(flags.connect_deadline)) => made?,
            failure = first_failure::heard(&directory, rank.launch.as_deref()) => return Err(failure),
            () = interrupts.next() => return Err(interrupted()),
        }
    } else {
        crate::ui::remark(&format!(
            "what this machine writes is in {}:{}",
            host_name(),
            directory.join(LOGS).display()
        ));
    }
    let mut part = meeting.part(&directory, rank.rank, servers)?;
    part.data = flags.source.data.as_deref().map(dataset::text_of).transpose()?;
    let mut restarts = Restarts::new(flags.restarts, servers, rank.size.max(rank.rank + 1));
    let mut processes = Processes::new(part, &directory, programs, flags.connect_deadline, None)?;
    if !flags.source.command.is_empty() {
        processes.run_in_workers(Script::join(&flags.source, &directory, WorkerId(rank.rank))?);
    }
    let shared = meeting.is_shared().then_some(&*directory);
    let outcome = tokio::select! {
        outcome = carry(&mut processes, &mut restarts, shared) => outcome,
        () = interrupts.next() => Err(interrupted()),
        ended = ended(shared) => ended,
        failure = first_failure::heard(&directory, rank.launch.as_deref()), if meeting.is_shared() => Err(failure),
    };
    // Who has not heard that the run has ended would look for the first machine for long.
    if outcome.is_ok() {
        processes.children.wait_all(FAREWELL).await;
    }
    if let Some(names) = processes.children.end(GRACE, interrupts.next()).await {
        crate::ui::remark(&format!("{names} did not end when asked to and had to be killed"));
    }
    let Err(failure) = outcome else { return Ok(()) };
    // Server 0 writes down why the run has ended while it tells the others.
    let end = Instant::now() + VERDICT;
    while meeting.is_shared() && failure.exit == Exit::Run && Instant::now() < end {
        if super::repeats(&directory) {
            return Err(super::again(failure));
        }
        sleep(LOOK).await;
    }
    Err(failure)
}

/// Starts all processes, and returns when they are needed no more.
async fn carry(processes: &mut Processes, restarts: &mut Restarts, shared: Option<&Path>) -> Outcome<()> {
    loop {
        for role in processes.roles() {
            processes.start(role)?;
        }
        while !processes.children.all_ended() {
            let exited = processes.children.next_exit().await;
            handle(exited, processes, restarts).await?;
        }
        let Some(directory) = shared else { return Ok(()) };
        if timeout(RESULT, taken_back(directory)).await.is_err() {
            return Ok(());
        }
    }
}

/// Restarts a process that has died. One that has given up ends this machine's part.
async fn handle(exited: Exited, processes: &mut Processes, restarts: &mut Restarts) -> Outcome<()> {
    let is_script = processes.have_script() && matches!(exited.role, Role::Worker(_));
    match on_exit(exited.status, is_script) {
        ExitPolicy::Done => return Ok(()),
        ExitPolicy::End(Exit::Interrupted) => return Err(interrupted().with_details(vec![exited.message()])),
        ExitPolicy::End(exit) => {
            return Err(Failure::new(exit, exited.message()).with_details(exited.last_lines));
        }
        ExitPolicy::Restart => {}
    }
    let (sentence, max) = (exited.message(), restarts.max);
    let Some(times) = restarts.count(exited.role) else {
        let sentence = format!("{sentence}, and its restarts are used up (--restarts {max})");
        return Err(Failure::new(Exit::Run, sentence).with_details(exited.last_lines));
    };
    crate::ui::remark(&format!("{sentence}; it is restarted (time {times} of {max})"));
    sleep(PAUSE).await;
    processes.start(exited.role)
}

/// Waits until the first machine has made the identity of this one, in the same launch.
async fn made(directory: &Path, rank: &Rank, within: Duration) -> Outcome<()> {
    let folder = directory.join(identities::FOLDER);
    let file = identities::file(&folder, Role::Worker(WorkerId(rank.rank)));
    let deadline = Instant::now() + within;
    loop {
        let launch = fs::read_to_string(folder.join(identities::LAUNCH_FILE)).ok();
        let is_ours = match (&launch, &rank.launch) {
            (Some(found), Some(own)) => found.trim().is_empty() || found.trim() == own,
            (Some(_), None) => true,
            (None, _) => false,
        };
        if is_ours && file.exists() || directory.join(MODEL_FILE).exists() {
            return Ok(());
        }
        // Another launch has the run, or had it until this one's first machine takes it over.
        if launch.is_some()
            && !is_ours
            && let Some(address) = discovery::answering(directory).await?
        {
            let sentence = format!(
                "{} holds a run that is under way: its server 0 answers at {address}; end it first",
                directory.display()
            );
            return Err(Failure::usage(sentence));
        }
        if Instant::now() >= deadline {
            let sentence = format!(
                "the first machine has not made {} within {} s; is it running, and do all machines share {}?",
                file.display(),
                within.as_secs(),
                directory.display()
            );
            return Err(Failure::new(Exit::Network, sentence));
        }
        // A network file system may remember for a minute that a file was not there. Listing the folder makes
        // it look again.
        for folder in [directory, &folder] {
            let _ = fs::read_dir(folder).map(Iterator::count);
        }
        sleep(LOOK).await;
    }
}

/// Waits until server 0 has written down how the run has ended, and says so. Never resolves without a shared
/// directory.
async fn ended(shared: Option<&Path>) -> Outcome<()> {
    let Some(directory) = shared else { return std::future::pending().await };
    // An earlier life of the run may have left a summary. Opening it makes a network file system look again.
    let written = || fs::File::open(directory.join(SUMMARY_FILE))?.metadata()?.modified();
    let before = written().ok();
    while written().ok() == before {
        sleep(LOOK).await;
    }
    let summary = summary::read(directory)?.unwrap_or_default();
    if summary.get("completed").and_then(serde_json::Value::as_bool) == Some(true) {
        return Ok(());
    }
    let reason = summary.get("reason").and_then(serde_json::Value::as_str).unwrap_or("no reason is known");
    Err(Failure::new(Exit::Run, format!("the run could not go on: {reason}")))
}

/// Waits, after this machine has done its part, until a server is lost and the run goes on from a checkpoint.
/// Then it needs this machine again.
async fn taken_back(directory: &Path) {
    let lineages = || {
        let decisions = fs::read_to_string(directory.join(DECISIONS_FILE)).unwrap_or_default();
        decisions.matches(r#""decision":"lineage""#).count()
    };
    let before = lineages();
    while lineages() == before {
        sleep(LOOK).await;
    }
}
