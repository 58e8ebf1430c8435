//! Decides which federated updates are rejected, and when repeated rejections mean that training has
//! diverged.
//!
//! Each shard reports its part of an update's squared norm, and `UpdateGuard` sums the parts, so the same
//! decision applies to all shards. An update is rejected if it is not finite, comes from a site that only
//! validates, or has a norm above the plan's optional multiple of the median.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, ShardId, Step, WorkerId};
use windlass_common::wire::{CohortEntry, Outcome, SettledPushRecord, ShardCommand};

use crate::coordinator::{Coordinator, Effect};
use crate::{SessionId, Time};

/// Training counts as diverged once this many consecutive rounds have missed their quorum because of rejected
/// updates. In modes without rounds, it counts as diverged once every worker has had this many consecutive
/// updates rejected.
const REJECTION_STREAK_MAX: u32 = 3;
/// The minimum number of updates needed for a meaningful median norm.
const MEDIAN_UPDATES_MIN: usize = 3;
/// The number of recently accepted updates whose norms are retained.
const RECENT_NORMS_MAX: usize = 32;

/// Tracks the norms of held and recently accepted updates, in order to reject outliers and detect divergence.
#[derive(Debug, Default)]
pub(crate) struct UpdateGuard {
    /// Each shard's part of the squared norm of each held update.
    squared_norms: BTreeMap<CohortEntry, BTreeMap<ShardId, f64>>,
    /// The norms of the latest accepted updates, oldest first.
    recent_norms: VecDeque<f64>,
    /// Whether an update has been rejected in the open round.
    has_rejected: bool,
    /// The number of consecutive rounds that rejected an update and missed their quorum.
    failed_round_streak: u32,
    /// In modes without rounds, the number of consecutive rejections of each worker on each shard.
    rejection_streaks: BTreeMap<(WorkerId, ShardId), u32>,
}

impl UpdateGuard {
    pub(super) fn new(recent_norms: &[f64]) -> Self {
        Self { recent_norms: recent_norms.iter().copied().collect(), ..Self::default() }
    }

    pub(crate) fn recent_norms(&self) -> Vec<f64> {
        self.recent_norms.iter().copied().collect()
    }

    /// Records the norms of a step's accepted updates. Must be called before the step's checkpoint is taken.
    pub(crate) fn accept(&mut self, cohort: &[CohortEntry]) {
        for entry in cohort {
            self.recent_norms.push_back(self.norm(entry));
        }
        self.recent_norms.drain(..self.recent_norms.len().saturating_sub(RECENT_NORMS_MAX));
    }

    pub(crate) fn record_arrival(&mut self, shard: ShardId, entry: CohortEntry, squared_norm: f64) {
        self.squared_norms.entry(entry).or_default().insert(shard, squared_norm);
    }

    /// Discards the norms of the updates for which `counts` returns false.
    pub(crate) fn retain(&mut self, counts: impl Fn(&CohortEntry) -> bool) {
        self.squared_norms.retain(|entry, _| counts(entry));
    }

    fn norm(&self, entry: &CohortEntry) -> f64 {
        self.squared_norms.get(entry).map_or(0.0, |parts| parts.values().sum::<f64>().sqrt())
    }

    /// The median norm against which this cohort's updates are compared. With an even count, this is the
    /// lower of the two middle norms, since half of a small cohort may be faulty.
    fn median_norm(&self, cohort: &[CohortEntry], is_round: bool) -> f64 {
        let (own, recent) = (cohort.iter().map(|entry| self.norm(entry)), self.recent_norms.iter().copied());
        let mut norms: Vec<f64> =
            match (is_round && cohort.len() >= MEDIAN_UPDATES_MIN, self.recent_norms.len()) {
                (true, _) => own.collect(),
                (false, MEDIAN_UPDATES_MIN..) => recent.collect(),
                (false, _) => own.chain(recent).collect(),
            };
        norms.sort_by(f64::total_cmp);
        norms.get(norms.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }
}

impl Coordinator {
    /// Checks an update that every shard has received, and rejects it if it is invalid. Returns whether it is
    /// valid.
    pub(crate) fn validate_update(&mut self, entry: CohortEntry, out: &mut Vec<Effect>) -> bool {
        let reason = match self.federated.guard.norm(&entry).is_finite() {
            _ if self.federated.is_validator(entry.worker) => "its site has enrolled only to validate",
            false => "it is not finite",
            true => return true,
        };
        self.reject_update(entry, reason, out);
        false
    }

