//! Finds the cohort of a step: the first pushes that are complete on every shard.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ShardId, Step, WorkerId};
use windlass_common::plan::{Membership, Plan, Stale};
use windlass_common::wire::Entry;

use crate::rules::{self, Apply};

/// What becomes of held pushes that are not in the cohort of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rest {
    /// They are late: they were for that step alone.
    Late,
    /// They stay held, and count for a later step.
    Kept,
}

/// The rule for when a step has enough pushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Enough {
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
pub(crate) struct Closing {
    shards: usize,
    rest: Rest,
    enough: Enough,
    open: Step,
    /// The workers that were there when the step was opened and still are.
    expected: BTreeSet<WorkerId>,
    /// Those that make no further push.
    done: BTreeSet<WorkerId>,
    /// Pushes that some shard lacks.
    arrived: BTreeMap<Entry, BTreeSet<ShardId>>,
    /// Pushes that every shard has, in the order of their reduction.
    complete: BTreeSet<Entry>,
}

impl Closing {
    /// Takes the rule from the plan's mode and membership. `open` is the open step.
    pub(crate) fn new(plan: &Plan, open: Step) -> Self {
        let (enough, rest) = match (rules::rules(plan).0, plan.cluster.membership) {
            (Apply::Hold { backup }, Membership::Fixed) => {
                (Enough::Count((plan.cluster.workers - backup) as usize), Rest::Late)
            }
            (Apply::Hold { backup }, Membership::Elastic { .. }) => {
                (Enough::Members { backup: backup as usize }, Rest::Late)
            }
            (Apply::Buffer { size, stale: Stale::Kept, .. }, _) => {
                (Enough::Buffer(size as usize), Rest::Kept)
            }
            (Apply::Buffer { size, stale: Stale::Late, .. }, _) => {
                (Enough::Buffer(size as usize), Rest::Late)
            }
            (Apply::HoldAll | Apply::Round { .. } | Apply::Immediate { .. } | Apply::Mix { .. }, _) => {
                (Enough::Never, Rest::Late)
            }
        };
        Self::with(plan.cluster.shards() as usize, rest, enough, open)
    }

    fn with(shards: usize, rest: Rest, enough: Enough, open: Step) -> Self {
        let (expected, done, arrived, complete) = Default::default();
        Self { shards, rest, enough, open, expected, done, arrived, complete }
    }

    /// Begins the training with these workers.
    pub(crate) fn begin(&mut self, ready: &[WorkerId]) {
        self.expected = ready.iter().copied().collect();
    }

    /// Starts a stage with these workers. The shards have settled every push of the stage before.
    pub(crate) fn restart(&mut self, ready: &[WorkerId]) {
        (self.done, self.arrived, self.complete) = Default::default();
        self.begin(ready);
    }

    /// The complete pushes in a buffer that is not full, if there are any.
    pub(crate) fn trailing(&self) -> Option<Vec<Entry>> {
        let is_trailing = matches!(self.enough, Enough::Buffer(_)) && !self.complete.is_empty();
        is_trailing.then(|| self.complete.iter().copied().collect())
    }

    /// The step that is open.
    pub(crate) fn open(&self) -> Step {
        self.open
    }

    /// Notes that a push has arrived on a shard that was at this step. Returns whether it is complete by
    /// that: every shard has it.
    pub(crate) fn arrived(&mut self, shard: ShardId, entry: Entry, step: Step) -> bool {
        // A shard that was at an earlier step has dropped the push since, unless left-over pushes are kept.
        if (step != self.open && self.rest != Rest::Kept) || self.complete.contains(&entry) {
            return false;
        }
        let on = self.arrived.entry(entry).or_default();
        on.insert(shard);
        let is_complete = on.len() == self.shards;
        if is_complete {
            self.arrived.remove(&entry);
            self.complete.insert(entry);
        }
        is_complete
    }

    /// The pushes to close the open step with; `None` if it stays open. With no pushes it is abandoned: no
    /// worker is left that was there when it was opened, and `anyone` says that some worker can begin with
    /// the next step.
    ///
    /// This is asked at every arrival. So as long as there are too few pushes it takes the same time however
    /// many there are.
    pub(crate) fn verdict(&self, anyone: impl FnOnce() -> bool) -> Option<Vec<Entry>> {
        let least = match self.enough {
            Enough::Never => return None,
            Enough::Members { .. } if self.expected.is_empty() => return anyone().then(Vec::new),
            Enough::Members { backup } => self.expected.len().saturating_sub(backup).max(1),
            Enough::Count(count) => count.saturating_sub(self.done.len()).max(1),
            Enough::Buffer(count) => count,
        };
        if self.complete.len() < least {
            return None;
        }
        // A worker that joined meanwhile is in the next step.
        let counts = |e: &&Entry| match self.enough {
            Enough::Members { .. } => self.expected.contains(&e.worker),
            _ => true,
        };
        let cohort: Vec<Entry> = self.complete.iter().filter(counts).copied().collect();
        (cohort.len() >= least).then_some(cohort)
    }

    /// Whether the open step may be abandoned when none of its pushes can be complete any more: a push may be
    /// late on one shard and held on another. That is so if no push that is held for this step counts for a
    /// later one.
    pub(crate) fn may_be_abandoned(&self) -> bool {
        matches!(self.enough, Enough::Buffer(_)) && self.rest == Rest::Late
    }

