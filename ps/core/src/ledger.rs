//! Tracks each worker's progress on a shard and the outcomes of its recent pushes, so that a push takes
//! effect only once.
//!
//! A push is identified by its worker, incarnation and sequence number. `Ledger` accepts only the next
//! sequence number. A lower number is a retry, which is answered with the recorded outcome. A higher number
//! is rejected with an error that states the expected one.
//!
//! Memory use per worker is constant. A checkpoint stores one `LedgerRow` per worker.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use windlass_common::ids::{Incarnation, MembershipVersion, Sequence, Step, WorkerId};
use windlass_common::wire::{Member, Outcome, Reject, ResumePoint, WorkerClock};

/// The number of outcomes retained per worker, in addition to those of the pushes that may be held at the
/// same time. A worker retries only unacknowledged pushes, and always has fewer than this many.
pub const OUTCOMES_MAX: usize = 8;

/// One worker's ledger state, as saved in a checkpoint. Held pushes are never part of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerRow {
    /// The worker.
    pub worker: WorkerId,
    /// Whether the worker was a member.
    pub member: bool,
    /// The worker's incarnation.
    pub incarnation: Incarnation,
    /// The sequence number of the worker's next push.
    pub sequence: Sequence,
    /// The step of the worker's next push.
    pub step: Step,
    /// The number of the worker's settled steps.
    pub clock: Step,
    /// The outcomes of the worker's recent pushes, from oldest to newest.
    pub outcomes: Vec<Outcome>,
}

/// The classification of an incoming push, based on its sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The push has the next expected sequence number.
    New,
    /// The push is a retry of one that is still held.
    Held,
    /// The push is a retry of one that was settled with this outcome.
    Settled(Outcome),
    /// The push is rejected for this reason.
    Rejected(Reject),
}

/// A shard's record of each worker's membership, clock and recent push outcomes.
#[derive(Clone, Debug)]
pub struct Ledger {
    /// The number of outcomes retained per worker.
    outcomes_max: usize,
    /// The latest membership version that the shard has received.
    membership: MembershipVersion,
    /// The progress and recent push outcomes of each current or former member.
    entries: BTreeMap<WorkerId, WorkerClock>,
    /// The number of members that have not finished pushing.
    training_count: usize,
}

impl Ledger {
    /// Creates a ledger without members. It retains `outcomes_max` outcomes per worker, which must exceed the
    /// number of pushes that may be held for one worker at the same time.
    pub fn new(outcomes_max: usize) -> Self {
        Self::from_clocks(outcomes_max, MembershipVersion(0), Vec::new())
    }

    /// Restores a ledger from a checkpoint. Its workers become members again only when they rejoin.
    pub fn restored(outcomes_max: usize, rows: &[LedgerRow]) -> Self {
        let entry = |row: &LedgerRow| WorkerClock {
            worker: row.worker,
            is_member: false,
            incarnation: row.incarnation,
            next: ResumePoint { sequence: row.sequence, step: row.step },
            clock: row.clock,
            is_done: false,
            outcomes: row.outcomes.iter().copied().map(Some).collect(),
        };
        Self::from_clocks(outcomes_max, MembershipVersion(0), rows.iter().map(entry).collect())
    }

    /// The number of outcomes retained per worker. This also limits how many of a worker's pushes can be held
    /// at the same time.
    pub fn outcomes_max(&self) -> usize {
        self.outcomes_max
    }

    /// Returns the rows to save in a checkpoint.
    ///
    /// If a worker's most recent pushes are held, they are treated as never received, because the number that
    /// has arrived may differ between shards. The worker's next push is then for the step that `held`
    /// returns. A held push that precedes a settled one is saved as void.
    pub fn rows(&self, held: impl Fn(WorkerId) -> Option<Step>) -> Vec<LedgerRow> {
        let row = |(&worker, entry): (&WorkerId, &WorkerClock)| {
            let trailing_held = entry.outcomes.iter().rev().take_while(|o| o.is_none()).count();
            let retained = entry.outcomes.len() - trailing_held;
            let outcomes = entry.outcomes.iter().take(retained).map(|o| o.unwrap_or(Outcome::Void)).collect();
            LedgerRow {
                worker,
                member: entry.is_member,
                incarnation: entry.incarnation,
                sequence: Sequence(entry.next.sequence.0 - trailing_held as u64),
                step: held(worker).unwrap_or(entry.next.step),
                clock: entry.clock,
                outcomes,
            }
        };
        self.entries.iter().map(row).collect()
    }

