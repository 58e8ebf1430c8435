//! Reads a run directory, even while the run is in progress.
//!
//! This is the only reader of a run's logs. Only it knows what a rollback undoes, and which time counts as training.

mod clock;
mod curve;
mod history;
mod logged;
mod markers;
mod metric_choice;
mod metric_pattern;
mod printed;
mod rounds;
mod script_metrics;
mod steps;
#[cfg(test)]
mod tests;
mod validations;
mod worker_validations;

use std::path::{Path, PathBuf};

use windlass_common::exit::{Exit, FailureKind};
use windlass_common::metric::{LOSS, Metric};
use windlass_common::plan::Plan;
use windlass_common::records::{COMPLETED, Evaluation, EventLine, InitialModel, Metrics, Summary};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_report::{EvaluationSet, LearningRateSearch, Outcome as RunStatus};
use windlass_study::{DEFAULT_RUN, ROSTER_FILE};

use crate::ModeName;
use crate::evaluation::warnings::unreported_metric;
use crate::run_dir::ranking::Ranking;
use crate::run_dir::tail::Tail;
use crate::run_dir::{
    EVALUATIONS_FILE, EVENTS_FILE, LOGS, PLAN_FILE, is_script_plan, read_plan, summary, transcript,
    write_whole,
};
pub use history::History;
use logged::Source;
pub use logged::VALIDATION_PREFIX;
pub use metric_choice::{CHOICE_FILE, MetricChoice};
pub use metric_pattern::MetricPattern;
use printed::Printed;
pub use rounds::Rounds;
pub use validations::{Validations, final_round};

const TUNING_FILE: &str = "tuning.json";
const ROW_NAME_FILE: &str = "row.txt";
const INHERITED_FILE: &str = "inherited.txt";
/// What a run directory holds.
#[derive(Debug)]
pub struct RunRecord {
    /// The run directory.
    pub directory: PathBuf,
    /// The plan, with the metric by which the run is ranked.
    pub plan: Plan,
    /// `None` if the run is in progress, or was killed.
    pub summary: Option<Summary>,
    /// How the run has ended.
    pub status: RunStatus,
    /// The results of the run's models in order, whoever has evaluated them. None is of a model that a rollback has undone.
    pub evaluations: Vec<Evaluation>,
    /// Where those come from, if the script has made them itself.
    pub(crate) source: Option<Source>,
    /// The examples of the last evaluation that only the local model of rank 0 had trained on.
    pub(crate) local_examples: u64,
    /// Whether the script reports its accuracy in percent. The evaluations have fractions.
    pub is_in_percent: bool,
    /// Why the final model has no evaluation, if that was attempted.
    pub(crate) not_evaluated: Option<String>,
    events: Tail<History>,
    /// The launcher's evaluations.
    recorded: Tail<Vec<Evaluation>>,
    /// The run's pattern, if it has one, and what that has found in the script's output.
    printed: Option<(MetricPattern, Tail<Printed>)>,
}

impl RunRecord {
    /// Reads a run directory of this version or an earlier one.
    ///
    /// # Errors
    /// If its plan or its summary is missing or invalid, except that a run need not have a summary yet.
    pub fn read(directory: &Path) -> Outcome<Self> {
        let mut record = Self::new(directory, read_plan(&directory.join(PLAN_FILE))?);
        record.refresh()?;
        Ok(record)
    }

    /// A record of the run with this plan, which has read none of its logs yet.
    pub fn new(directory: &Path, mut plan: Plan) -> Self {
        let mut pattern = None;
        if let Some(choice) = MetricChoice::load(directory) {
            (plan.metric, pattern) = (choice.metric, choice.pattern.and_then(|text| text.parse().ok()));
        }
        Self {
            directory: directory.to_owned(),
            plan,
            summary: None,
            status: status(None, None),
            evaluations: Vec::new(),
            source: None,
            local_examples: 0,
            is_in_percent: false,
            not_evaluated: None,
            events: Tail::new(directory.join(EVENTS_FILE)),
            recorded: Tail::new(directory.join(EVALUATIONS_FILE)),
            printed: pattern.map(|pattern| (pattern, Tail::new(directory.join(transcript::FILE)))),
        }
    }

