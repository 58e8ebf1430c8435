//! Finds the cohort of a step: the first pushes that are complete on every shard.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ShardId, Step, WorkerId};
use windlass_common::plan::{Membership, Plan, StaleGradientPolicy};
use windlass_common::wire::CohortEntry;

use crate::rules::{self, ApplyRule};

/// What becomes of held pushes that are not in the cohort of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeftoverPolicy {
    /// They are late: they were for that step alone.
    Late,
    /// They stay held, and count for a later step.
    CarryOver,
}

/// The rule for when a step has enough pushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloseRule {
    /// This many pushes, of a fixed set of workers.
    Count(usize),
    /// This many pushes, whichever workers made them, and however often.
    Buffer(usize),
    /// The pushes of all members that were there when the step was opened and still are, except `backup` of
    /// them.
    Members { backup: usize },
    /// This rule never closes a step: a shard or the rounds decide.
    Never,
}

/// The pushes for the open step, and the shards on which they have arrived.
#[derive(Debug)]
pub(crate) struct StepTracker {
    shard_count: usize,
    leftover_policy: LeftoverPolicy,
    close_rule: CloseRule,
    open_step: Step,
    /// The workers that were there when the step was opened and still are.
    expected_workers: BTreeSet<WorkerId>,
    /// Those that make no further push.
    done_workers: BTreeSet<WorkerId>,
    /// Pushes that some shard lacks.
    incomplete_pushes: BTreeMap<CohortEntry, BTreeSet<ShardId>>,
    /// Pushes that every shard has, in the order of their reduction.
    complete_pushes: BTreeSet<CohortEntry>,
}

impl StepTracker {
    /// Takes the rule from the plan's mode and membership. `open` is the open step.
    pub(crate) fn new(plan: &Plan, open: Step) -> Self {
        let (enough, rest) = match (rules::mode_rules(plan).0, plan.cluster.membership) {
            (ApplyRule::Hold { backup }, Membership::Fixed) => {
                (CloseRule::Count((plan.cluster.workers - backup) as usize), LeftoverPolicy::Late)
            }
            (ApplyRule::Hold { backup }, Membership::Elastic { .. }) => {
                (CloseRule::Members { backup: backup as usize }, LeftoverPolicy::Late)
            }
            (ApplyRule::Buffer { size, stale: StaleGradientPolicy::Kept, .. }, _) => {
                (CloseRule::Buffer(size as usize), LeftoverPolicy::CarryOver)
            }
            (ApplyRule::Buffer { size, stale: StaleGradientPolicy::Late, .. }, _) => {
                (CloseRule::Buffer(size as usize), LeftoverPolicy::Late)
            }
            (
                ApplyRule::HoldAll
                | ApplyRule::Round { .. }
                | ApplyRule::Immediate { .. }
                | ApplyRule::Mix { .. },
                _,
            ) => (CloseRule::Never, LeftoverPolicy::Late),
        };
        Self::with_rule(plan.cluster.shards() as usize, rest, enough, open)
    }

    fn with_rule(
        shard_count: usize,
        leftover_policy: LeftoverPolicy,
        close_rule: CloseRule,
        open_step: Step,
    ) -> Self {
        let (expected_workers, done_workers, incomplete_pushes, complete_pushes) = Default::default();
        Self {
            shard_count,
            leftover_policy,
            close_rule,
            open_step,
            expected_workers,
            done_workers,
            incomplete_pushes,
            complete_pushes,
        }
    }

    /// Begins the training with these workers.
    pub(crate) fn begin(&mut self, ready: &[WorkerId]) {
        self.expected_workers = ready.iter().copied().collect();
    }

    /// Starts a stage with these workers. The shards have settled every push of the stage before.
    pub(crate) fn restart(&mut self, ready: &[WorkerId]) {
        (self.done_workers, self.incomplete_pushes, self.complete_pushes) = Default::default();
        self.begin(ready);
    }

    /// The complete pushes in a buffer that is not full, if there are any.
    pub(crate) fn trailing_pushes(&self) -> Option<Vec<CohortEntry>> {
        let is_trailing = matches!(self.close_rule, CloseRule::Buffer(_)) && !self.complete_pushes.is_empty();
        is_trailing.then(|| self.complete_pushes.iter().copied().collect())
    }