    /// The state of each worker.
    pub fn clocks(&self) -> Vec<WorkerClock> {
        self.entries.values().cloned().collect()
    }

    /// Creates a ledger from the worker states that another ledger's `clocks` returned.
    pub fn from_clocks(outcomes_max: usize, membership: MembershipVersion, clocks: Vec<WorkerClock>) -> Self {
        let entries = clocks.into_iter().map(|clock| (clock.worker, clock)).collect();
        let mut ledger = Self { outcomes_max, membership, entries, training_count: 0 };
        ledger.recount_training();
        ledger
    }

    /// Marks every worker as a non-member until it rejoins.
    pub fn clear_membership(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.is_member = false);
        self.recount_training();
    }

    /// Undoes the acceptance of a worker's last push, if that push is held. The worker's next push is then
    /// for `step` again.
    ///
    /// # Panics
    /// If the worker has never been a member.
    pub fn undo_held_push(&mut self, worker: WorkerId, step: Step) {
        let entry = self.entry_mut(worker);
        if entry.outcomes.pop_back_if(|outcome| outcome.is_none()).is_some() {
            entry.next = ResumePoint { sequence: Sequence(entry.next.sequence.0 - 1), step };
        }
    }

    /// For each worker, the sequence number that follows its latest settled push.
    pub fn first_unsettled(&self) -> impl Iterator<Item = (WorkerId, Sequence)> + '_ {
        self.entries.iter().map(|(&worker, entry)| {
            let open = entry.outcomes.iter().rev().take_while(|o| o.is_none()).count() as u64;
            (worker, Sequence(entry.next.sequence.0 - open))
        })
    }

    /// Replaces the set of members. The workers in `departed` have left, and each has been given an unused
    /// incarnation. Returns the workers whose incarnation has changed because they joined, rejoined or left.
    pub fn set_members(
        &mut self,
        membership: MembershipVersion,
        members: &[Member],
        departed: &[Member],
    ) -> Vec<Member> {
        self.membership = membership;
        self.entries.values_mut().for_each(|entry| entry.is_member = false);
        let mut changed = Vec::new();
        let all = members.iter().map(|m| (m, true)).chain(departed.iter().map(|m| (m, false)));
        for (&member, is_member) in all {
            let entry = self.entries.entry(member.worker).or_insert_with(|| WorkerClock {
                worker: member.worker,
                is_member,
                incarnation: Incarnation(0),
                next: ResumePoint::default(),
                clock: Step(0),
                is_done: false,
                outcomes: VecDeque::new(),
            });
            entry.is_member = is_member;
            if entry.incarnation < member.incarnation {
                entry.incarnation = member.incarnation;
                changed.push(member);
            }
        }
        self.recount_training();
        changed
    }

    fn recount_training(&mut self) {
        self.training_count = self.training_members().count();
    }

    /// The latest membership version that this shard has received.
    pub fn membership(&self) -> MembershipVersion {
        self.membership
    }

    /// The members in order of rank.
    pub fn members(&self) -> impl Iterator<Item = WorkerId> + '_ {
        self.member_entries().map(|(worker, _)| worker)
    }

    /// Records that a worker has finished pushing.
    ///
    /// The mark persists across incarnations. Otherwise the shards would learn at different times that the
    /// worker is training again, and would close steps with different pushes.
    pub fn mark_done(&mut self, worker: WorkerId) {
        if let Some(entry) = self.entries.get_mut(&worker) {
            entry.is_done = true;
            self.recount_training();
        }
    }

    /// Undoes [`Self::mark_done`] for a site. That is safe in a study, whose steps only the coordinator closes.
    pub fn mark_returned(&mut self, worker: WorkerId) {
        self.entries.entry(worker).and_modify(|entry| entry.is_done = false);
        self.recount_training();
    }

    /// Marks every worker as not done, at the start of a stage.
    pub fn clear_done(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.is_done = false);
        self.recount_training();
    }

    /// Advances every worker to the highest clock, so that no worker starts a training stage behind the
    /// others.
    pub fn align_clocks(&mut self) {
        let furthest = self.entries.values().map(|entry| entry.clock).max().unwrap_or_default();
        for entry in self.entries.values_mut() {
            (entry.clock, entry.next.step) = (furthest, furthest);
        }
    }

    /// Whether a worker has finished pushing.
    pub fn is_done(&self, worker: WorkerId) -> bool {
        self.entries.get(&worker).is_some_and(|entry| entry.is_done)
    }

    /// The members that have not finished pushing, in rank order.
    pub fn training_members(&self) -> impl Iterator<Item = WorkerId> + '_ {
        self.member_entries().filter(|(_, entry)| !entry.is_done).map(|(worker, _)| worker)
    }

    /// The number of members that have not finished pushing.
    pub fn training_count(&self) -> usize {
        self.training_count
    }

    /// Whether this worker is currently a member.
    pub fn is_member(&self, worker: WorkerId) -> bool {
        self.entries.get(&worker).is_some_and(|e| e.is_member)
    }

    fn member_entries(&self) -> impl Iterator<Item = (WorkerId, &WorkerClock)> {
        self.entries.iter().filter(|(_, entry)| entry.is_member).map(|(worker, entry)| (*worker, entry))
    }

    /// The latest known incarnation of a worker.
    pub fn incarnation(&self, worker: WorkerId) -> Option<Incarnation> {
        self.entries.get(&worker).map(|e| e.incarnation)
    }

    /// The number of a worker's settled steps.
    pub fn clock(&self, worker: WorkerId) -> Option<Step> {
        self.entries.get(&worker).map(|e| e.clock)
    }

    /// The sequence number and step of the next push expected from a worker.
    pub fn next_push(&self, worker: WorkerId) -> Option<ResumePoint> {
        self.entries.get(&worker).map(|e| e.next)
    }

    /// The member with the lowest clock among those that have not finished pushing. Ties go to the lowest
    /// rank.
    pub fn slowest(&self) -> Option<(WorkerId, Step)> {
        let training = self.member_entries().filter(|(_, entry)| !entry.is_done);
        training.map(|(w, e)| (w, e.clock)).min_by_key(|&(w, clock)| (clock, w))
    }

    /// The lowest clock among all members other than `worker`.
    pub fn slowest_clock_excluding(&self, worker: WorkerId) -> Option<Step> {
        self.member_entries().filter(|(w, _)| *w != worker).map(|(_, e)| e.clock).min()
    }

    /// Checks that requests from this incarnation of a worker may be accepted.
    ///
    /// # Errors
    /// If the incarnation is stale or has not been admitted, or the worker is not a member.
    pub fn check_incarnation(&self, worker: WorkerId, incarnation: Incarnation) -> Result<(), Reject> {
        match self.entries.get(&worker) {
            Some(entry) if entry.incarnation == incarnation && entry.is_member => Ok(()),
            Some(entry) if incarnation < entry.incarnation => {
                Err(Reject::StaleIncarnation { worker, found: incarnation, current: entry.incarnation })
            }
            _ => Err(Reject::NotAdmitted { worker, membership: self.membership }),
        }
    }

    /// Classifies a push by its sequence number. The worker must already have passed `check_incarnation`.
    ///
    /// # Panics
    /// If the worker has never been a member.
    pub fn classify_push(&self, worker: WorkerId, sequence: Sequence) -> Admission {
        let entry = self.entry(worker);
        let expected = entry.next.sequence;
        if sequence > expected {
            return Admission::Rejected(Reject::SequenceGap { expected, found: sequence });
        }
        if sequence == expected {
            // A new push evicts the oldest entry, which must already be settled. A worker that restarts can
            // leave void pushes after those that stay held, and these do not count.
            let counted = || entry.outcomes.iter().filter(|o| **o != Some(Outcome::Void)).count();
            let is_full = entry.outcomes.len() >= self.outcomes_max && entry.outcomes.front() == Some(&None);
            if is_full && counted() >= self.outcomes_max {
                let limit = self.outcomes_max as u64;
                return Admission::Rejected(Reject::TooManyHeld { worker, limit });
            }
            return Admission::New;
        }
        let age = (expected.0 - sequence.0) as usize;
        match entry.outcomes.len().checked_sub(age).map(|i| entry.outcomes[i]) {
            Some(Some(outcome)) => Admission::Settled(outcome),
            Some(None) => Admission::Held,
            None => {
                let oldest = Sequence(expected.0 - entry.outcomes.len() as u64);
                Admission::Rejected(Reject::OutcomeExpired { found: sequence, oldest })
            }
        }
    }

    /// Accepts a worker's next push, whose outcome is recorded later. The following push will be for step
    /// `next`.
    ///
    /// # Panics
    /// If the worker has never been a member.
    pub fn accept_push(&mut self, worker: WorkerId, next: Step) {
        let capacity = self.outcomes_max;
        let entry = self.entry_mut(worker);
        while entry.outcomes.len() >= capacity && entry.outcomes.front().is_some_and(Option::is_some) {
            entry.outcomes.pop_front();
        }
        entry.outcomes.push_back(None);
        entry.next = ResumePoint { sequence: entry.next.sequence.next(), step: next };
    }

    /// Records the outcome of an accepted push, and advances the worker's clock to at least `clock`.
    ///
    /// # Panics
    /// If the push was not accepted, or already has an outcome. A push takes effect only once.
    pub fn settle(&mut self, worker: WorkerId, sequence: Sequence, outcome: Outcome, clock: Step) {
        let entry = self.entry_mut(worker);
        let age = (entry.next.sequence.0 - sequence.0) as usize;
        let index = entry
            .outcomes
            .len()
            .checked_sub(age)
            .expect("a push is settled before its ledger entry is evicted");
        let slot = &mut entry.outcomes[index];
        assert!(slot.is_none(), "push {sequence} of {worker} is settled twice");
        *slot = Some(outcome);
        entry.clock = entry.clock.max(clock);
    }

    /// Rewinds the step of a worker's next push to `step`, because its earlier push for that step is void.
    ///
    /// # Panics
    /// If the worker has never been a member.
    pub fn rewind_step(&mut self, worker: WorkerId, step: Step) {
        self.entry_mut(worker).next.step = step;
    }

    /// Advances a worker that has rejoined or left to the resume point `next`. Earlier pushes that this shard
    /// never received are settled as void, and returned.
    ///
    /// # Panics
    /// If the worker has never been a member.
    pub fn void_up_to(&mut self, worker: WorkerId, next: ResumePoint) -> Vec<ResumePoint> {
        let mut missing = Vec::new();
        while self.entry(worker).next.sequence < next.sequence {
            let lacking @ ResumePoint { sequence, step } = self.entry(worker).next;
            self.accept_push(worker, step.next());
            self.settle(worker, sequence, Outcome::Void, step.next());
            missing.push(lacking);
        }
        let entry = self.entry_mut(worker);
        entry.next.step = next.step;
        // A worker that joins late starts at the other workers' step, so they must not wait for its earlier
        // steps.
        entry.clock = entry.clock.max(next.step);
        missing
    }

    fn entry(&self, worker: WorkerId) -> &WorkerClock {
        self.entries.get(&worker).expect("the worker has a ledger entry")
    }

    fn entry_mut(&mut self, worker: WorkerId) -> &mut WorkerClock {
        self.entries.get_mut(&worker).expect("the worker has a ledger entry")
    }
}

#[cfg(test)]
mod tests;
