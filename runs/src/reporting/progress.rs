//! Finds out from the event log how much training the model of rank 0 had when its script evaluated it.

use std::path::Path;

use windlass_common::plan::{Mode, Plan};
use windlass_common::records::{Event, EventLine, PushRecord};

use crate::run_dir::EVENTS_FILE;
use crate::run_dir::tail::Tail;

/// The training that one version of a model includes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Trained {
    pub(super) steps: u64,
    pub(super) pushes: u64,
    pub(super) examples: u64,
}

/// The model that rank 0 got at the end of one of its steps.
#[derive(Clone, Copy, Debug)]
struct Mark {
    /// The steps or rounds that rank 0 had then completed.
    step: u64,
    at_us: u64,
    trained: Trained,
}

/// The models of rank 0, in order.
#[derive(Debug, Default)]
pub(super) struct Progress {
    marks: Vec<Mark>,
    /// The points of the training curves before the first mark. A long run's log retains only its latest pushes.
    earlier: Vec<(u64, Trained)>,
    /// Whether the run has started again since the last push.
    has_restarted: bool,
}

impl Progress {
    /// With `by_version`, steps count the versions of the servers' model instead of the steps of rank 0.
    pub(super) fn read(run: &Path, plan: &Plan, by_version: bool) -> Self {
        Tail::read(run.join(EVENTS_FILE), |progress: &mut Self, text| match EventLine::parse(text) {
            Some(EventLine { at_us, event: Event::Applied(push) }) if push.shard.0 == 0 => {
                progress.add(plan, at_us, &push, by_version)
            }
            Some(EventLine { at_us, event: Event::Progress(point) }) if progress.marks.is_empty() => {
                let per_step = if has_common_model(plan) { plan.cluster.workers.into() } else { 1 };
                let trained =
                    Trained { steps: point.steps, pushes: point.steps * per_step, examples: point.examples };
                progress.earlier.push((at_us, trained));
            }
            Some(EventLine { event: Event::Started, .. }) => progress.has_restarted = true,
            _ => {}
        })
    }

    fn add(&mut self, plan: &Plan, at_us: u64, push: &PushRecord, by_version: bool) {
        let steps = push.version.unwrap_or_default().0;
        let trained = Trained { steps, pushes: push.number, examples: push.examples_applied.0 };
        // In sync, the ranks of a process group report each step separately, so their records interleave.
        let is_reported = plan.is_averaging() && plan.is_process_group();
        let step = match plan.is_averaging() {
            true if is_reported => push.sequence.0,
            true => steps,
            false if by_version => steps,
            false if push.worker.0 == 0 || has_common_model(plan) => push.step.0 + 1,
            false => return,
        };
        let index = self.marks.partition_point(|mark| mark.step < step);
        if std::mem::take(&mut self.has_restarted) {
            self.marks.truncate(index);
        }
        if index == self.marks.len() {
            self.marks.push(Mark { step, at_us, trained });
        } else if is_reported {
            for Mark { trained, .. } in &mut self.marks[index..] {
                let steps = trained.steps + u64::from(push.worker.0 == 0);
                *trained =
                    Trained { steps, pushes: trained.pushes + 1, examples: trained.examples + push.work };
            }
        } else {
            self.marks[index].trained = trained;
        }
    }

    /// The model after this many steps of rank 0 or, if that is not known, at this time.
    pub(super) fn at(&self, step: Option<u64>, at_us: u64) -> Trained {
        let count =
            self.marks.partition_point(|mark| step.map_or(mark.at_us <= at_us, |step| mark.step <= step));
        let earlier = &self.earlier[..self.earlier.partition_point(|point| point.0 <= at_us)];
        self.marks[..count]
            .last()
            .map(|mark| mark.trained)
            .or(earlier.last().map(|point| point.1))
            .unwrap_or_default()
    }
}

/// Whether all workers get the same model after each step or round.
fn has_common_model(plan: &Plan) -> bool {
    matches!(plan.mode, Mode::Sync { .. } | Mode::Fedavg(_))
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{Examples, Sequence, Step, Version, WorkerId};
    use windlass_common::plan::ProcessGroup;

    use super::*;
    use crate::testing::script_plan;

    /// The examples after 0, 1 and 2 steps of rank 0, if these workers' steps of 10 examples arrive in this order.
    fn examples(plan: &Plan, order: [(u32, u64); 4]) -> [u64; 3] {
        let mut progress = Progress::default();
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
            progress.add(plan, number, &PushRecord { work: 10, ..push }, false);
        }
        [0, 1, 2].map(|step| progress.at(Some(step), 9).examples)
    }

    #[test]
    fn a_late_report_counts_toward_its_step_but_a_late_push_does_not() {
        let (mut sync, order) = (script_plan("sync"), [(0, 0), (0, 1), (1, 0), (1, 1)]);
        sync.training.process_group = Some(ProcessGroup::default());
        assert_eq!(examples(&sync, order), [0, 20, 40]);
        assert_eq!(examples(&script_plan("async"), order), [0, 10, 20]);
    }
}