    /// The step that is open.
    pub(crate) fn open_step(&self) -> Step {
        self.open_step
    }

    /// Notes that a push has arrived on a shard that was at this step. Returns whether it is complete by
    /// that: every shard has it.
    pub(crate) fn record_arrival(&mut self, shard: ShardId, entry: CohortEntry, step: Step) -> bool {
        // A shard that was at an earlier step has dropped the push since, unless left-over pushes are kept.
        if (step != self.open_step && self.leftover_policy != LeftoverPolicy::CarryOver)
            || self.complete_pushes.contains(&entry)
        {
            return false;
        }
        let received_by = self.incomplete_pushes.entry(entry).or_default();
        received_by.insert(shard);
        let is_complete = received_by.len() == self.shard_count;
        if is_complete {
            self.incomplete_pushes.remove(&entry);
            self.complete_pushes.insert(entry);
        }
        is_complete
    }

    /// The pushes to close the open step with; `None` if it stays open. With no pushes it is abandoned: no
    /// worker is left that was there when it was opened, and `anyone` says that some worker can begin with
    /// the next step.
    ///
    /// This is asked at every arrival. So as long as there are too few pushes it takes the same time however
    /// many there are.
    pub(crate) fn ready_cohort(&self, has_ready_worker: impl FnOnce() -> bool) -> Option<Vec<CohortEntry>> {
        let required = match self.close_rule {
            CloseRule::Never => return None,
            CloseRule::Members { .. } if self.expected_workers.is_empty() => {
                return has_ready_worker().then(Vec::new);
            }
            CloseRule::Members { backup } => self.expected_workers.len().saturating_sub(backup).max(1),
            CloseRule::Count(count) => count.saturating_sub(self.done_workers.len()).max(1),
            CloseRule::Buffer(count) => count,
        };
        if self.complete_pushes.len() < required {
            return None;
        }
        // A worker that joined meanwhile is in the next step.
        let counts = |e: &&CohortEntry| match self.close_rule {
            CloseRule::Members { .. } => self.expected_workers.contains(&e.worker),
            _ => true,
        };
        let cohort: Vec<CohortEntry> = self.complete_pushes.iter().filter(counts).copied().collect();
        (cohort.len() >= required).then_some(cohort)
    }

    /// Whether the open step may be abandoned when none of its pushes can be complete any more: a push may be
    /// late on one shard and held on another. That is so if no push that is held for this step counts for a
    /// later one.
    pub(crate) fn may_be_abandoned(&self) -> bool {
        matches!(self.close_rule, CloseRule::Buffer(_)) && self.leftover_policy == LeftoverPolicy::Late
    }

    /// Closes the step with these pushes, and opens the next one for the workers in `ready`.
    pub(crate) fn close(&mut self, cohort: &[CohortEntry], ready: &[WorkerId]) {
        self.begin(ready);
        match self.leftover_policy {
            LeftoverPolicy::Late => (self.incomplete_pushes, self.complete_pushes) = Default::default(),
            LeftoverPolicy::CarryOver => {
                self.complete_pushes.retain(|entry| cohort.binary_search(entry).is_err())
            }
        }
        self.open_step = self.open_step.next();
    }

    /// Takes a complete push out of the open step.
    pub(crate) fn reject(&mut self, entry: CohortEntry) {
        self.complete_pushes.remove(&entry);
    }

    /// Drops the open step, and opens this one.
    pub(crate) fn skip_to(&mut self, step: Step) {
        (self.open_step, self.incomplete_pushes, self.complete_pushes) =
            (step, BTreeMap::new(), BTreeSet::new());
    }

    /// Waits no longer for this worker, until it departs or joins again. What it has pushed counts.
    pub(crate) fn mark_done(&mut self, worker: WorkerId) {
        self.expected_workers.remove(&worker);
        self.done_workers.insert(worker);
    }

