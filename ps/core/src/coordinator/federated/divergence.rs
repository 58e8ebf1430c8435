//! Decides when rejected updates mean that training as a whole has diverged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, ShardId, Step, WorkerId};
use windlass_common::plan::CUSTOM_MODEL;
use windlass_common::wire::{CohortEntry, Outcome, SettledPushRecord};

use crate::coordinator::rounds::Rounds;
use crate::coordinator::{Coordinator, Effect};

/// Training counts as diverged once this many consecutive rounds have missed their quorum because of rejected
/// updates. In modes without rounds, it counts as diverged once every worker has had this many consecutive
/// updates rejected.
const REJECTION_STREAK_MAX: u64 = 3;
/// A worker's streak must include all of its clients, or this many. A single faulty client may be drawn
/// several times in a row.
const STREAK_CLIENTS_MAX: usize = 16;

/// Counts the consecutive rounds or updates that were lost to rejections.
#[derive(Debug, Default)]
pub(super) struct RejectionStreaks {
    /// The number of updates that have been rejected in the open round.
    pub(super) round_rejections: u32,
    /// Whether one of them was not finite.
    pub(super) has_non_finite_update: bool,
    /// Whether any client has pushed in the open round.
    has_round_push: bool,
    /// Whether all clients of the last round discarded their updates, and no single client explains that.
    is_last_round_discarded: bool,
    /// The number of consecutive rounds that rejected an update and missed their quorum.
    failed_rounds: u64,
    /// In modes without rounds, the streak of each worker on each shard.
    by_worker: BTreeMap<(WorkerId, ShardId), Streak>,
}

/// The latest updates of a worker, which were all rejected.
#[derive(Debug, Default)]
struct Streak {
    length: u64,
    clients: BTreeSet<ClientId>,
    /// The worker's step after these updates. It orders the worker's own reports and those of the shards.
    next_step: Step,
    /// Whether another update has arrived since, whose outcome is not known yet.
    may_have_ended: bool,
}

impl RejectionStreaks {
    pub(super) fn record_arrival(&mut self, worker: WorkerId) {
        self.has_round_push = true;
        self.by_worker.entry((worker, ShardId(0))).and_modify(|streak| streak.may_have_ended = true);
    }
}

impl Coordinator {
    pub(crate) fn has_rejection_streak(&self, id: WorkerId) -> bool {
        self.federated.rejection_streaks.by_worker.contains_key(&(id, ShardId(0)))
    }

    /// Records that a step has closed with this cohort, and fails the run if it has diverged.
    pub(crate) fn check_round_divergence(&mut self, cohort: &[CohortEntry], out: &mut Vec<Effect>) {
        let carries_over = self.rounds.is_none();
        self.federated.guard.retain(|entry| carries_over && cohort.binary_search(entry).is_err());
        let streaks = &mut self.federated.rejection_streaks;
        let rejections = std::mem::take(&mut streaks.round_rejections);
        streaks.has_non_finite_update = false;
        streaks.is_last_round_discarded =
            !std::mem::take(&mut streaks.has_round_push) && rejections >= self.plan.clients.count.min(2);
        let has_failed = rejections > 0 && cohort.is_empty();
        streaks.failed_rounds = if has_failed { streaks.failed_rounds + 1 } else { 0 };
        if streaks.failed_rounds == REJECTION_STREAK_MAX {
            self.fail_as_diverged(
                &format!("{REJECTION_STREAK_MAX} consecutive rounds had too few valid updates for a quorum"),
                out,
            );
        } else if self.rounds.as_ref().is_some_and(Rounds::is_finished) {
            self.fail_if_ending_diverged(out);
        }
    }

    /// Fails a run that has diverged, but whose training ends before a streak is complete. Returns whether the
    /// run has ended.
    pub(crate) fn fail_if_ending_diverged(&mut self, out: &mut Vec<Effect>) -> bool {
        let (streaks, Step(closed)) = (&self.federated.rejection_streaks, self.step_tracker.open_step());
        // A study delivers any model that has been trained, because its validation selects the best one.
        let may_fail = self.plan.study.is_none() || closed == 0;
        if closed > 0 && streaks.failed_rounds == closed {
            self.fail_as_diverged("no round had enough valid updates for a quorum", out);
        } else if may_fail && streaks.is_last_round_discarded {
            self.fail_as_diverged("every update of the last round was rejected", out);
        } else if may_fail && self.are_all_rejected(&self.recent_workers(), ShardId(0), |s| !s.may_have_ended)
        {
            self.fail_as_diverged("the last update of every worker was rejected", out);
        }
        self.has_ended()
    }

