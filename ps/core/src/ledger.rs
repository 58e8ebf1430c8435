//! Remembers how far each worker has come, and the outcomes of its last pushes.
//!
//! Worker, incarnation and sequence name a push. Only the next sequence is taken. A lower one is answered
//! with its outcome, and a higher one is refused with the number that is expected. The memory per worker is
//! constant.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use windlass_common::ids::{Incarnation, MembershipVersion, Sequence, Step, WorkerId};
use windlass_common::wire::{Member, Outcome, Reject, ResumePoint, WorkerClock};

/// Outcomes remembered per worker beyond those of pushes that may be held at once. A worker repeats only
/// pushes without an acknowledgement, and it has fewer than this many of those.
pub const OUTCOMES_MAX: usize = 8;

/// What a checkpoint remembers of one worker. Held pushes belong to no checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerRow {
    /// The worker.
    pub worker: WorkerId,
    /// Whether it took part.
    pub member: bool,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The number of its next push.
    pub sequence: Sequence,
    /// The step of its next push.
    pub step: Step,
    /// Steps settled.
    pub clock: Step,
    /// The outcomes of its last pushes, the newest last.
    pub outcomes: Vec<Outcome>,
}

/// What is to be done with a push, by its number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It is the next one.
    New,
    /// It has been taken before, and is held.
    Held,
    /// It has been taken before, with this outcome.
    Settled(Outcome),
    /// It is refused.
    Rejected(Reject),
}

/// The progress of each worker.
#[derive(Clone, Debug)]
pub struct Ledger {
    /// Outcomes remembered per worker.
    outcomes_max: usize,
    membership: MembershipVersion,
    entries: BTreeMap<WorkerId, WorkerClock>,
    /// Number of members that are yet to push.
    training_count: usize,
}

impl Ledger {
    /// A ledger without members. It remembers this many outcomes per worker, which must be more than the
    /// pushes that the worker may have held at once.
    pub fn new(outcomes_max: usize) -> Self {
        Self::from_entries(outcomes_max, MembershipVersion(0), BTreeMap::new())
    }

