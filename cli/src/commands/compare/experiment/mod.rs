//! Runs one experiment of a series, or reuses its result from an earlier invocation.

mod cache;
mod modules;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use windlass_common::exit::{Exit, FailureKind};
use windlass_hosts::Cluster;
use windlass_process::{Failure, OrExit, Outcome, remark, remark_once};
use windlass_report::Outcome as RunStatus;
use windlass_runs::evaluation::evaluator::EvalTiming;
use windlass_runs::record::MetricChoice;
use windlass_runs::run_dir;
use windlass_runs::run_dir::script_files::{Collection, CollectionStep};

use crate::commands::step_time::Measurement;
use crate::config::RunConfig;
use crate::launcher::signals::Interrupts;
use crate::launcher::{IncompleteRecord, LaunchOptions, OverlapRequest, Start, or_never, prepare};
use crate::ui::report::REPORT_FILE;
use cache::Key;
pub(crate) use cache::{State, discard_if_edited, is_left_over, set_state};
use modules::ImportedModules;
pub(super) use modules::Sources;

/// How many times a worker that dies is restarted.
const RESTARTS: u32 = 2;
/// How long each process tries to reach the coordinator.
const CONNECT_TIMEOUT_S: u64 = 20;

/// One run of `compare` or `reproduce`.
#[derive(Debug)]
pub(crate) struct Experiment {
    /// The run directory. If it holds a finished run with other settings, a number is appended.
    pub(crate) directory: PathBuf,
    /// Where an earlier invocation may have moved the finished run, with [`Self::adopt`].
    pub(crate) adopted_as: Option<PathBuf>,
    pub(crate) config: RunConfig,
    /// The value of the ranking metric at which the run stops early.
    pub(crate) stop_at: Option<f64>,
    pub(crate) time_limit: Option<Duration>,
    pub(crate) collection: Collection,
    pub(crate) cluster: Option<Arc<Cluster>>,
    /// The metric of a script.
    pub(crate) metric: Option<MetricChoice>,
    /// Whether the runs of finished comparisons count. A script's data may have changed since.
    pub(crate) reuses_reported: bool,
}

/// An experiment that has ended.
#[derive(Debug)]
pub(crate) struct ExperimentResult {
    pub(crate) directory: PathBuf,
    pub(crate) status: RunStatus,
    /// Whether the run is from an earlier invocation.
    pub(crate) is_cached: bool,
    pub(super) sources: Sources,
    /// Why the run has ended early, unless it is cached.
    pub(super) failure: Option<Failure>,
}

impl Experiment {
    /// Runs the experiment, unless a run with the same settings, data and script has already finished.
    ///
    /// # Errors
    /// If the run cannot start or be recorded, or on an interruption. A run that diverges, fails or times out is a result.
    pub(crate) async fn run(&self, interrupts: &mut Interrupts) -> Outcome<ExperimentResult> {
        if self.config.settings.compression.overlap {
            return self.attempt(OverlapRequest::Required, interrupts).await;
        }
        match self.attempt(OverlapRequest::IfPossible, interrupts).await {
            Err(failure) if failure.kind == Some(FailureKind::CannotOverlap) => {
                remark(&format!("note: repeating the run without overlap: {}", failure.message()));
                self.attempt(OverlapRequest::IfScriptAsks, interrupts).await
            }
            result => result,
        }
    }

    async fn attempt(
        &self,
        overlap: OverlapRequest,
        interrupts: &mut Interrupts,
    ) -> Outcome<ExperimentResult> {
        // A script is not started just to look up its result, so its plan is not known yet.
        let (key, planned) = match self.config.workload.script() {
            Some(command) => (Key::for_script(&self.config, command, &self.collection.paths)?, None),
            None => {
                let config = self.config.clone();
                let planned = interrupts.run_blocking(move || config.plan("any", None)).await?;
                (Key::Plan(Box::new(planned.plan.clone())), Some(planned))
            }
        };
        let hosts = self.cluster.as_deref().map(Cluster::key).unwrap_or_default();
        let mut outdated = Vec::new();
        for base in self.adopted_as.iter().chain([&self.directory]) {
            for (directory, record) in cache::find(base, (&key, &hosts), self.time_limit)? {
                let has_report = || self.collection.out.join(REPORT_FILE).exists();
                let is_reported = record.state.map_or_else(has_report, |state| state == State::Reported);
                if planned.is_some() || self.reuses_reported || !is_reported {
                    self.metric.iter().try_for_each(|choice| choice.save(&directory))?;
                    return Ok(ExperimentResult {
                        directory,
                        status: record.ended,
                        is_cached: true,
                        sources: Sources::unchanged(record.sources),
                        failure: None,
                    });
                }
                remark_once(
                    "note: repeating the runs of a finished comparison, because the script's data may have changed; pass \
                     `--reuse` to reuse them",
                );
                outdated.push(directory);
            }
        }
        if self.config.lacks_step_time() {
            Measurement::announce();
        }
        let directory = cache::free_directory(&self.directory).await?;
        let start =
            Start::New { name: None, directory: Some(directory.clone()), planned: planned.map(Box::new) };
        let modules = ImportedModules::new(self.config.workload.script().unwrap_or_default())?;
        self.collect(CollectionStep::Begin(directory.clone()), interrupts).await?;
        cache::begin(&directory)?;
        self.metric.iter().try_for_each(|choice| choice.save(&directory))?;
        let ended = self.launch(start, self.options(modules.file(), overlap), interrupts).await;
        // The next command would otherwise take what the user has saved there in the meantime for this run's.
        let failure = ended.inspect_err(|_| drop(self.collection.check()))?;
        // A measurement stops its run on purpose.
        let is_measured = self.config.lacks_step_time() && Measurement::read(&directory, None).is_ok();
        let failure = failure.filter(|_| !is_measured);
        let status = failure.as_ref().map_or(RunStatus::Completed, |failure| self.status_after(failure));
        self.collect(CollectionStep::End(directory.clone()), interrupts).await?;
        let sources = modules.sources()?;
        cache::store(&directory, (key, hosts), sources.stored(), &status)?;
        if !matches!(status, RunStatus::Failed { .. }) {
            outdated.iter().try_for_each(|directory| set_state(directory, State::Discarded))?;
        }
        match failure {
            Some(failure)
                if failure.kind == Some(FailureKind::CannotOverlap)
                    && overlap == OverlapRequest::IfPossible =>
            {
                Err(failure)
            }
            _ => Ok(ExperimentResult { directory, status, is_cached: false, sources, failure }),
        }
    }

