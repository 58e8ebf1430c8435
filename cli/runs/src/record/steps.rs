//! Finds out how much training the model of rank 0 had when its script evaluated it.

use windlass_common::plan::{Mode, Plan};
use windlass_common::records::PushRecord;

use super::History;

/// The training that one version of a model includes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Trained {
    pub(super) steps: u64,
    pub(super) pushes: u64,
    pub(super) examples: u64,
}

/// The model that rank 0 got at the end of one of its steps.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Mark {
    /// The steps or rounds that rank 0 had then completed.
    step: u64,
    at_us: u64,
    trained: Trained,
}

/// A pull of rank 0 between two of its steps, after it has waited for the other workers.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Pull {
    step: u64,
    at_us: u64,
    version: u64,
}

/// The models of a script, in order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Steps {
    of_rank_0: Vec<Mark>,
    /// If the workers have no common model, a `Pull` or `validate=` names a version of the servers' model instead.
    versions: Vec<Mark>,
    pulls: Vec<Pull>,
    /// The examples in the latest model of the servers.
    examples: u64,
    /// Whether the run has started again since the last push.
    pub(super) has_restarted: bool,
}

impl Steps {
    pub(super) fn add(&mut self, plan: &Plan, at_us: u64, push: &PushRecord) {
        if std::mem::take(&mut self.has_restarted) {
            self.undo_after(push.examples_applied.0.saturating_sub(1));
        }
        self.examples = push.examples_applied.0;
        let steps = push.version.unwrap_or_default().0;
        let trained = Trained { steps, pushes: push.number, examples: push.examples_applied.0 };
        // In sync, the ranks of a process group report each step separately, so their records interleave.
        let is_reported = plan.is_averaging() && plan.is_process_group();
        if !has_common_model(plan) {
            self.versions.pop_if(|last| last.step == steps);
            self.versions.push(Mark { step: steps, at_us, trained });
        }
        let step = match plan.is_averaging() {
            true if is_reported => push.sequence.0,
            true => steps,
            false if push.worker.0 == 0 || has_common_model(plan) => push.step.0 + 1,
            false => return,
        };
        let marks = &mut self.of_rank_0;
        let index = marks.partition_point(|mark| mark.step < step);
        if index == marks.len() {
            marks.push(Mark { step, at_us, trained });
        } else if is_reported {
            for Mark { trained, .. } in &mut marks[index..] {
                let steps = trained.steps + u64::from(push.worker.0 == 0);
                *trained =
                    Trained { steps, pushes: trained.pushes + 1, examples: trained.examples + push.work };
            }
        } else {
            marks[index].trained = trained;
        }
    }

    pub(super) fn add_pull(&mut self, step: u64, at_us: u64, version: u64) {
        // After a restart, rank 0 may repeat its steps.
        self.pulls.truncate(self.pulls.partition_point(|pull| pull.step < step));
        self.pulls.push(Pull { step, at_us, version });
    }

    /// The model that rank 0 has last pulled between two steps, as of this step and time.
    fn pulled(&self, step: Option<u64>, at_us: u64) -> Option<Trained> {
        let pull = self.pulls[..self.pulls.partition_point(|pull| pull.at_us <= at_us)].last()?;
        let count = self.versions.partition_point(|mark| mark.step <= pull.version);
        self.versions[..count]
            .last()
            .filter(|_| step.is_none_or(|step| step == pull.step))
            .map(|mark| mark.trained)
    }

    /// Removes the models beyond these examples, and returns the time of the first of them.
    pub(super) fn undo_after(&mut self, examples: u64) -> Option<u64> {
        self.examples = examples;
        let undo = |marks: &mut Vec<Mark>| {
            let valid = marks.partition_point(|mark| mark.trained.examples <= examples);
            marks.drain(valid..).next().map(|mark| mark.at_us)
        };
        [&mut self.of_rank_0, &mut self.versions].into_iter().filter_map(undo).min()
    }
}

impl History {
    /// The examples that the latest model has been trained on.
    pub(crate) fn examples(&self) -> u64 {
        self.steps.examples.max(self.totals().examples)
    }