    /// The ledger of a checkpoint. Its workers take part again once they have joined again.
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
        let entries = rows.iter().map(|row| (row.worker, entry(row))).collect();
        Self::from_entries(outcomes_max, MembershipVersion(0), entries)
    }

    fn from_entries(
        outcomes_max: usize,
        membership: MembershipVersion,
        entries: BTreeMap<WorkerId, WorkerClock>,
    ) -> Self {
        let mut ledger = Self { outcomes_max, membership, entries, training_count: 0 };
        ledger.recount_training();
        ledger
    }

    /// Outcomes remembered per worker. No worker has more pushes held at once.
    pub fn outcomes_max(&self) -> usize {
        self.outcomes_max
    }

    /// What a checkpoint remembers. If the last pushes of a worker are held, they count as not taken, and its
    /// next push is for the step in `held`: how many of them have arrived may differ from shard to shard. A
    /// push that is held while a later one is settled is void.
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

    /// A ledger with the state that another one has of each worker.
    pub fn from_clocks(outcomes_max: usize, membership: MembershipVersion, clocks: Vec<WorkerClock>) -> Self {
        Self::from_entries(
            outcomes_max,
            membership,
            clocks.into_iter().map(|clock| (clock.worker, clock)).collect(),
        )
    }

    /// Notes that no worker takes part until it has joined again.
    pub fn clear_membership(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.is_member = false);
        self.recount_training();
    }

    /// Takes back the last push of a worker, if it is held. The worker's next push is for `step` again.
    ///
    /// # Panics
    /// If the worker has never been a member.
    pub fn undo_held_push(&mut self, worker: WorkerId, step: Step) {
        let entry = self.entry_mut(worker);
        if entry.outcomes.pop_back_if(|outcome| outcome.is_none()).is_some() {
            entry.next = ResumePoint { sequence: Sequence(entry.next.sequence.0 - 1), step };
        }
    }

    /// For each worker the first push that has not been settled.
    pub fn first_unsettled(&self) -> impl Iterator<Item = (WorkerId, Sequence)> + '_ {
        self.entries.iter().map(|(&worker, entry)| {
            let open = entry.outcomes.iter().rev().take_while(|o| o.is_none()).count() as u64;
            (worker, Sequence(entry.next.sequence.0 - open))
        })
    }

    /// Sets the workers that take part from now on. Those in `departed` have left, each under an incarnation
    /// that nobody has. Returns the workers that are new, came back or left.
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

    /// The membership version known here.
    pub fn membership(&self) -> MembershipVersion {
        self.membership
    }

    /// The members in order of rank.
    pub fn members(&self) -> impl Iterator<Item = WorkerId> + '_ {
        self.member_entries().map(|(worker, _)| worker)
    }

    /// Notes that a worker has done its part. It stays so in every incarnation: shards would otherwise hear at
    /// different times that it trains again, and close steps with different pushes.
    pub fn mark_done(&mut self, worker: WorkerId) {
        if let Some(entry) = self.entries.get_mut(&worker) {
            entry.is_done = true;
            self.recount_training();
        }
    }

    /// Starts a stage, in which every worker takes part again.
    pub fn clear_done(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.is_done = false);
        self.recount_training();
    }

    /// Advances every worker to the furthest clock, so that none starts a training behind the others.
    pub fn align_clocks(&mut self) {
        let furthest = self.entries.values().map(|entry| entry.clock).max().unwrap_or_default();
        for entry in self.entries.values_mut() {
            (entry.clock, entry.next.step) = (furthest, furthest);
        }
    }

    /// Whether a worker has done its part.
    pub fn is_done(&self, worker: WorkerId) -> bool {
        self.entries.get(&worker).is_some_and(|entry| entry.is_done)
    }

    /// The members that are yet to push, in order of rank.
    pub fn training_members(&self) -> impl Iterator<Item = WorkerId> + '_ {
        self.member_entries().filter(|(_, entry)| !entry.is_done).map(|(worker, _)| worker)
    }

    /// Number of members that are yet to push.
    pub fn training_count(&self) -> usize {
        self.training_count
    }

    /// Whether this worker takes part now.
    pub fn is_member(&self, worker: WorkerId) -> bool {
        self.entries.get(&worker).is_some_and(|e| e.is_member)
    }

    fn member_entries(&self) -> impl Iterator<Item = (WorkerId, &WorkerClock)> {
        self.entries.iter().filter(|(_, entry)| entry.is_member).map(|(worker, entry)| (*worker, entry))
    }

    /// The incarnation in which a worker is known.
    pub fn incarnation(&self, worker: WorkerId) -> Option<Incarnation> {
        self.entries.get(&worker).map(|e| e.incarnation)
    }

    /// Steps settled by a worker.
    pub fn clock(&self, worker: WorkerId) -> Option<Step> {
        self.entries.get(&worker).map(|e| e.clock)
    }

    /// The push that a worker would make next.
    pub fn next_push(&self, worker: WorkerId) -> Option<ResumePoint> {
        self.entries.get(&worker).map(|e| e.next)
    }

    /// The member with the lowest clock among those that are yet to push; of several the first by rank.
    pub fn slowest(&self) -> Option<(WorkerId, Step)> {
        let training = self.member_entries().filter(|(_, entry)| !entry.is_done);
        training.map(|(w, e)| (w, e.clock)).min_by_key(|&(w, clock)| (clock, w))
    }

    /// The lowest clock of all members but this one.
    pub fn slowest_clock_excluding(&self, worker: WorkerId) -> Option<Step> {
        self.member_entries().filter(|(w, _)| *w != worker).map(|(_, e)| e.clock).min()
    }

    /// Whether requests of this worker in this incarnation are accepted.
    ///
    /// # Errors
    /// Says why it is not.
    pub fn check_incarnation(&self, worker: WorkerId, incarnation: Incarnation) -> Result<(), Reject> {
        match self.entries.get(&worker) {
            Some(entry) if entry.incarnation == incarnation && entry.is_member => Ok(()),
            Some(entry) if incarnation < entry.incarnation => {
                Err(Reject::StaleIncarnation { worker, found: incarnation, current: entry.incarnation })
            }
            _ => Err(Reject::NotAdmitted { worker, membership: self.membership }),
        }
    }

    /// What is to be done with a push of a worker whose requests are accepted.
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
            // A new push displaces the oldest outcome, which has to be known by then.
            if entry.outcomes.len() == self.outcomes_max && entry.outcomes.front() == Some(&None) {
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

    /// Takes the next push of a worker, whose outcome comes later. The push after it is for step `next`.
    ///
    /// # Panics
    /// If the worker has never been a member.
    pub fn accept_push(&mut self, worker: WorkerId, next: Step) {
        let capacity = self.outcomes_max;
        let entry = self.entry_mut(worker);
        if entry.outcomes.len() == capacity {
            entry.outcomes.pop_front();
        }
        entry.outcomes.push_back(None);
        entry.next = ResumePoint { sequence: entry.next.sequence.next(), step: next };
    }

    /// Records the outcome of a push that was taken. The worker's clock is now `clock`.
    ///
    /// # Panics
    /// If the push was not taken, or its outcome is known already: a push takes effect once.
    pub fn settle(&mut self, worker: WorkerId, sequence: Sequence, outcome: Outcome, clock: Step) {
        let entry = self.entry_mut(worker);
        let age = (entry.next.sequence.0 - sequence.0) as usize;
        let index = entry.outcomes.len().checked_sub(age).expect("a push is settled soon after it was taken");
        let slot = &mut entry.outcomes[index];
        assert!(slot.is_none(), "push {sequence} of {worker} is settled twice");
        *slot = Some(outcome);
        entry.clock = entry.clock.max(clock);
    }

    /// Sets the step of a worker's next push back to an earlier one: what the worker had pushed for that is
    /// void.
    ///
    /// # Panics
    /// If the worker has never been a member.
    pub fn rewind_step(&mut self, worker: WorkerId, step: Step) {
        self.entry_mut(worker).next.step = step;
    }

    /// Settles a worker that came back or has left at `next`. The pushes below it that this shard lacks are
    /// void; returns them.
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
        // A worker that joins when others are further begins with their step, and nobody waits for the steps
        // before.
        entry.clock = entry.clock.max(next.step);
        missing
    }

    fn entry(&self, worker: WorkerId) -> &WorkerClock {
        self.entries.get(&worker).expect("only members are asked about")
    }

    fn entry_mut(&mut self, worker: WorkerId) -> &mut WorkerClock {
        self.entries.get_mut(&worker).expect("only members are asked about")
    }
}

#[cfg(test)]
mod tests;
