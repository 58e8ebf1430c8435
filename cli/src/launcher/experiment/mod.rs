//! Runs one experiment of a series, or reuses its result from an earlier invocation.

mod cache;
mod modules;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use windlass_common::exit::{Exit, FailureKind};
use windlass_report::Outcome as RunStatus;

use super::options::{LaunchOptions, Start};
use super::prepare::prepare;
use super::signals::Interrupts;
use crate::config::RunConfig;
use crate::error::{Failure, Outcome};
use crate::evaluation::evaluator::EvalTiming;
use crate::hosts::Cluster;
use crate::reporting::RunRecord;
use cache::{Key, Lookup};
use modules::ImportedModules;

/// How many times a worker that dies is restarted.
const RESTARTS: u32 = 2;
/// How long each process tries to reach the coordinator.
const CONNECT_TIMEOUT_S: u64 = 20;

/// One run of `compare` or `reproduce`.
#[derive(Debug)]
pub(crate) struct Experiment {
    /// The run directory. If it holds a finished run with other settings, a number is appended.
    pub(crate) directory: PathBuf,
    pub(crate) config: RunConfig,
    /// The value of the ranking metric at which the run stops early.
    pub(crate) stop_at: Option<f64>,
    pub(crate) time_limit: Duration,
    pub(crate) cluster: Option<Arc<Cluster>>,
}

/// An experiment that has ended.
#[derive(Debug)]
pub(crate) struct ExperimentResult {
    pub(crate) directory: PathBuf,
    pub(crate) status: RunStatus,
    /// Whether the run is from an earlier invocation.
    pub(crate) is_cached: bool,
}

impl Experiment {
    /// Runs the experiment, unless a run with the same settings, data and script has already finished.
    ///
    /// # Errors
    /// If the run cannot start, or on an interruption. A run that diverges, fails or times out is a result.
    pub(crate) async fn run(&self, interrupts: &mut Interrupts) -> Outcome<ExperimentResult> {
        // A script is not started just to look up its result, so its plan is not known yet.
        let (key, planned) = match self.config.workload.script() {
            Some(command) => (Key::for_script(self.config.script_key()?, command), None),
            None => {
                let config = self.config.clone();
                let planned = interrupts.run_blocking(move || config.plan("any", None)).await?;
                (Key::Plan(Box::new(planned.plan.clone())), Some(planned))
            }
        };
        let hosts = self.cluster.as_deref().map(Cluster::key).unwrap_or_default();
        let directory = match cache::look_up(&self.directory, (&key, &hosts), self.time_limit).await? {
            Lookup::Free(directory) => directory,
            Lookup::Finished(directory, status) => {
                return Ok(ExperimentResult { directory, status, is_cached: true });
            }
        };
        let start = match planned {
            Some(planned) => Start::Planned { planned: Box::new(planned), directory: directory.clone() },
            None => Start::New { name: None, directory: Some(directory.clone()) },
        };
        let modules = ImportedModules::new()?;
        let run = prepare(&self.config, start, self.options(modules.file()), interrupts).await?;
        let logs_metrics = run.planned.plan.is_process_group();
        let has_script_metric = run.model_spec.is_some() && run.planned.plan.metric.is_some();
        if run.model_spec.as_ref().is_some_and(|script| !script.evaluates && !logs_metrics) {
            return Err(Failure::usage("`compare` requires an evaluation function")
                .with_hint("pass `evaluate=` to `join()`"));
        }
        let status = match run.execute(interrupts).await {
            Ok(_) => RunStatus::Completed,
            Err(failure) if failure.exit == Exit::Interrupted => return Err(failure),
            Err(failure) => match failure.kind {
                Some(FailureKind::TimedOut) => RunStatus::TimedOut { after_s: self.time_limit.as_secs() },
                Some(FailureKind::Diverged) => RunStatus::Diverged { reason: failure.message() },
                None => RunStatus::Failed { reason: failure.message() },
            },
        };
        // A run that is already shutting down takes a signal only as a request to hurry.
        interrupts.check()?;
        if let Some(cluster) = &self.cluster {
            // Some modes complete without a lost host, and such a run must not be reused.
            interrupts.race(cluster.end_run()).await?;
        }
        if has_script_metric && status == RunStatus::Completed {
            check_script_metric(&directory)?;
        }
        if logs_metrics && status == RunStatus::Completed {
            check_logged_metrics(&directory)?;
        }
        cache::store(&directory, (key, hosts), modules.hashes()?, &status)?;
        Ok(ExperimentResult { directory, status, is_cached: false })
    }

    fn options(&self, modules_file: &Path) -> LaunchOptions {
        // A script's evaluator is one of the run's processes, and ends with them.
        let can_defer = self.stop_at.is_none() && self.config.workload.script().is_none();
        LaunchOptions {
            checkpoints: None,
            restarts: RESTARTS,
            nproc_per_worker: self.config.settings.cluster.processes.nproc_per_worker,
            connect_timeout_s: CONNECT_TIMEOUT_S,
            target: self.stop_at,
            time_limit: Some(self.time_limit),
            evaluation: if can_defer { EvalTiming::Deferred } else { EvalTiming::Live },
            client_updates: self.config.client_updates,
            quiet: true,
            json: false,
            started: SystemTime::now(),
            node: None,
            cluster: self.cluster.clone(),
            modules_file: Some(modules_file.to_owned()),
        }
    }
}

fn check_script_metric(directory: &Path) -> Outcome<()> {
    let Some(problem) = RunRecord::read(directory)?.unreported_metric() else { return Ok(()) };
    Err(Failure::usage(format!("the script cannot be compared by `--metric`: {problem}"))
        .with_hint("return the metric from `evaluate`, or under torchrun, pass it to `windlass.log`"))
}

fn check_logged_metrics(directory: &Path) -> Outcome<()> {
    match RunRecord::read(directory)?.final_metrics().map(|metrics| metrics.accuracy) {
        None => Err(Failure::usage("`compare` requires a torchrun script to log a metric")
            .with_hint("after each evaluation, call `windlass.log(accuracy=...)` or `windlass.log(test_loss=...)` on rank 0")),
        Some(Some(accuracy)) if accuracy > 1.0 => {
            Err(Failure::usage(format!("the script logged an accuracy of {accuracy}")).with_hint("log a fraction from 0 to 1"))
        }
        Some(_) => Ok(()),
    }
}
