//! Selects the cohort of a step: the first pushes that have arrived on every shard.
//!
//! `StepTracker` collects the shards' arrival reports. A push is *complete* once every shard has it, and only
//! complete pushes can be in a cohort. `CloseRule` determines how many pushes a step needs, and
//! `LeftoverPolicy` determines what happens to the rest. With backup workers (Chen et al., 2016), a step
//! closes without its slowest pushes.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ShardId, Step, WorkerId};
use windlass_common::plan::{Membership, Plan, StaleGradientPolicy};
use windlass_common::wire::CohortEntry;

use crate::rules::{self, ApplyRule};

/// The handling of held pushes that are not in the cohort when a step closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeftoverPolicy {
    /// The pushes are settled as late, because they were valid only for that step.
    Late,
    /// The pushes stay held, and count toward a later step.
    CarryOver,
}

/// The rule for when a step has enough pushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloseRule {
    /// The step needs this many pushes from a fixed set of workers.
    Count(usize),
    /// The step needs this many pushes from any workers. One worker may contribute several.
    Buffer(usize),
    /// The step needs pushes from all but `backup` of the workers that have been members since it opened.
    Members { backup: usize },
    /// The tracker never closes a step, because the shards or `Rounds` decide that.
    Never,
}

/// Tracks which shards have received each push for the open step, and decides when the step can close.
#[derive(Debug)]
pub(crate) struct StepTracker {
    shard_count: usize,
    /// The handling of held pushes that are not in the cohort when a step closes.
    leftover_policy: LeftoverPolicy,
    /// Determines how many pushes a step needs.
    close_rule: CloseRule,
    open_step: Step,
    /// The workers that have been members since the step opened.
    expected_workers: BTreeSet<WorkerId>,
    /// The workers that will not push again.
    done_workers: BTreeSet<WorkerId>,
    /// The pushes that some shard still lacks, each with the shards that have received it.
    incomplete_pushes: BTreeMap<CohortEntry, BTreeSet<ShardId>>,
    /// The pushes that every shard has received, in the order in which they are reduced.
    complete_pushes: BTreeSet<CohortEntry>,
}

impl StepTracker {
    /// Creates a tracker at step `open`, with the rules for the plan's mode and membership.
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

    /// Sets the workers that the open step waits for.
    pub(crate) fn begin(&mut self, ready: &[WorkerId]) {
        self.expected_workers = ready.iter().copied().collect();
    }

    /// Starts a stage with these workers. The shards have already settled every push of the previous stage.
    pub(crate) fn restart(&mut self, ready: &[WorkerId]) {
        (self.done_workers, self.incomplete_pushes, self.complete_pushes) = Default::default();
        self.begin(ready);
    }

    /// The complete pushes in a buffer that is not full, if there are any.
    pub(crate) fn trailing_pushes(&self) -> Option<Vec<CohortEntry>> {
        let is_trailing = matches!(self.close_rule, CloseRule::Buffer(_)) && !self.complete_pushes.is_empty();
        is_trailing.then(|| self.complete_pushes.iter().copied().collect())
    }

    pub(crate) fn open_step(&self) -> Step {
        self.open_step
    }

    /// Records that a push has arrived on a shard whose open step was `step`. Returns whether this arrival
    /// completes the push, meaning that every shard now has it.
    pub(crate) fn record_arrival(&mut self, shard: ShardId, entry: CohortEntry, step: Step) -> bool {
        // A shard that was at an earlier step has since dropped the push, unless leftover pushes carry over.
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

    /// Returns the pushes with which to close the open step, or `None` if it stays open.
    ///
    /// An empty cohort abandons the step. This happens when none of the step's original workers remains, and
    /// `has_ready_worker` reports that some worker can start the next step.
    ///
    /// This is called on every arrival, so it takes constant time for as long as there are too few pushes.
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
        // A worker that joined after the step opened takes part from the next step on.
        let counts = |e: &&CohortEntry| match self.close_rule {
            CloseRule::Members { .. } => self.expected_workers.contains(&e.worker),
            _ => true,
        };
        let cohort: Vec<CohortEntry> = self.complete_pushes.iter().filter(counts).copied().collect();
        (cohort.len() >= required).then_some(cohort)
    }

    /// Whether the open step may be abandoned when none of its pushes can become complete.
    ///
    /// This applies to buffered modes in which held pushes do not carry over to a later step. There, a push
    /// may be late on one shard and held on another.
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

    /// Removes a complete push from the open step.
    pub(crate) fn reject(&mut self, entry: CohortEntry) {
        self.complete_pushes.remove(&entry);
    }

    /// Drops the open step, and opens `step` instead.
    pub(crate) fn skip_to(&mut self, step: Step) {
        (self.open_step, self.incomplete_pushes, self.complete_pushes) =
            (step, BTreeMap::new(), BTreeSet::new());
    }

    /// Stops waiting for this worker, until it departs or rejoins. Its existing pushes still count.
    pub(crate) fn mark_done(&mut self, worker: WorkerId) {
        self.expected_workers.remove(&worker);
        self.done_workers.insert(worker);
    }

    /// Removes a worker from the open step. Its pushes are discarded if `is_void` is set, and otherwise still
    /// count.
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
            assert_eq!(on, [false, true], "a push is complete once the second shard has it");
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
        assert_eq!(
            all.ready_cohort(|| true),
            Some(vec![entry(2)]),
            "the pushes of a departed worker are void"
        );
        all.remove_worker(WorkerId(2), true);
        assert_eq!(all.ready_cohort(|| false), None, "no worker could start the next step");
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
        assert_eq!(most.ready_cohort(|| true), None, "a step needs at least one push");
    }
}
