//! Runs the experiments of a comparison, and checks and announces each result.

use std::path::PathBuf;
use std::time::Instant;

use windlass_common::exit::Exit;
use windlass_common::metric::Metric;
use windlass_process::{Failure, Outcome, remark};
use windlass_report::{Outcome as RunStatus, RunResult, describe_metric};
use windlass_runs::record::RunRecord;
use windlass_runs::reporting::Run;

use super::countdown::{Countdown, Kind};
use super::experiment::{Experiment, ExperimentResult, Sources, discard_if_edited, ends_series};
use super::missing_metric;
use super::setup::Setup;
use crate::commands::independence::Independence;
use crate::config::placeholders::PLACEHOLDER_HINT;
use crate::launcher::script::{RejectedFlag, names_flag};
use crate::launcher::signals::Interrupts;
use crate::ui::format::time;

/// What a comparison has learned from its runs so far.
pub(super) struct Runner<'a> {
    pub(super) setup: &'a Setup,
    pub(super) interrupts: &'a mut Interrupts,
    pub(super) countdown: Countdown,
    /// Why the first run that could not start has failed.
    pub(super) first_failure: Option<Failure>,
    pub(super) independence: Independence,
    has_seen_metric: bool,
    sources: Sources,
    /// The directory of every run so far.
    pub(super) directories: Vec<PathBuf>,
}

impl<'a> Runner<'a> {
    pub(super) fn new(
        setup: &'a Setup,
        countdown: Countdown,
        independence: Independence,
        interrupts: &'a mut Interrupts,
    ) -> Self {
        remark(&countdown.announcement());
        Self {
            setup,
            interrupts,
            countdown,
            first_failure: None,
            independence,
            has_seen_metric: false,
            sources: Sources::default(),
            directories: Vec::new(),
        }
    }

    /// Runs an experiment, or reuses its result. A run that fails is a result too.
    ///
    /// # Errors
    /// On an interruption, if the first run fails as all others would, if the script reports no metric, or if
    /// the run cannot be compared with the others.
    pub(super) async fn run(&mut self, experiment: &Experiment, kind: Kind, label: &str) -> Outcome<Run> {
        let (began, mut leftovers) = (Instant::now(), self.independence.leftovers());
        let result = tokio::select! {
            result = experiment.run(self.interrupts) => result,
            never = leftovers.watch() => match never {},
        };
        let mut ended = match result {
            Ok(ended) => ended,
            Err(failure) if ends_series(&failure) || self.prevents_every_start(&failure) => {
                return Err(failure);
            }
            Err(failure) => {
                let (seed, mut status) =
                    (experiment.config.settings.optimization.seed, experiment.status_after(&failure));
                if let (Exit::Run, RunStatus::Failed { reason }) = (failure.exit, &mut status) {
                    self.independence.explain(reason);
                }
                let outcome = describe(
                    &RunResult { outcome: status.clone(), ..RunResult::default() },
                    &self.setup.metric,
                    None,
                );
                remark(&self.countdown.count(kind, None, &format!("{label}: {outcome}")));
                self.first_failure.get_or_insert(failure);
                return Ok(Run::NotStarted { seed, status });
            }
        };
        if let Some(mut failure) = ended.failure.take().filter(|failure| self.would_recur(failure)) {
            failure.problem.hints.push("the other runs were not started, because they would fail too".into());
            return Err(failure);
        }
        if let Some(file) = self.sources.add(std::mem::take(&mut ended.sources)) {
            self.directories
                .iter()
                .chain([&ended.directory])
                .try_for_each(|run| discard_if_edited(run, &file))?;
            return Err(Failure::new(
                Exit::Input,
                format!("{file} was edited during the comparison, so its runs differ in their code"),
            )
            .with_hint("run the same command again, which reuses the runs that had the current code"));
        }
        self.directories.push(ended.directory.clone());
        let took = (!ended.is_cached && ended.status == RunStatus::Completed).then(|| began.elapsed());
        let cached = if ended.is_cached { " (cached)" } else { "" };
        let record = self.read(&ended)?;
        let metric = record.shown_metric();
        let is_whole = kind == Kind::Reported || self.setup.is_script();
        let target = self.setup.flags.target.filter(|_| is_whole && metric == self.setup.metric);
        let outcome = describe(&record.result(target, None), &metric, target);
        let is_real = self.setup.flags.training.emulation.simulate && !record.plan.is_simulated();
        let clock = if is_real { " on this machine" } else { "" };
        remark(&self.countdown.count(kind, took, &format!("{label}{clock}: {outcome}{cached}")));
        self.independence.check(&record, (!ended.is_cached).then_some(leftovers))?;
        Ok(Run::Recorded(Box::new(record)))
    }