    /// Makes the finished run of another experiment with the same settings this one's. Returns its new directory.
    ///
    /// # Errors
    /// If it cannot be moved.
    pub(crate) async fn adopt(&self, run: &Path) -> Outcome<PathBuf> {
        if run.parent() == self.directory.parent() {
            return Ok(run.to_owned());
        }
        let directory = cache::free_directory(&self.directory).await?;
        directory.parent().into_iter().try_for_each(run_dir::create)?;
        std::fs::rename(run, &directory)
            .or_fail(Exit::System, format!("could not move {}", run.display()))?;
        Ok(directory)
    }

    /// Returns why the run failed, if it did.
    async fn launch(
        &self,
        start: Start,
        options: LaunchOptions,
        interrupts: &mut Interrupts,
    ) -> Outcome<Option<Failure>> {
        // The run's own time limit begins only when its script has joined.
        let limit = self.time_limit.filter(|_| self.config.workload.script().is_some());
        let run = tokio::select! {
            run = prepare(&self.config, start, options, interrupts) => run?,
            () = or_never(limit.map(tokio::time::sleep)) => {
                let failure = Failure::new(Exit::Run, "the script did not join the run within the time limit");
                return Err(failure.with_kind(FailureKind::TimedOut));
            }
        };
        match run.execute(interrupts).await {
            Err(failure) if ends_series(&failure) => Err(failure),
            // A run that is already shutting down takes a signal only as a request to hurry.
            ended => interrupts.check().map(|()| ended.err()),
        }
    }

    pub(super) fn status_after(&self, failure: &Failure) -> RunStatus {
        match failure.kind {
            Some(FailureKind::TimedOut) => {
                RunStatus::TimedOut { after_s: self.time_limit.unwrap_or_default().as_secs() }
            }
            Some(FailureKind::Diverged) => RunStatus::Diverged { reason: failure.message() },
            Some(FailureKind::CannotOverlap) | None => RunStatus::Failed { reason: failure.message() },
        }
    }

    /// Takes this step on every host.
    async fn collect(&self, step: CollectionStep, interrupts: &mut Interrupts) -> Outcome<()> {
        self.collection.take(&step)?;
        let Some(cluster) = &self.cluster else { return Ok(()) };
        cluster.collect(&self.collection, &step);
        // Some modes complete without a lost host. This notices that, so that such a run is not reused.
        interrupts.race(cluster.end_run()).await
    }

    fn options(&self, modules_file: &Path, overlap: OverlapRequest) -> LaunchOptions {
        // A script's evaluator is one of the run's processes, and ends with them.
        let can_defer = self.stop_at.is_none() && self.config.workload.script().is_none();
        LaunchOptions {
            checkpoints: None,
            restarts: RESTARTS,
            recovers_exactly: true,
            overlap,
            nproc_per_worker: self.config.settings.cluster.processes.nproc_per_worker,
            connect_timeout_s: CONNECT_TIMEOUT_S,
            target: self.stop_at,
            time_limit: self.time_limit,
            is_compared: true,
            evaluation: if can_defer { EvalTiming::Deferred } else { EvalTiming::Live },
            client_updates: self.config.client_updates,
            lr_factor: self.config.lr_factor,
            quiet: true,
            json: false,
            started: SystemTime::now(),
            node: None,
            cluster: self.cluster.clone(),
            modules_file: Some(modules_file.to_owned()),
        }
    }
}

/// Whether a failure stops all experiments, instead of being the result of one.
pub(super) fn ends_series(failure: &Failure) -> bool {
    failure.exit == Exit::Interrupted || failure.error.is::<IncompleteRecord>()
}