    /// Takes a worker out of the open step. Its pushes are void, or still count.
    pub(crate) fn remove_worker(&mut self, worker: WorkerId, is_void: bool) {
        self.expected_workers.remove(&worker);
        self.done_workers.remove(&worker);
        if is_void {
            self.incomplete_pushes.retain(|entry, _| entry.worker != worker);
            self.complete_pushes.retain(|entry| entry.worker != worker);
        }
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{ClientId, Sequence};

    use super::*;

    fn entry(worker: u32) -> CohortEntry {
        CohortEntry { client: ClientId(worker), worker: WorkerId(worker), sequence: Sequence(7) }
    }

    fn closing(rest: LeftoverPolicy, enough: CloseRule) -> StepTracker {
        StepTracker::with_rule(2, rest, enough, Step(0))
    }

    fn complete(closing: &StepTracker) -> Vec<u32> {
        closing.complete_pushes.iter().map(|e| e.worker.0).collect()
    }

    #[test]
    fn a_push_is_complete_when_every_shard_has_it() {
        let mut closing = closing(LeftoverPolicy::Late, CloseRule::Never);
        for (shard, worker) in [(0, 0), (0, 2), (0, 1), (1, 2), (1, 1)] {
            closing.record_arrival(ShardId(shard), entry(worker), Step(0));
        }
        assert_eq!(complete(&closing), [1, 2], "in order of rank");
        closing.close(&[entry(1), entry(2)], &[]);
        closing.record_arrival(ShardId(1), entry(0), Step(0));
        assert_eq!(complete(&closing), [0; 0], "the step is closed");
        assert_eq!(closing.open_step(), Step(1));
        closing.record_arrival(ShardId(0), entry(1), Step(1));
        closing.record_arrival(ShardId(1), entry(1), Step(1));
        assert_eq!(complete(&closing), [1]);
        closing.remove_worker(WorkerId(1), true);
        assert_eq!(complete(&closing), [0; 0]);
    }

    #[test]
    fn leftover_pushes_carry_over_to_next_step() {
        let mut closing = closing(LeftoverPolicy::CarryOver, CloseRule::Never);
        for (shard, worker) in [(0, 0), (0, 1), (1, 1)] {
            closing.record_arrival(ShardId(shard), entry(worker), Step(0));
        }
        closing.close(&[entry(1)], &[]);
        closing.record_arrival(ShardId(1), entry(0), Step(0));
        assert_eq!(complete(&closing), [0]);
    }

    #[test]
    fn step_waits_for_its_remaining_original_members() {
        let push = |closing: &mut StepTracker, worker: u32| {
            let step = closing.open_step();
            let on = [0, 1].map(|shard| closing.record_arrival(ShardId(shard), entry(worker), step));
            assert_eq!(on, [false, true], "it is complete when the second shard has it");
        };
        let workers = |numbers: &[u32]| numbers.iter().copied().map(WorkerId).collect::<Vec<_>>();
        let mut all = closing(LeftoverPolicy::Late, CloseRule::Members { backup: 0 });
        all.begin(&workers(&[0, 1, 2]));
        push(&mut all, 0);
        push(&mut all, 2);
        assert_eq!(all.ready_cohort(|| true), None);
        all.remove_worker(WorkerId(1), true);
        assert_eq!(all.ready_cohort(|| true).map(|c| c.len()), Some(2));
        all.remove_worker(WorkerId(0), true);
        assert_eq!(all.ready_cohort(|| true), Some(vec![entry(2)]), "what the departed has pushed is void");
        all.remove_worker(WorkerId(2), true);
        assert_eq!(all.ready_cohort(|| false), None, "nobody could begin the next");
        assert_eq!(all.ready_cohort(|| true), Some(vec![]));
        all.close(&[], &workers(&[5]));
        assert_eq!((all.open_step(), all.ready_cohort(|| true)), (Step(1), None));

        let mut most = closing(LeftoverPolicy::Late, CloseRule::Members { backup: 1 });
        most.begin(&workers(&[0, 1, 2]));
        push(&mut most, 0);
        assert_eq!(most.ready_cohort(|| true), None);
        most.remove_worker(WorkerId(2), true);
        assert_eq!(most.ready_cohort(|| true).map(|c| c.len()), Some(1));
        most.remove_worker(WorkerId(0), true);
        assert_eq!(most.ready_cohort(|| true), None, "one push at least");
    }
}