    /// Closes the step with these pushes, and opens the next one for the workers in `ready`.
    pub(crate) fn close(&mut self, cohort: &[Entry], ready: &[WorkerId]) {
        self.begin(ready);
        match self.rest {
            Rest::Late => (self.arrived, self.complete) = Default::default(),
            Rest::Kept => self.complete.retain(|entry| cohort.binary_search(entry).is_err()),
        }
        self.open = self.open.next();
    }

    /// Takes a complete push out of the open step.
    pub(crate) fn reject(&mut self, entry: Entry) {
        self.complete.remove(&entry);
    }

    /// Drops the open step, and opens this one.
    pub(crate) fn skip_to(&mut self, step: Step) {
        (self.open, self.arrived, self.complete) = (step, BTreeMap::new(), BTreeSet::new());
    }

    /// Waits no longer for this worker, until it departs or joins again. What it has pushed counts.
    pub(crate) fn done(&mut self, worker: WorkerId) {
        self.expected.remove(&worker);
        self.done.insert(worker);
    }

    /// Takes a worker out of the open step. Its pushes are void, or still count.
    pub(crate) fn depart(&mut self, worker: WorkerId, is_void: bool) {
        self.expected.remove(&worker);
        self.done.remove(&worker);
        if is_void {
            self.arrived.retain(|entry, _| entry.worker != worker);
            self.complete.retain(|entry| entry.worker != worker);
        }
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{ClientId, Sequence};

    use super::*;

    fn entry(worker: u32) -> Entry {
        Entry { client: ClientId(worker), worker: WorkerId(worker), sequence: Sequence(7) }
    }

    fn closing(rest: Rest, enough: Enough) -> Closing {
        Closing::with(2, rest, enough, Step(0))
    }

    fn complete(closing: &Closing) -> Vec<u32> {
        closing.complete.iter().map(|e| e.worker.0).collect()
    }

    #[test]
    fn a_push_is_complete_when_every_shard_has_it() {
        let mut closing = closing(Rest::Late, Enough::Never);
        for (shard, worker) in [(0, 0), (0, 2), (0, 1), (1, 2), (1, 1)] {
            closing.arrived(ShardId(shard), entry(worker), Step(0));
        }
        assert_eq!(complete(&closing), [1, 2], "in order of rank");
        closing.close(&[entry(1), entry(2)], &[]);
        closing.arrived(ShardId(1), entry(0), Step(0));
        assert_eq!(complete(&closing), [0; 0], "the step is closed");
        assert_eq!(closing.open(), Step(1));
        closing.arrived(ShardId(0), entry(1), Step(1));
        closing.arrived(ShardId(1), entry(1), Step(1));
        assert_eq!(complete(&closing), [1]);
        closing.depart(WorkerId(1), true);
        assert_eq!(complete(&closing), [0; 0]);
    }

    #[test]
    fn what_is_kept_goes_on_to_the_next_step() {
        let mut closing = closing(Rest::Kept, Enough::Never);
        for (shard, worker) in [(0, 0), (0, 1), (1, 1)] {
            closing.arrived(ShardId(shard), entry(worker), Step(0));
        }
        closing.close(&[entry(1)], &[]);
        closing.arrived(ShardId(1), entry(0), Step(0));
        assert_eq!(complete(&closing), [0]);
    }

    #[test]
    fn a_step_waits_for_those_who_were_there_and_still_are() {
        let push = |closing: &mut Closing, worker: u32| {
            let step = closing.open();
            let on = [0, 1].map(|shard| closing.arrived(ShardId(shard), entry(worker), step));
            assert_eq!(on, [false, true], "it is complete when the second shard has it");
        };
        let workers = |numbers: &[u32]| numbers.iter().copied().map(WorkerId).collect::<Vec<_>>();
        let mut all = closing(Rest::Late, Enough::Members { backup: 0 });
        all.begin(&workers(&[0, 1, 2]));
        push(&mut all, 0);
        push(&mut all, 2);
        assert_eq!(all.verdict(|| true), None);
        all.depart(WorkerId(1), true);
        assert_eq!(all.verdict(|| true).map(|c| c.len()), Some(2));
        all.depart(WorkerId(0), true);
        assert_eq!(all.verdict(|| true), Some(vec![entry(2)]), "what the departed has pushed is void");
        all.depart(WorkerId(2), true);
        assert_eq!(all.verdict(|| false), None, "nobody could begin the next");
        assert_eq!(all.verdict(|| true), Some(vec![]));
        all.close(&[], &workers(&[5]));
        assert_eq!((all.open(), all.verdict(|| true)), (Step(1), None));

        let mut most = closing(Rest::Late, Enough::Members { backup: 1 });
        most.begin(&workers(&[0, 1, 2]));
        push(&mut most, 0);
        assert_eq!(most.verdict(|| true), None);
        most.depart(WorkerId(2), true);
        assert_eq!(most.verdict(|| true).map(|c| c.len()), Some(1));
        most.depart(WorkerId(0), true);
        assert_eq!(most.verdict(|| true), None, "one push at least");
    }
}
