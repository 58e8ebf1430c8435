//! Reads the evaluations that a script has made itself, and places each where it was made.

use std::collections::BTreeSet;
use std::path::Path;

use windlass_common::plan::Mode;
use windlass_common::records::Evaluation;
use windlass_report::EvaluationSet;

use super::RunRecord;
use super::logged::{self, Logged, Source};
use super::metric_choice::MetricChoice;
use super::progress::{Progress, Trained};
use crate::MetricPattern;
use crate::run_dir::transcript;
use crate::run_dir::worker_validations::WorkerValidations;

/// The run's pattern, if it has one, and what that finds.
fn printed(run: &Path) -> Option<(String, Vec<Logged>)> {
    let MetricChoice { metric, pattern } = MetricChoice::load(run)?;
    let (pattern, metric, mut calls) =
        (pattern?.parse::<MetricPattern>().ok()?, metric.unwrap_or_default(), Vec::new());
    transcript::read(run, |line| {
        let metrics = pattern.find(&line.text, &metric.name);
        calls.extend((!metrics.is_empty()).then_some(Logged { at_us: line.at_us, step: None, metrics }));
    });
    Some((pattern.as_str().to_owned(), calls))
}

impl RunRecord {
    /// The names of the metrics that the script has logged.
    pub fn logged_names(&self) -> BTreeSet<String> {
        logged::names(&[self.timeline.calls.pooled(), self.validations()].concat())
    }

    /// Uses the script's own evaluations, if the run has a pattern or no others.
    pub(super) fn read_script_metrics(&mut self) {
        // What simulated clients and sites log is about their own models.
        let has_one_model = self.plan.training.share.is_some() && self.plan.study.is_none();
        let (pattern, mut calls) = match printed(&self.directory) {
            Some((pattern, calls)) => (Some(pattern), calls),
            None if has_one_model && self.evaluations.is_empty() => (None, self.timeline.calls.pooled()),
            None => return,
        };
        let metric = self.plan.ranking_metric();
        let validations = self.validations();
        let is_validated = logged::evaluations(&validations, &metric).is_some()
            && !logged::is_preferred(&calls, &validations, &metric);
        if is_validated {
            calls = validations;
        }
        if self.plan.is_process_group() {
            calls.retain(|call| call.at_us >= self.timeline.restarted_us);
        }
        self.evaluations.clear();
        let Some((source, found)) = logged::evaluations(&calls, &metric) else { return };
        let printed = pattern.map(|pattern| format!("what `{pattern}` finds in the output of rank 0"));
        self.source = Some(match is_validated {
            true => Source {
                description: "the mean of the workers' latest results of `validate=`".into(),
                set: EvaluationSet::Validation,
            },
            false => Source { description: printed.unwrap_or(source.description), ..source },
        });
        let by_version = is_validated && !matches!(self.plan.mode, Mode::Fedavg(_));
        let (progress, started_us) =
            (Progress::read(&self.directory, &self.plan, by_version), self.started_us());
        for (call, metrics) in found {
            let is_initial = Some(call.at_us) < started_us;
            let Trained { steps, pushes, examples } =
                if is_initial { Trained::default() } else { self.trained_at(call, &progress) };
            // Only the last result before training is of the initial model, and a rollback undoes results.
            while self.evaluations.pop_if(|last| is_initial || last.examples > examples).is_some() {}
            let evaluation = Evaluation::new(&self.plan, examples, steps, metrics);
            self.evaluations.push(Evaluation { at_us: call.at_us, pushes, ..evaluation });
        }
    }

    fn validations(&self) -> Vec<Logged> {
        if self.plan.mode.local().is_none() {
            return Vec::new();
        }
        let means = WorkerValidations::curve(&self.directory).into_iter();
        means
            .map(|(at_us, mean)| Logged {
                at_us,
                step: Some(mean.round),
                metrics: mean.metrics.into_iter().collect(),
            })
            .collect()
    }

    fn trained_at(&self, call: &Logged, progress: &Progress) -> Trained {
        match (&self.summary, self.timeline.finished_us) {
            (Some(summary), Some(finished_us)) if call.at_us >= finished_us.max(summary.last_step_us) => {
                Trained { steps: summary.steps, pushes: summary.pushes, examples: summary.examples }
            }
            // Earlier versions logged the step of the worker's last heartbeat.
            _ => progress.at(call.step.filter(|_| !self.predates_milestones()), call.at_us),
        }
    }
}
