//! Reads a run directory.

use std::path::{Path, PathBuf};

use windlass_common::exit::{Exit, FailureKind};
use windlass_common::metric::{LOSS, Metric};
use windlass_common::plan::Plan;
use windlass_common::records::{Evaluation, Metrics, Summary};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_report::{EvaluationSet, LearningRateSearch, Outcome as RunStatus};
use windlass_study::{DEFAULT_RUN, ROSTER_FILE};

use super::logged::Source;
use super::metric_choice::MetricChoice;
use super::timeline::Timeline;
use crate::ModeName;
use crate::evaluation::family::{Family, RunData};
use crate::evaluation::load_data;
use crate::evaluation::scorer::Scorer;
use crate::evaluation::warnings::unreported_metric;
use crate::run_dir::metrics::EvaluationLog;
use crate::run_dir::ranking::Ranking;
use crate::run_dir::tail::Tail;
use crate::run_dir::{
    INITIAL_FILE, LOGS, MODEL_FILE, PLAN_FILE, is_script_plan, read_plan, summary, write_whole,
};

const TUNING_FILE: &str = "tuning.json";
const ROW_NAME_FILE: &str = "row.txt";
const INHERITED_FILE: &str = "inherited.txt";
/// What marks the Python package's warning in a log: its name, or its text from before it had one.
const IDENTICAL_BATCHES: [&str; 2] =
    ["[identical-batches]", "warning: all workers computed the same first gradient"];

/// What a run directory holds.
#[derive(Debug)]
pub struct RunRecord {
    pub directory: PathBuf,
    pub plan: Plan,
    /// `None` if the run is in progress, or was killed.
    pub summary: Option<Summary>,
    pub status: RunStatus,
    pub(super) evaluations: Vec<Evaluation>,
    /// Where those come from, if the script has made them itself.
    pub(super) source: Option<Source>,
    /// Whether the script reports its accuracy in percent. The evaluations have fractions.
    pub is_in_percent: bool,
    pub(super) timeline: Timeline,
    /// Why the final model has no evaluation, if that was attempted.
    pub(super) not_evaluated: Option<String>,
}

impl RunRecord {
    /// Reads a run directory of this version or an earlier one.
    ///
    /// # Errors
    /// If its plan or its summary is missing or invalid, except that a run need not have a summary yet.
    pub fn read(directory: &Path) -> Outcome<Self> {
        let mut plan = read_plan(&directory.join(PLAN_FILE))?;
        plan.metric = MetricChoice::load(directory).map_or(plan.metric, |choice| choice.metric);
        plan.metric = plan.metric.or_else(|| Some(Ranking::load(directory)?.metric));
        let mut summary = summary::read(directory)
            .map_err(|failure| Failure { exit: Exit::Input, ..failure })?
            .filter(Summary::is_final);
        if let Some(summary) = summary.as_mut().filter(|_| plan.study.is_some()) {
            let digest = windlass_checkpoint::file_digest(&directory.join(INITIAL_FILE)).ok();
            summary.launcher.init_from = digest.map(|digest| format!("{INITIAL_FILE} (#{digest:.8})"));
        }
        let (status, timeline) = (status(summary.as_ref()), Timeline::read(directory));
        let (directory, (evaluations, source, is_in_percent, not_evaluated)) =
            (directory.to_owned(), Default::default());
        let mut record = Self {
            directory,
            plan,
            summary,
            status,
            evaluations,
            source,
            is_in_percent,
            timeline,
            not_evaluated,
        };
        record.read_evaluations();
        Ok(record)
    }

    fn read_evaluations(&mut self) {
        (self.source, self.is_in_percent) = (None, false);
        self.evaluations = match &self.summary {
            Some(summary) if !summary.launcher.evaluations.is_empty() => summary.launcher.evaluations.clone(),
            _ => EvaluationLog::new(&self.directory).read(&self.plan).to_vec(),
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

    /// A digest of the weights that a script has started from.
    pub fn initial_weights(&self) -> Option<&str> {
        self.timeline.initial_model.as_ref().map(|model| model.weights.as_str())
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
        let summary = self.summary.as_ref();
        let servers_us = summary.and_then(|summary| summary.started_us).or(self.timeline.started_us)?;
        let first_step_us = summary.and_then(|summary| summary.first_step_us).unwrap_or(u64::MAX);
        Some(
            self.timeline
                .ready_us
                .iter()
                .copied()
                .filter(|&at_us| at_us <= first_step_us)
                .fold(servers_us, u64::max),
        )
    }

    /// Whether this is a script's run from a version that did not record its first step.
    pub(super) fn predates_milestones(&self) -> bool {
        is_script_plan(&self.plan)
            && self.plan.study.is_none()
            && self.summary.as_ref().is_some_and(|summary| summary.version.is_none())
    }

    /// Whether the script's workers have warned that they train on the same data.
    pub(super) fn has_identical_batches(&self) -> bool {
        Tail::read(self.directory.join(LOGS).join("worker-0.log"), |found, line| {
            *found |= IDENTICAL_BATCHES.iter().any(|mark| line.contains(mark));
        })
    }

    /// The name of a study's run.
    pub fn run_name(&self) -> String {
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
            self.read_evaluations();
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
    pub(super) fn save_tuning(&self, tuning: &LearningRateSearch) -> Outcome<()> {
        write_whole(&self.directory, TUNING_FILE, &serde_json::to_string(tuning).or_exit(Exit::System)?)
    }

    /// The name that `compare` gave the run's row, if it is not that of its mode.
    pub fn row_name(&self) -> Option<String> {
        let text = std::fs::read_to_string(self.directory.join(ROW_NAME_FILE)).ok()?;
        text.trim().lines().next().map(str::to_owned)
    }

    pub(super) fn save_row_name(&self, name: &str) -> Outcome<()> {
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

    /// The summary of a completed run.
    pub(super) fn completed(&self) -> Option<&Summary> {
        self.summary.as_ref().filter(|_| self.status == RunStatus::Completed)
    }

    /// The evaluation of the final model, or else the script's own last one.
    pub(super) fn final_evaluation(&self) -> Option<&Evaluation> {
        let summary = self.completed()?;
        self.evaluations.last().filter(|last| last.examples >= summary.examples || self.has_own_metrics())
    }

    /// Evaluates the final model unless a launcher has. `scorer` is the run's data, or the reason why it is missing.
    pub(super) fn evaluate_final_model(&mut self, scorer: Result<&Scorer, &str>) {
        let (Some(summary), None) = (self.completed(), self.final_evaluation()) else { return };
        let evaluate =
            |data: &dyn RunData| data.evaluate_file(&self.directory.join(MODEL_FILE), &self.plan, None);
        let metrics = match scorer {
            Ok(scorer) => evaluate(scorer).map_err(|failure| failure.message()),
            Err(reason) if Family::of_plan(&self.plan).is_in_memory() => Err(reason.to_owned()),
            _ => load_data(&self.plan, None)
                .and_then(|data| evaluate(&*data))
                .map_err(|failure| failure.message()),
        };
        match metrics {
            Ok(metrics) => {
                let evaluation = Evaluation::new(&self.plan, summary.examples, summary.steps, metrics);
                self.evaluations.push(Evaluation {
                    pushes: summary.pushes,
                    at_us: summary.last_step_us,
                    ..evaluation
                });
            }
            Err(reason) => self.not_evaluated = Some(reason),
        }
    }
}

fn status(summary: Option<&Summary>) -> RunStatus {
    let Some(summary) = summary else {
        return RunStatus::Failed {
            reason: "it has no final summary.json, so it is still running or was stopped".into(),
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
