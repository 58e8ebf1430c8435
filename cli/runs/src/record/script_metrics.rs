//! Reads the evaluations that a script has made itself, and places each where it was made.

use std::collections::BTreeSet;

use windlass_common::records::{Evaluation, Metrics};
use windlass_report::EvaluationSet;

use super::RunRecord;
use super::logged::{self, Logged, Source};
use super::steps::{Trained, has_common_model};

/// If all workers have the same model, an evaluation before this last fraction of the examples still counts as final.
/// Many scripts take one more step after their last evaluation.
const UNEVALUATED_FRACTION_MAX: f64 = 0.01;

impl RunRecord {
    /// The names of the metrics that the script has logged.
    pub fn logged_names(&self) -> BTreeSet<String> {
        logged::names(&[self.history().calls.pooled(|_| true), self.validations()].concat())
    }

    /// The mean of the workers' results of `validate=`, if they have validated the model after these steps.
    pub fn validation_after(&self, steps: u64) -> Option<Metrics> {
        let (_, last) = self.history().worker_validations.curve().pop()?;
        (last.round >= steps).then(|| last.to_metrics())
    }

    /// The examples that the script's last evaluation lacks, or 0 if it is that of the final model.
    pub(crate) fn examples_unevaluated(&self) -> u64 {
        let Some((summary, last)) = self.completed().zip(self.final_evaluation()) else { return 0 };
        let missing = summary.examples.saturating_sub(last.examples.saturating_sub(self.local_examples));
        let is_shared = has_common_model(&self.plan) && self.local_examples == 0;
        let is_close = missing as f64 <= UNEVALUATED_FRACTION_MAX * summary.examples as f64;
        if is_shared && is_close { 0 } else { missing }
    }

    /// The mean seconds per worker of waiting that `--balance` addresses.
    pub fn avoidable_wait_s(&self) -> f64 {
        self.history().script.avoidable_wait_s / f64::from(self.plan.cluster.workers)
    }

    /// Uses the script's own evaluations, if the run has a pattern or no others.
    pub(super) fn read_script_metrics(&mut self) {
        let history = &self.events.state;
        // All workers of a process group start over, and count their steps from 0 again.
        let since_us = if self.plan.is_process_group() { history.restarted_us } else { 0 };
        let counts = |call: &Logged| call.at_us >= since_us && !history.is_undone(call.at_us);
        // What simulated clients and sites log is about their own models.
        let has_one_model = self.plan.training.share.is_some() && self.plan.study.is_none();
        let mut calls = match &self.printed {
            Some((_, lines)) if self.plan.is_simulated() => {
                let end_us = self
                    .summary
                    .as_ref()
                    .map(|it| it.last_step_us.max(history.script.finished_us.unwrap_or(0)));
                lines.state.simulated_lines(history, self.plan.cluster.workers.into(), end_us)
            }
            Some((_, lines)) => Vec::from_iter(lines.state.lines().filter(|line| counts(line)).cloned()),
            None if has_one_model && self.evaluations.is_empty() => history.calls.pooled(counts),
            None => return,
        };
        let metric = self.plan.ranking_metric();
        let validations = Vec::from_iter(self.validations().into_iter().filter(counts));
        let is_validated = logged::evaluations(&validations, &metric).is_some()
            && !logged::is_preferred(&calls, &validations, &metric);
        if is_validated {
            calls = validations;
        }
        self.evaluations.clear();
        let Some((mut source, found)) = logged::evaluations(&calls, &metric) else { return };
        if is_validated {
            let description = "the mean of the workers' latest results of `validate=`".into();
            source = Source { description, set: EvaluationSet::Validation, is_plain_loss: false };
        } else if let Some((pattern, _)) = &self.printed {
            source.description = format!("what `{}` finds in the output of rank 0", pattern.as_str());
            source.is_plain_loss = false;
        }
        self.source = Some(source);
        for (call, metrics) in found {
            let is_initial = Some(call.at_us) < self.started_us();
            let common = if is_initial { Trained::default() } else { self.trained_at(call, is_validated) };
            let Trained { steps, pushes, examples } = self.with_local_steps(common, call);
            self.local_examples = examples - common.examples;
            // Of the lines about one model, such as the running means of a progress bar, only the last is its result.
            let is_line = call.step.is_none() || self.printed.is_some() && !is_validated;
            let replaces = |last: &mut Evaluation| {
                is_initial || last.examples > examples || is_line && last.examples == examples
            };
            while self.evaluations.pop_if(replaces).is_some() {}
            let evaluation = Evaluation::new(&self.plan, examples, steps, metrics);
            self.evaluations.push(Evaluation { at_us: call.at_us, pushes, ..evaluation });
        }
    }

    fn validations(&self) -> Vec<Logged> {
        let means = self
            .history()
            .worker_validations
            .curve()
            .into_iter()
            .filter(|_| self.plan.mode.local().is_some());
        means
            .map(|(at_us, mean)| Logged {
                at_us,
                step: Some(mean.round),
                local_examples: 0,
                metrics: mean.metrics,
            })
            .collect()
    }

    /// Places a result from the middle of a round, assuming that the other workers are as far into the round as rank 0.
    fn with_local_steps(&self, common: Trained, call: &Logged) -> Trained {
        let Some(step) = call.step.filter(|_| call.local_examples > 0) else { return common };
        let next = self.history().trained_at(&self.plan, Some(step + 1), call.at_us, false);
        let examples = common.examples + call.local_examples * u64::from(self.plan.cluster.workers);
        if next.examples > common.examples {
            Trained { examples: examples.min(next.examples), ..next }
        } else {
            common
        }
    }

    fn trained_at(&self, call: &Logged, is_validated: bool) -> Trained {
        match (&self.summary, self.history().script.finished_us) {
            (Some(summary), Some(finished_us)) if call.at_us >= finished_us.max(summary.last_step_us) => {
                Trained { steps: summary.steps, pushes: summary.pushes, examples: summary.examples }
            }
            _ => {
                // Earlier versions logged the step of the worker's last heartbeat.
                let step = call.step.filter(|_| !self.predates_milestones());
                self.history().trained_at(&self.plan, step, call.at_us, is_validated)
            }
        }
    }
}