    /// Rejects the updates in a cohort whose norms are too large. Returns the cohort with which to close the
    /// step, or `None` if the step stays open.
    pub(crate) fn reject_outliers(
        &mut self,
        mut cohort: Vec<CohortEntry>,
        out: &mut Vec<Effect>,
    ) -> Option<Vec<CohortEntry>> {
        let Some(factor) = self.plan.aggregation.norm_max else { return Some(cohort) };
        let median = self.federated.guard.median_norm(&cohort, self.rounds.is_some());
        let is_outsized =
            |entry: &mut CohortEntry| median > 0.0 && self.federated.guard.norm(entry) > factor * median;
        let outliers: Vec<CohortEntry> = cohort.extract_if(.., is_outsized).collect();
        for &entry in &outliers {
            let ratio = self.federated.guard.norm(&entry) / median;
            self.reject_update(entry, &format!("its norm is {ratio:.3e} times the median"), out);
        }
        match self.rounds {
            None => outliers.is_empty().then_some(cohort),
            Some(_) => Some(if cohort.len() < self.quorum() { Vec::new() } else { cohort }),
        }
    }

    fn reject_update(&mut self, entry: CohortEntry, reason: &str, out: &mut Vec<Effect>) {
        let (CohortEntry { client, worker, .. }, step) = (entry, self.step_tracker.open_step());
        self.federated.guard.squared_norms.remove(&entry);
        self.step_tracker.reject(entry);
        if let Some(rounds) = &mut self.rounds {
            rounds.record_dropout(client, worker, step);
            self.federated.guard.has_rejected = true;
        }
        out.push(Effect::UpdateRejected { worker, client, step, reason: reason.to_owned() });
        self.broadcast_command(&ShardCommand::Reject { entry }, out);
    }

    /// Handles a client that has discarded its own update because the update contains NaN or infinity.
    pub(crate) fn on_non_finite_update(
        &mut self,
        now: Time,
        session: SessionId,
        (client, step): (ClientId, Step),
        out: &mut Vec<Effect>,
    ) {
        let Some(worker) = self.worker_for_session(session) else { return };
        let rejection =
            |step| Effect::UpdateRejected { worker, client, step, reason: "it is not finite".into() };
        let Some(rounds) = &mut self.rounds else {
            out.push(rejection(self.step_tracker.open_step()));
            return self.extend_rejection_streak(worker, ShardId(0), out);
        };
        if rounds.record_dropout(client, worker, step) {
            rounds.start_deadline(now);
            self.federated.guard.has_rejected = true;
            out.extend([rejection(step), Effect::ClientDropped { step, client }]);
            self.close_if_due(now, out);
        }
    }

    /// Records that a step has closed with this cohort, and fails the run if it has diverged.
    pub(crate) fn check_round_divergence(&mut self, cohort: &[CohortEntry], out: &mut Vec<Effect>) {
        let (guard, carries_over) = (&mut self.federated.guard, self.rounds.is_none());
        guard.retain(|entry| carries_over && cohort.binary_search(entry).is_err());
        let has_failed = std::mem::take(&mut guard.has_rejected) && cohort.is_empty();
        guard.failed_round_streak = if has_failed { guard.failed_round_streak + 1 } else { 0 };
        if guard.failed_round_streak == REJECTION_STREAK_MAX {
            self.fail_as_diverged(
                &format!("{REJECTION_STREAK_MAX} consecutive rounds had too few valid updates for a quorum"),
                out,
            );
        }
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
        for record in records {
            match record.outcome {
                Outcome::Applied { .. } => {
                    self.federated.guard.rejection_streaks.remove(&(record.worker, shard));
                }
                Outcome::Rejected => self.extend_rejection_streak(record.worker, shard, out),
                Outcome::Late { .. } | Outcome::Void => {}
            }
        }
    }

    fn extend_rejection_streak(&mut self, worker: WorkerId, shard: ShardId, out: &mut Vec<Effect>) {
        *self.federated.guard.rejection_streaks.entry((worker, shard)).or_default() += 1;
        let has_failed = |id: &WorkerId| {
            self.federated.guard.rejection_streaks.get(&(*id, shard)) >= Some(&REJECTION_STREAK_MAX)
        };
        let training = self.ready_workers();
        if training.len() >= self.quorum().max(1) && training.iter().all(has_failed) {
            self.fail_as_diverged(
                &format!("the last {REJECTION_STREAK_MAX} updates of every worker were rejected"),
                out,
            );
        }
    }

    fn fail_as_diverged(&mut self, problem: &str, out: &mut Vec<Effect>) {
        if self.federated.is_concluded {
            // The study already has its final model, which the rejected updates did not affect.
            return;
        }
        let hint = "lower the sites' learning rate, or check their data for NaN";
        self.fail_with_kind(
            format!("training diverged: {problem}; hint: {hint}"),
            Some(FailureKind::Diverged),
            out,
        );
    }
}
