//! Implements `windlass watch`, which shows the progress of a run that was started elsewhere.

use std::time::Duration;

use windlass_common::exit::Exit;
use windlass_common::wire::StopReason;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::MetricsWriter;
use windlass_runs::evaluation::evaluator::{EvalEvent, EvalTiming, Evaluator};
use windlass_runs::evaluation::load_data;
use windlass_runs::run_dir::discovery::RunAddress;
use windlass_runs::run_dir::{self, EVALUATIONS_FILE};
use windlass_worker::observer::{Observer, StatusEvent};

use crate::args::WatchFlags;
use crate::launcher::or_never;
use crate::launcher::signals::Interrupts;
use crate::ui::progress::ProgressReporter;

/// Shows a run until it ends.
///
/// # Errors
/// If the run is unreachable or fails, its data is missing, or the command is interrupted, which does not affect the
/// run.
pub(crate) async fn run(flags: WatchFlags) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let run = flags.run.as_deref().or(flags.coordinator.as_deref()).expect("clap requires one of them");
    let address = RunAddress::of(run, flags.identity.as_deref())?;
    if let Some(directory) = &flags.record {
        run_dir::create(directory)?;
        let file = directory.join(EVALUATIONS_FILE);
        let opened = std::fs::OpenOptions::new().append(true).create(true).open(&file);
        opened.or_fail(Exit::System, format!("could not write {}", file.display()))?;
    }
    interrupts.race(watch(&flags, &address)).await?
}

async fn watch(flags: &WatchFlags, address: &RunAddress) -> Outcome<()> {
    let mut progress = ProgressReporter::new(flags.quiet);
    progress.set_activity(&format!("connecting to the run at {}", address.coordinator));
    let timeout = Duration::from_secs(flags.connect_timeout);
    let connected = Observer::connect(&address.coordinator, &address.identity, timeout).await;
    let (mut statuses, reader) = connected.or_exit(Exit::Network)?;
    let plan = statuses.plan().clone();
    progress.set_plan(&plan);
    let mut evaluator = if flags.data.is_some() || flags.record.is_some() {
        let (loader_plan, data) = (plan.clone(), flags.data.clone());
        let loading = tokio::task::spawn_blocking(move || load_data(&loader_plan, data.as_deref()));
        let backend = loading.await.or_fail(Exit::System, "could not load the data")??;
        let timing = if flags.record.is_some() { EvalTiming::Complete } else { EvalTiming::Live };
        Some(Evaluator::start(backend, plan.clone(), reader, 0, timing)?)
    } else {
        // Servers would wait for this observer to fetch its snapshots.
        drop(reader);
        None
    };
    let mut recorder = flags.record.as_ref().map(|directory| MetricsWriter::new(directory, &plan));
    let mut record = |event: &EvalEvent| {
        if let (Some(recorder), EvalEvent::Evaluated(evaluation, _)) = (&mut recorder, event) {
            recorder.add_evaluation(evaluation);
        }
    };
    let stop = loop {
        tokio::select! {
            seen = statuses.next() => match seen.or_fail(Exit::Network, "lost the connection to the run")? {
                StatusEvent::Status(status) => progress.show_status(&status),
                StatusEvent::Stopped(stop) => break stop,
            },
            event = or_never(evaluator.as_mut().map(Evaluator::next)) => match event {
                Some(event) => {
                    record(&event);
                    progress.show_evaluation(&event);
                }
                None => evaluator = None,
            },
        }
    };
    // Show evaluations that are still in progress, but not the errors caused by the servers exiting.
    while let Some(evaluator) = &mut evaluator
        && let Some(event) = evaluator.next().await
    {
        if !matches!(event, EvalEvent::Lost(_) | EvalEvent::Failed(_)) {
            record(&event);
            progress.show_evaluation(&event);
        }
    }
    progress.clear();
    match stop {
        StopReason::Completed => windlass_process::print(&format!("run {} completed\n", plan.name)),
        StopReason::Failed { reason, .. } => {
            Err(Failure::new(Exit::Run, format!("run {} failed: {reason}", plan.name)))
        }
    }
}
