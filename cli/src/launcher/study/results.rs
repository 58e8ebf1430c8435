//! Records the validation results of a study, and saves its best model.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use windlass_common::ids::Step;
use windlass_common::plan::{Mode, Plan};
use windlass_common::records::{Evaluation, Event, EventLine, Metrics, Summary};
use windlass_common::wire::Validation;
use windlass_ps::study::{ExportKind, StudyReport};

use super::description::Description;
use crate::error::Outcome;
use crate::launcher::finish::set_test_metrics;
use crate::run_dir::metrics::MetricsWriter;
use crate::run_dir::{BEST_FILE, EVALUATIONS_FILE, model_file, summary};
use crate::ui::remark;

/// The mean results of the models that a quorum has validated.
pub(super) struct Results {
    directory: PathBuf,
    plan: Plan,
    description: Option<Arc<Description>>,
    writer: MetricsWriter,
    by_round: BTreeMap<u64, Evaluation>,
}

impl Results {
    /// Continues the results in the directory.
    pub(super) fn open(directory: &Path, plan: &Plan, description: Option<Arc<Description>>) -> Self {
        let (plan, writer) = (plan.clone(), MetricsWriter::new(directory, plan));
        let mut results =
            Self { directory: directory.to_owned(), plan, description, writer, by_round: BTreeMap::new() };
        let text = std::fs::read_to_string(directory.join(EVALUATIONS_FILE)).unwrap_or_default();
        for evaluation in text.lines().filter_map(|line| serde_json::from_str::<Evaluation>(line).ok()) {
            results.insert(evaluation);
        }
        results
    }

    /// Takes note of what the server reports. Training continues if a file cannot be written.
    pub(super) fn add(&mut self, report: &StudyReport) {
        match report {
            StudyReport::Event { line: EventLine { at_us, event }, examples } => match event {
                Event::Validated { mean, has_quorum: true, .. } => {
                    let evaluation = Evaluation::new(&self.plan, *examples, mean.round, metrics_of(mean));
                    self.record(Evaluation { at_us: *at_us, step: Some(mean.round), ..evaluation });
                }
                Event::Closed(_) | Event::Ended { .. } => self.writer.add_logged(),
                _ => {}
            },
            StudyReport::Exported { what: ExportKind::Model(Step(round)), elements }
                if self.best() == Some(*round) =>
            {
                if let Err(failure) = self.save_best(elements.clone()) {
                    tracing::warn!("{}", failure.message());
                }
            }
            StudyReport::Exported { .. } | StudyReport::Readiness(_) => {}
        }
    }

    /// Adds the results to the summary of a complete study.
    pub(super) fn finish(&self) -> Outcome<()> {
        let Some(mut summary) = summary::read(&self.directory)? else { return Ok(()) };
        let last = self.by_round.get(&summary.rounds);
        if last.is_some() && self.best() == Some(summary.rounds) {
            self.remove_best();
        }
        self.explain_early_end(&summary);
        let launcher = &mut summary.launcher;
        set_test_metrics(launcher, &self.plan, &last.map(|last| last.metrics.clone()).unwrap_or_default());
        launcher.evaluations = self.by_round.values().cloned().collect();
        summary::write(&self.directory, &summary)
    }

    fn explain_early_end(&self, summary: &Summary) {
        let done = if matches!(self.plan.mode, Mode::Fedavg(_)) { summary.rounds } else { summary.steps };
        let Some(planned) = self.plan.study_rounds().filter(|&all| done < all && !self.plan.is_combiner())
        else {
            return;
        };
        let target = self.plan.study.and_then(|study| study.target);
        let ended = format!("training ended after {done} of {planned} rounds");
        match target.is_some() && self.by_round.values().any(|result| result.metrics.accuracy >= target) {
            true => remark(&format!("{ended}, because the sites reported the target accuracy")),
            false => remark(&format!(
                "warning: {ended}\nhint: a study ends when too few scripts have epochs left; to \
                 continue, give the scripts more epochs, and resume with a larger `--rounds`"
            )),
        }
    }

    fn record(&mut self, evaluation: Evaluation) {
        if self.best() >= evaluation.step {
            // After a rollback, that model is no longer part of the study's history.
            self.remove_best();
        }
        self.writer.add_evaluation(&evaluation);
        self.insert(evaluation);
    }

    /// A round that is repeated discards the results of all later ones.
    fn insert(&mut self, evaluation: Evaluation) {
        let round = evaluation.step.unwrap_or_default();
        self.by_round.split_off(&round);
        self.by_round.insert(round, evaluation);
    }

    /// The round of the best model, and the latest of equal ones.
    fn best(&self) -> Option<u64> {
        let metric = self.plan.ranking_metric();
        let best = self.by_round.iter().reduce(|best, later| {
            if metric.prefers(&best.1.metrics, &later.1.metrics) { best } else { later }
        });
        best.map(|(&round, _)| round)
    }

    fn save_best(&self, mut parameters: Vec<f32>) -> Outcome<()> {
        let file = self.directory.join(BEST_FILE);
        self.plan.result_schema().finish(&self.plan.model.variables, &mut parameters);
        model_file::write(&file, &self.plan, &parameters)?;
        self.description.iter().try_for_each(|description| description.complete(&file))
    }

    fn remove_best(&self) {
        // There may be none.
        let _ = std::fs::remove_file(self.directory.join(BEST_FILE));
    }
}

fn metrics_of(validation: &Validation) -> Metrics {
    let mut metrics = BTreeMap::from_iter(validation.metrics.iter().cloned());
    Metrics { accuracy: metrics.remove("accuracy"), loss: metrics.remove("loss"), metrics }
}