    /// Counts consecutive rejected updates in federated modes without rounds.
    pub(crate) fn track_rejections(
        &mut self,
        shard: ShardId,
        records: &[SettledPushRecord],
        out: &mut Vec<Effect>,
    ) {
        if self.rounds.is_some() || self.plan.mode.local().is_none() {
            return;
        }
        for &SettledPushRecord { worker, client, step, outcome, .. } in records {
            let (streaks, key) = (&mut self.federated.rejection_streaks.by_worker, (worker, shard));
            match outcome {
                Outcome::Applied { .. }
                    if streaks.get(&key).is_some_and(|streak| step >= streak.next_step) =>
                {
                    streaks.remove(&key);
                }
                Outcome::Rejected => self.extend_rejection_streak(key, client, step..step.next(), out),
                Outcome::Applied { .. } | Outcome::Late { .. } | Outcome::Void => {}
            }
        }
    }

    /// Counts a rejected update, which has used up these steps of its worker.
    pub(super) fn extend_rejection_streak(
        &mut self,
        (worker, shard): (WorkerId, ShardId),
        client: ClientId,
        steps: Range<Step>,
        out: &mut Vec<Effect>,
    ) {
        let streak = self.federated.rejection_streaks.by_worker.entry((worker, shard)).or_default();
        if steps.start > streak.next_step {
            // The worker has pushed another update in between, which may still be in the buffer.
            *streak = Streak::default();
        }
        (streak.length, streak.next_step) = (streak.length + 1, streak.next_step.max(steps.end));
        streak.may_have_ended = false;
        if streak.clients.len() < STREAK_CLIENTS_MAX {
            streak.clients.insert(client);
        }
        // In a study, the quorum keeps a minority from ending the run while the other sites are away.
        let workers = if self.plan.study.is_some() { self.ready_workers() } else { self.recent_workers() };
        let is_complete = |streak: &Streak| streak.length >= REJECTION_STREAK_MAX;
        if workers.len() >= self.quorum() && self.are_all_rejected(&workers, shard, is_complete) {
            self.fail_as_diverged(
                &format!("the last {REJECTION_STREAK_MAX} updates of every worker were rejected"),
                out,
            );
        }
    }

    /// The workers that are training, have finished, or may be restarting.
    fn recent_workers(&self) -> Vec<WorkerId> {
        let timeout_s = self.plan.cluster.rejoin_deadline_s;
        self.workers_where(|w| {
            let may_return = w.is_lost() && self.now < w.awaited_since().plus_seconds(timeout_s);
            w.is_member || w.has_finished() || w.report.finished || may_return
        })
    }

    /// Whether each of these workers has a streak that `counts`, and that no single client explains.
    fn are_all_rejected(&self, workers: &[WorkerId], shard: ShardId, counts: fn(&Streak) -> bool) -> bool {
        let is_rejected = |&id: &WorkerId| {
            self.federated.rejection_streaks.by_worker.get(&(id, shard)).is_some_and(|streak| {
                let clients = self.client_assignment.clients_of(id).len().min(STREAK_CLIENTS_MAX);
                counts(streak) && streak.clients.len() >= clients
            })
        };
        !workers.is_empty() && workers.iter().all(is_rejected)
    }

    fn fail_as_diverged(&mut self, problem: &str, out: &mut Vec<Effect>) {
        if self.federated.is_concluded {
            // The study already has its final model, which the rejected updates did not affect.
            return;
        }
        self.is_failure_permanent |= !self.has_ended();
        let lr =
            if self.plan.model.name == CUSTOM_MODEL { "the clients' learning rate" } else { "`--local-lr`" };
        self.fail_with_kind(
            format!("training diverged: {problem}; hint: lower {lr}, or check the data for NaN"),
            Some(FailureKind::Diverged),
            out,
        );
    }
}