    /// Reads what has been written since the last call.
    ///
    /// # Errors
    /// If the summary is invalid.
    pub fn refresh(&mut self) -> Outcome<()> {
        // A summary is written after the lines that it covers.
        let summary =
            summary::read(&self.directory).map_err(|failure| Failure { exit: Exit::Input, ..failure })?;
        self.plan.metric = self.plan.metric.take().or_else(|| Some(Ranking::load(&self.directory)?.metric));
        self.follow(|_, _| {});
        self.set_summary(summary);
        Ok(())
    }

    /// Reads the new lines of the logs, and shows `visit` each event with the history up to it.
    pub(crate) fn follow(&mut self, mut visit: impl FnMut(&EventLine, &History)) {
        let plan = &self.plan;
        self.events.follow(|history, text| {
            history.add_text(text, plan).iter().for_each(|line| visit(line, history))
        });
        // In a study, only the round identifies the model, because training continues while the sites validate.
        let position = |of: &Evaluation| (plan.study.is_none().then_some(of.examples), of.step);
        self.recorded.follow(|evaluations, line| {
            let Ok(next) = serde_json::from_str(line) else { return };
            while evaluations.pop_if(|last| position(last) >= position(&next)).is_some() {}
            evaluations.push(next);
        });
        if let Some((pattern, found)) = &mut self.printed {
            let unnamed = plan.metric.clone().unwrap_or_default().name;
            found.follow(|found, line| found.add(line, pattern, &unnamed));
        }
    }

    pub(crate) fn set_summary(&mut self, summary: Option<Summary>) {
        self.summary = summary.filter(Summary::is_final);
        // The summary of a run that has started over covers only its last attempt.
        let started_us = self.summary.as_ref().and_then(|summary| summary.started_us);
        started_us.into_iter().for_each(|at_us| self.events.state.clock.forget_before(at_us));
        self.update_evaluations();
    }

    /// What the event log tells.
    pub fn history(&self) -> &History {
        &self.events.state
    }

    pub(crate) fn update_evaluations(&mut self) {
        (self.source, self.is_in_percent, self.status) =
            (None, false, status(self.summary.as_ref(), self.end_reason()));
        let rollbacks = if self.plan.study.is_none() { &self.history().rollbacks[..] } else { &[] };
        let counts = |it: &&Evaluation| {
            rollbacks.iter().all(|back| it.at_us > back.at_us || it.examples <= back.examples)
        };
        self.evaluations = match &self.summary {
            Some(summary) if !summary.launcher.evaluations.is_empty() => summary.launcher.evaluations.clone(),
            _ => self.recorded.state.iter().filter(counts).cloned().collect(),
        };
        self.read_script_metrics();
        // Rounding can take a fraction slightly above 1.
        if self.plan.study.is_none() && self.best_accuracy() > 1.001 {
            self.convert_from_percent();
        }
        // The servers do not see the parameters of a process group in sync, so nothing else would notice this.
        let is_diverged = |last: &Metrics| {
            last.loss
                .iter()
                .chain(last.metrics.get(&self.plan.ranking_metric().name))
                .any(|value| !value.is_finite())
        };
        if self.has_own_metrics() && self.final_metrics().is_some_and(is_diverged) {
            self.status = RunStatus::Diverged { reason: "the script's last result is not finite".into() };
        }
    }

    fn convert_from_percent(&mut self) {
        if !std::mem::replace(&mut self.is_in_percent, true) {
            for accuracy in self.evaluations.iter_mut().flat_map(|it| &mut it.metrics.accuracy) {
                // Dividing 29.9 by 100 would give less than 0.299, and miss that target.
                *accuracy = format!("{accuracy}e-2").parse().unwrap_or(*accuracy);
            }
        }
    }

    /// If one run of a script reports percentages, so do its others, even those that stay below 1%.
    pub fn agree_on_percent(mut records: Vec<&mut Self>) {
        let script = |record: &Self| {
            record
                .summary
                .as_ref()
                .map(|summary| (summary.launcher.command.clone(), summary.launcher.script_hash.clone()))
        };
        let in_percent =
            Vec::from_iter(records.iter().filter(|record| record.is_in_percent).map(|record| script(record)));
        records.retain(|record| in_percent.contains(&script(record)));
        records.into_iter().for_each(Self::convert_from_percent);
    }

    /// The highest accuracy of any evaluation, or NaN.
    pub fn best_accuracy(&self) -> f64 {
        self.metrics().filter_map(|metrics| metrics.accuracy).fold(f64::NAN, f64::max)
    }

