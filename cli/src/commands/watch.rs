//! Shows the progress of a run that was started elsewhere.

use std::sync::Arc;
use std::time::Duration;

use windlass_common::exit::Exit;
use windlass_common::wire::Stop;
use windlass_worker::observer::{Observer, Seen};

use crate::args::WatchFlags;
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::evaluation::dataset;
use crate::evaluation::evaluator::{EvalBackend, Evaluator, Scored};
use crate::launcher::signals::Interrupts;
use crate::run_dir::discovery::RunAddress;
use crate::ui::progress::ProgressReporter;

/// Shows a run until it ends.
///
/// # Errors
/// If it cannot be reached or its data is not here; if the run fails; or if interrupted, which leaves the run
/// alone.
pub(crate) async fn run(flags: WatchFlags) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let address = flags.run.as_deref().or(flags.coordinator.as_deref()).expect("clap requires one of them");
    let view = RunAddress::of(address, flags.identity.as_deref())?;
    tokio::select! {
        outcome = watch(&flags, &view) => outcome,
        () = interrupts.next() => Err(interrupted()),
    }
}

async fn watch(flags: &WatchFlags, view: &RunAddress) -> Outcome<()> {
    let mut show = ProgressReporter::new(flags.quiet);
    show.step(&format!("waiting for the servers of the run at {}", view.coordinator));
    let within = Duration::from_secs(flags.connect_deadline);
    let connected = Observer::connect(&view.coordinator, &view.identity, within).await;
    let (mut statuses, reader) = connected.or_exit(Exit::Network)?;
    let plan = statuses.plan().clone();
    show.about(&plan);
    let mut evaluator = match &flags.data {
        None => {
            // Servers wait for an observer that can fetch values.
            drop(reader);
            None
        }
        Some(data) => {
            let (plan_there, data) = (plan.clone(), data.clone());
            let loading = tokio::task::spawn_blocking(move || dataset::of_plan(&plan_there, Some(&data)));
            let scorer = loading.await.or_fail(Exit::System, "the data could not be loaded")??;
            Some(Evaluator::start(EvalBackend::Model(Arc::new(scorer)), plan.clone(), reader, 0)?)
        }
    };
    let stop = loop {
        tokio::select! {
            seen = statuses.next() => match seen.or_fail(Exit::Network, "the run can no longer be seen")? {
                Seen::Status(status) => show.status(&status),
                Seen::Stopped(stop) => break stop,
            },
            scored = next_of(&mut evaluator) => match scored {
                Some(scored) => show.scored(&scored),
                None => evaluator = None,
            },
        }
    };
    // An evaluation under way is still shown. That there will be no more is not.
    while let Some(scored) = next_of_started(&mut evaluator).await {
        if !matches!(scored, Scored::Lost(_) | Scored::Failed(_)) {
            show.scored(&scored);
        }
    }
    show.clear();
    match stop {
        Stop::Completed => crate::ui::print(&format!("the run {} is complete\n", plan.name)),
        Stop::Failed { reason, .. } => {
            Err(Failure::new(Exit::Run, format!("the run {} could not go on: {reason}", plan.name)))
        }
    }
}

/// The next result of the evaluator. Never resolves without one.
async fn next_of(evaluator: &mut Option<Evaluator>) -> Option<Scored> {
    match evaluator {
        Some(evaluator) => evaluator.next().await,
        None => std::future::pending().await,
    }
}

/// The next result of the evaluator; `None` without one.
async fn next_of_started(evaluator: &mut Option<Evaluator>) -> Option<Scored> {
    evaluator.as_mut()?.next().await
}