    /// If the very first run cannot start, the cause is common to all: a flag, the data, or an error in the script.
    /// A script, though, may support only some of the modes.
    fn prevents_every_start(&self, failure: &Failure) -> bool {
        let is_shared =
            self.setup.is_script() && failure.kind.is_none() && !failure.error.is::<RejectedFlag>();
        self.countdown.is_at_first_run() && (failure.exit != Exit::Run || is_shared)
    }

    /// Whether the very first run has failed in training, for a reason that no flag of another row would change.
    fn would_recur(&self, failure: &Failure) -> bool {
        let flags = &self.setup.flags;
        let differs_only_by_mode = flags.vary.is_none() && flags.set.is_empty();
        let is_of_script = failure.kind.is_none() && !names_flag(&failure.to_string());
        self.countdown.is_at_first_run() && self.setup.is_script() && differs_only_by_mode && is_of_script
    }

    fn read(&mut self, ended: &ExperimentResult) -> Outcome<RunRecord> {
        let mut record = RunRecord::read(&ended.directory)?;
        if ended.status != RunStatus::Completed {
            record.status = ended.status.clone();
        }
        if record.initial_model().is_none()
            && let RunStatus::Failed { reason } = &mut record.status
        {
            self.independence.explain(reason);
        }
        if record.status == RunStatus::Completed && self.setup.is_script() {
            check_scaled_lr(&record)?;
            match missing_metric::check(&record, self.setup) {
                Ok(()) => self.has_seen_metric = true,
                Err(failure) if self.has_seen_metric => {
                    record.status = RunStatus::Failed { reason: failure.message() }
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(record)
    }
}

/// Fails if a run had a factor for its learning rates, and its script had none to multiply.
fn check_scaled_lr(record: &RunRecord) -> Outcome<()> {
    match record.summary.as_ref().map(|summary| &summary.launcher) {
        Some(launcher) if launcher.lr_factor.is_some() && launcher.script_lr.is_none() => {
            Err(Failure::usage(
                "`--lr auto` found no learning rate of a PyTorch or Keras optimizer in the script",
            )
            .with_hint(PLACEHOLDER_HINT))
        }
        _ => Ok(()),
    }
}

/// The outcome of a run in a few words.
fn describe(run: &RunResult, metric: &Metric, target: Option<f64>) -> String {
    match (&run.outcome, run.curve.last()) {
        (RunStatus::Completed, Some(end)) => {
            let early = if run.examples_unevaluated > 0 { " (not the final model)" } else { "" };
            let result = describe_metric(metric, end.value(metric)) + early;
            let when = if run.target_is_upper_bound { "within" } else { "after" };
            let to_target = target.map(|target| match &run.at_target {
                Some(cost) => {
                    format!(", reached {} {when} {:.1} s", describe_metric(metric, target), cost.seconds)
                }
                None => format!(", never reached {}", describe_metric(metric, target)),
            });
            format!("{result} after {:.1} s{}", end.seconds, to_target.unwrap_or_default())
        }
        (RunStatus::Completed, None) => "no evaluation".into(),
        (RunStatus::Diverged { reason }, _) => format!("diverged: {reason}"),
        (RunStatus::TimedOut { after_s }, _) => format!("timed out after {}", time(*after_s as f64)),
        (RunStatus::Failed { reason }, _) => format!("failed: {reason}"),
    }
}