    /// The parameters that a script has started from.
    pub fn initial_model(&self) -> Option<&InitialModel> {
        self.history().script.initial_model.as_ref()
    }

    /// The files of an earlier run that this one may have started from, as text.
    pub fn inherited_files(&self) -> Option<String> {
        std::fs::read_to_string(self.directory.join(INHERITED_FILE)).ok()
    }

    /// # Errors
    /// If the file cannot be written.
    pub fn save_inherited_files(&self, files: &str) -> Outcome<()> {
        write_whole(&self.directory, INHERITED_FILE, files)
    }

    /// When the clock starts: once all workers that take part from the beginning are ready for their first step.
    pub fn started_us(&self) -> Option<u64> {
        self.history().clock.started_us().or(self.summary.as_ref()?.started_us)
    }

    /// The seconds of training up to this time, or NaN if the run has not started.
    pub(crate) fn seconds_at(&self, at_us: u64) -> f64 {
        match (self.history().clock.started_us(), self.started_us()) {
            (Some(_), _) => self.history().clock.seconds(at_us),
            // The log is missing.
            (None, started_us) => {
                started_us.map_or(f64::NAN, |from_us| at_us.saturating_sub(from_us) as f64 / 1e6)
            }
        }
    }

    /// When training has ended, or else its latest sign.
    pub(crate) fn end_us(&self) -> u64 {
        let history = self.history();
        let Some(summary) = &self.summary else { return history.clock.last_activity_us() };
        // An evaluation point can follow the last step of shard 0, for example if the last rounds are abandoned.
        let points = self.evaluations.iter().filter_map(|evaluation| history.points.get(&evaluation.point?));
        // A script's own validation is on the clock.
        let own_us = self.final_evaluation().filter(|_| self.has_own_metrics()).map(|last| last.at_us);
        points.map(|&(at_us, _)| at_us).chain(own_us).fold(summary.last_step_us, u64::max)
    }

    /// The seconds that the run has trained so far.
    pub fn seconds(&self) -> f64 {
        self.seconds_at(self.end_us()).max(0.0)
    }

    /// Whether the run was stopped by Ctrl-C or SIGTERM.
    pub fn was_interrupted(&self) -> bool {
        self.end_reason().is_some_and(markers::is_interruption)
    }

    /// Why the run has ended, unless it is in progress or was killed.
    pub fn end_reason(&self) -> Option<&str> {
        let logged = self.history().end.as_ref().map(|(_, reason)| reason);
        self.summary.as_ref().map(|summary| &summary.reason).or(logged).map(String::as_str)
    }

    /// Whether this is a script's run from a version that did not record its first step.
    pub(crate) fn predates_milestones(&self) -> bool {
        is_script_plan(&self.plan)
            && self.plan.study.is_none()
            && self.summary.as_ref().is_some_and(|summary| summary.version.is_none())
    }

    /// Whether the script's workers have found that they train on the same data.
    pub(crate) fn has_identical_batches(&self) -> bool {
        // Up to version 0.2.0, only the warning in a worker's output tells that.
        let seconds = self.summary.as_ref().and_then(|summary| summary.launcher.seconds);
        self.history().script.has_identical_batches
            || seconds.is_none()
                && Tail::read(self.directory.join(LOGS).join("worker-0.log"), |found, line| {
                    *found |= line.contains("[identical-batches]")
                        || line.contains("computed the same first gradient");
                })
    }

    /// The name of a study's run.
    pub(crate) fn run_name(&self) -> String {
        match self.directory.file_name() {
            _ if self.directory.join(ROSTER_FILE).exists() => DEFAULT_RUN.to_owned(),
            Some(name) => name.to_string_lossy().into_owned(),
            None => self.plan.name.clone(),
        }
    }

    /// Replaces the metric that the run was started with.
    pub fn rank_by(&mut self, metric: &Metric) {
        let is_other = self.plan.ranking_metric() != *metric;
        self.plan.metric = Some(metric.clone());
        if is_other {
            self.update_evaluations();
        }
    }

    /// The ranking metric. If none was chosen and the run has no accuracy, that is the loss.
    pub fn shown_metric(&self) -> Metric {
        let has_only_loss =
            self.plan.metric.is_none() && is_script_plan(&self.plan) && self.best_accuracy().is_nan();
        if has_only_loss { Metric::standard(LOSS) } else { self.plan.ranking_metric() }
    }

