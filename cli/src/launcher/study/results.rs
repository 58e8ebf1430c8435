//! Records the validation results of a study's run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use windlass_checkpoint::file_digest;
use windlass_common::codec::Patch;
use windlass_common::exit::Exit;
use windlass_common::ids::Step;
use windlass_common::plan::Plan;
use windlass_common::records::{Evaluation, Event, EventLine, Summary};
use windlass_common::wire::RunResult;
use windlass_process::{OrExit, Outcome, remark};
use windlass_ps::study::{ExportKind, StudyReport};
use windlass_runs::MetricsWriter;
use windlass_runs::record::{RunRecord, Validations, final_round};
use windlass_runs::run_dir::{BEST_FILE, MODEL_FILE, model_file, summary};
use windlass_study::{DEFAULT_RUN, Offer};

use super::best::{BestModel, link};
use super::description::Description;
use crate::launcher::finish::set_test_metrics;
use crate::ui::privacy;

/// The mean results of the models that a quorum has validated.
pub(super) struct Results {
    directory: PathBuf,
    plan: Plan,
    description: Option<Arc<Description>>,
    writer: MetricsWriter,
    by_round: BTreeMap<u64, Evaluation>,
    /// The sites' results for the models that have not been ranked yet.
    unranked: Validations,
    best: BestModel,
}

impl Results {
    /// Continues the results in the directory.
    pub(super) fn open(directory: &Path, plan: &Plan, description: Option<Arc<Description>>) -> Self {
        let (plan, mut writer) = (plan.clone(), MetricsWriter::new(directory, plan));
        writer.follow();
        let (unranked, best) =
            (writer.record().history().validations.clone(), BestModel::open(directory, &plan));
        let mut results = Self {
            directory: directory.to_owned(),
            plan,
            description,
            writer,
            by_round: BTreeMap::new(),
            unranked,
            best,
        };
        for evaluation in results.writer.record().evaluations.clone() {
            results.insert(evaluation);
        }
        if let Err(failure) = results.adopt_unranked_best() {
            tracing::warn!("{}", failure.message());
        }
        results
    }

    /// Takes note of what the server reports. Training continues if a file cannot be written.
    pub(super) fn add(&mut self, report: &StudyReport) {
        match report {
            StudyReport::Event { line, examples } => self.add_event(line, *examples),
            StudyReport::Exported { what: ExportKind::Model(Step(round)), elements } => {
                if let Err(failure) = self.rank(*round, elements) {
                    tracing::warn!("{}", failure.message());
                }
            }
            StudyReport::Exported { .. } | StudyReport::Readiness(_) => {}
        }
    }

    /// The rounds whose models can still become the best one.
    pub(super) fn best_rounds(&self) -> Vec<u64> {
        self.best.ranking.iter().flat_map(|ranking| ranking.rounds()).collect()
    }

    /// Adds the results to the summary of a complete run, and returns what it offers to the sites.
    pub(super) fn finish(&self, run: &str) -> Outcome<Offer> {
        let summary = summary::read(&self.directory)?;
        let final_round = summary.as_ref().map(|summary| final_round(&self.plan, summary));
        let final_round = final_round.or(self.by_round.keys().last().copied()).unwrap_or(0);
        if let Some(mut summary) = summary {
            self.explain_early_end(&summary);
            let mut plan = self.plan.clone();
            plan.metric = self.best.ranking.as_ref().map(|ranking| ranking.metric.clone()).or(plan.metric);
            let last = self.by_round.get(&final_round).map(|last| last.metrics.clone());
            set_test_metrics(&mut summary.launcher, &plan, &last.unwrap_or_default());
            summary.launcher.evaluations = self.by_round.values().cloned().collect();
            summary::write(&self.directory, &summary)?;
        }
        let (best_round, codec) = (self.best.finish(final_round)?, self.plan.codecs.pull);
        if best_round.is_some() && codec.compresses() && Patch::for_codec(codec).is_none() {
            remark(&format!(
                "note: the sites validated the best model rounded to {codec}, but its file is not rounded"
            ));
        }
        let model = self.directory.join(MODEL_FILE);
        let digest =
            file_digest(&model).or_fail(Exit::Input, format!("could not read {}", model.display()))?;
        // Two runs can end with the same model. The rosters of earlier versions have the digest alone.
        let id = if run == DEFAULT_RUN { digest } else { format!("{run}/{digest}") };
        Ok(offer_of(&self.directory, RunResult { id, final_round, best_round }))
    }