    /// When rank 0 had completed this many steps or rounds, and the workers had then trained on `local_examples` in total.
    pub(super) fn time_after(&self, step: u64, local_examples: u64) -> Option<u64> {
        let marks = &self.steps.of_rank_0;
        let count = marks.partition_point(|mark| mark.step <= step);
        let (from_us, from_examples) = match marks[..count].last() {
            Some(mark) => (mark.at_us, mark.trained.examples),
            None if step == 0 => (self.clock.started_us().filter(|_| local_examples > 0)?, 0),
            // A long run's log retains only its latest pushes.
            None => {
                let (first, start_us) = (marks.first()?, self.clock.started_us()?);
                let fraction = step as f64 / first.step as f64;
                return Some(start_us + (fraction * first.at_us.saturating_sub(start_us) as f64) as u64);
            }
        };
        let Some(next) = marks.get(count) else { return Some(from_us) };
        let fraction =
            local_examples as f64 / next.trained.examples.saturating_sub(from_examples).max(1) as f64;
        Some(from_us + (fraction.min(1.0) * next.at_us.saturating_sub(from_us) as f64) as u64)
    }

    /// The model after this many steps of rank 0 or, if that is not known, at this time.
    pub(super) fn trained_at(
        &self,
        plan: &Plan,
        step: Option<u64>,
        at_us: u64,
        is_validated: bool,
    ) -> Trained {
        let marks = if is_validated && !has_common_model(plan) {
            &self.steps.versions
        } else {
            &self.steps.of_rank_0
        };
        let count = marks.partition_point(|mark| step.map_or(mark.at_us <= at_us, |step| mark.step <= step));
        // A long run's log retains only its latest pushes, so the curves stand in for the earlier ones.
        let on_curve = || {
            let until_us = marks.first().map_or(at_us, |first| at_us.min(first.at_us.saturating_sub(1)));
            let (_, point) = self.curve.points[..self.curve.count_until(until_us)].last()?;
            let per_step = if has_common_model(plan) { plan.cluster.workers.into() } else { 1 };
            Some(Trained { steps: point.steps, pushes: point.steps * per_step, examples: point.examples })
        };
        let pushed = marks[..count].last().map(|mark| mark.trained).or_else(on_curve).unwrap_or_default();
        self.steps.pulled(step, at_us).filter(|pulled| pulled.examples > pushed.examples).unwrap_or(pushed)
    }
}

/// Whether all workers get the same model after each step or round.
pub(super) fn has_common_model(plan: &Plan) -> bool {
    matches!(plan.mode, Mode::Sync { .. } | Mode::Fedavg(_))
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{Examples, Sequence, Step, Version, WorkerId};
    use windlass_common::plan::ProcessGroup;

    use super::*;
    use crate::testing::script_plan;

    /// The history in which these workers' steps of 10 examples arrive in this order.
    fn history(plan: &Plan, order: [(u32, u64); 4]) -> History {
        let mut history = History::default();
        for (number, (worker, step)) in (1..).zip(order) {
            let (worker, sequence, step) = (WorkerId(worker), Sequence(step + 1), Step(step));
            let (version, examples_applied) = (Some(Version(number)), Examples(10 * number));
            let push = PushRecord {
                number,
                worker,
                sequence,
                step,
                version,
                examples_applied,
                ..Default::default()
            };
            history.steps.add(plan, number, &PushRecord { work: 10, ..push });
        }
        history
    }

    /// The examples after 0, 1 and 2 steps of rank 0.
    fn examples(plan: &Plan, order: [(u32, u64); 4]) -> [u64; 3] {
        let history = history(plan, order);
        [0, 1, 2].map(|step| history.trained_at(plan, Some(step), 9, false).examples)
    }

    #[test]
    fn a_pull_after_the_wait_includes_the_pushes_of_slower_workers() {
        let plan = script_plan("async");
        let mut history = history(&plan, [(0, 0), (0, 1), (1, 0), (1, 1)]);
        history.steps.add_pull(2, 7, 4);
        let examples = |step, at_us| history.trained_at(&plan, step, at_us, false).examples;
        assert_eq!([examples(Some(2), 6), examples(Some(2), 8), examples(None, 8)], [20, 40, 40]);
        assert_eq!(examples(Some(1), 8), 10);
    }

    #[test]
    fn a_late_report_counts_toward_its_step_but_a_late_push_does_not() {
        let (mut sync, order) = (script_plan("sync"), [(0, 0), (0, 1), (1, 0), (1, 1)]);
        sync.training.process_group = Some(ProcessGroup::default());
        assert_eq!(examples(&sync, order), [0, 20, 40]);
        assert_eq!(examples(&script_plan("async"), order), [0, 10, 20]);
    }
}