    /// Whether the results are those of a script's validation set.
    pub fn reports_validation(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.set == EvaluationSet::Validation)
    }

    /// The results of all evaluations.
    pub fn metrics(&self) -> impl Iterator<Item = &Metrics> {
        self.evaluations.iter().map(|evaluation| &evaluation.metrics)
    }

    /// Describes the problem, if the run has never reported its ranking metric.
    pub fn unreported_metric(&self) -> Option<String> {
        unreported_metric(&self.plan.ranking_metric(), self.metrics())
    }

    /// The search that chose the run's learning rate, if there was one.
    pub fn tuning(&self) -> Option<LearningRateSearch> {
        serde_json::from_slice(&std::fs::read(self.directory.join(TUNING_FILE)).ok()?).ok()
    }

    /// Saves the search that chose the run's learning rate, for later reports.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(crate) fn save_tuning(&self, tuning: &LearningRateSearch) -> Outcome<()> {
        write_whole(&self.directory, TUNING_FILE, &serde_json::to_string(tuning).or_exit(Exit::System)?)
    }

    /// The name that `compare` gave the run's row, if it is not that of its mode.
    pub fn row_name(&self) -> Option<String> {
        let text = std::fs::read_to_string(self.directory.join(ROW_NAME_FILE)).ok()?;
        text.trim().lines().next().map(str::to_owned)
    }

    pub(crate) fn save_row_name(&self, name: &str) -> Outcome<()> {
        write_whole(&self.directory, ROW_NAME_FILE, &format!("{name}\n"))
    }

    /// The run's mode, as `--modes` calls it.
    pub fn mode(&self) -> ModeName {
        let is_diloco = self.plan.mode_label() == ModeName::Diloco.to_string();
        if is_diloco { ModeName::Diloco } else { ModeName::of(&self.plan.mode) }
    }

    /// The metrics of the final model, if the run has completed and has any.
    pub fn final_metrics(&self) -> Option<&Metrics> {
        self.final_evaluation().map(|last| &last.metrics)
    }

    /// Whether the script has made the evaluations itself.
    pub fn has_own_metrics(&self) -> bool {
        self.source.is_some()
    }

    /// Whether those are results, rather than what may be the script's training loss.
    pub(crate) fn has_held_out_metrics(&self) -> bool {
        self.source.as_ref().is_some_and(|source| !source.is_plain_loss || self.plan.metric.is_some())
    }

    /// The evaluations for a live view. Of a script's own metrics, they have the accuracy, the loss and the ranking metric.
    pub fn shown_evaluations(&self) -> impl Iterator<Item = Evaluation> {
        let (metric, is_own) = (self.plan.ranking_metric(), self.has_own_metrics());
        self.evaluations.iter().filter(move |_| !is_own || self.has_held_out_metrics()).cloned().map(
            move |mut it| {
                it.metrics.metrics.retain(|name, _| !is_own || *name == metric.name);
                it
            },
        )
    }

    /// The summary of a completed run.
    pub(crate) fn completed(&self) -> Option<&Summary> {
        self.summary.as_ref().filter(|_| self.status == RunStatus::Completed)
    }

    /// The evaluation of the final model, or else the script's own last one.
    pub(crate) fn final_evaluation(&self) -> Option<&Evaluation> {
        let summary = self.completed()?;
        self.evaluations.last().filter(|last| last.examples >= summary.examples || self.has_own_metrics())
    }
}

fn status(summary: Option<&Summary>, end_reason: Option<&str>) -> RunStatus {
    let Some(summary) = summary else {
        let reason = end_reason.filter(|&reason| reason != COMPLETED);
        return RunStatus::Failed {
            reason: reason
                .unwrap_or("it has no final summary.json, so it is still running or was stopped")
                .into(),
        };
    };
    let reason = summary.reason.clone();
    match summary.failure_kind {
        _ if summary.completed => RunStatus::Completed,
        Some(FailureKind::Diverged) => RunStatus::Diverged { reason },
        Some(FailureKind::TimedOut) => RunStatus::TimedOut { after_s: summary.training_s.round() as u64 },
        Some(FailureKind::CannotOverlap) | None => RunStatus::Failed { reason },
    }
}