    fn add_event(&mut self, EventLine { at_us, event }: &EventLine, examples: u64) {
        self.unranked.add(event);
        match event {
            Event::Validated { mean, has_quorum: true, .. } if self.unranked.ended_at != Some(mean.round) => {
                let evaluation = Evaluation::new(&self.plan, examples, mean.round, mean.to_metrics());
                let evaluation = Evaluation { at_us: *at_us, step: Some(mean.round), ..evaluation };
                self.writer.add_evaluation(&evaluation);
                self.insert(evaluation);
            }
            Event::Closed(_) | Event::Ended { .. } => _ = self.writer.follow(),
            _ => {}
        }
    }

    fn explain_early_end(&self, summary: &Summary) {
        if let Some(warning) = privacy::budget_warning(&self.plan, summary) {
            return remark(&format!("warning: {warning}"));
        }
        let done = final_round(&self.plan, summary);
        let Some(planned) = self.plan.study_rounds().filter(|&all| done < all && !self.plan.is_combiner())
        else {
            return;
        };
        let target = self.plan.study.and_then(|study| study.target);
        let ended = format!("training ended after {done} of {planned} rounds");
        let metric = self.plan.ranking_metric();
        let mut values = self.by_round.values().filter_map(|result| metric.value_in(&result.metrics));
        match target.is_some_and(|target| values.any(|value| metric.reaches(value, target))) {
            true => remark(&format!("{ended}, because the sites reported the target {}", metric.name)),
            false => remark(&format!(
                "warning: {ended} [out-of-epochs]\nhint: a study ends when too few scripts have epochs left; to \
                 continue, give the scripts more epochs, and resume with a larger `--rounds`"
            )),
        }
    }

    /// A round that is repeated discards the results of all later ones.
    fn insert(&mut self, evaluation: Evaluation) {
        let round = evaluation.step.unwrap_or_default();
        self.by_round.split_off(&round);
        self.by_round.insert(round, evaluation);
    }

    fn rank(&mut self, round: u64, parameters: &[f32]) -> Outcome<()> {
        if self.unranked.ended_at == Some(round) && self.best_rounds().contains(&round) {
            return Ok(());
        }
        self.unranked.by_round = self.unranked.by_round.split_off(&round);
        let Some(sites) = self.unranked.by_round.get(&round).cloned() else { return Ok(()) };
        self.best.consider(round, sites, |file| {
            let mut parameters = parameters.to_vec();
            self.plan.result_schema().finish(&self.plan.model.variables, &mut parameters);
            model_file::write(file, &self.plan, &parameters)?;
            self.description.iter().try_for_each(|description| description.complete(file))
        })
    }

    /// Earlier versions saved the model with the best mean, but no ranking.
    fn adopt_unranked_best(&mut self) -> Outcome<()> {
        let (file, metric) = (self.directory.join(BEST_FILE), self.plan.ranking_metric());
        if self.best.ranking.is_some() || !file.exists() || self.plan.is_combiner() {
            return Ok(());
        }
        let best = self.by_round.iter().reduce(|best, later| {
            if metric.prefers(&best.1.metrics, &later.1.metrics) { best } else { later }
        });
        match best.and_then(|(round, _)| self.unranked.by_round.get_key_value(round)) {
            Some((&round, sites)) => {
                self.best.consider(round, sites.clone(), |candidate| link(&file, candidate))
            }
            None => Ok(()),
        }
    }
}

/// The offer of a result whose models are in this directory.
pub(super) fn offer_of(directory: &Path, result: RunResult) -> Offer {
    let validations = RunRecord::read(directory).map(|record| record.all_validations()).unwrap_or_default();
    let sites = validations.names.keys().copied();
    let validated_by = sites
        .filter(|&site| result.models().all(|(_, round)| validations.of(site, round).is_some()))
        .collect();
    Offer { directory: directory.to_owned(), result, validated_by }
}
