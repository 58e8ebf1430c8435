//! Decides which federated updates are rejected.
//!
//! Each shard reports its part of an update's squared norm, and `UpdateGuard` sums the parts, so the same
//! decision applies to all shards. An update is rejected if it is not finite, comes from a site that only
//! validates, or has a norm above the plan's optional multiple of the median.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::ids::{ClientId, ShardId, Step, WorkerId};
use windlass_common::wire::{CohortEntry, ShardCommand};

use crate::coordinator::{Coordinator, Effect};
use crate::{SessionId, Time};

const NOT_FINITE: &str = "it is not finite";
/// The minimum number of updates needed for a meaningful median norm.
const MEDIAN_UPDATES_MIN: usize = 3;
/// The number of recently accepted updates whose norms are retained.
const RECENT_NORMS_MAX: usize = 32;

/// Tracks the norms of held and recently accepted updates, in order to reject outliers.
#[derive(Debug, Default)]
pub(crate) struct UpdateGuard {
    /// Each shard's part of the squared norm of each held update.
    squared_norms: BTreeMap<CohortEntry, BTreeMap<ShardId, f64>>,
    /// The norms of the latest accepted updates, oldest first.
    recent_norms: VecDeque<f64>,
    rejected_count: u64,
}

impl UpdateGuard {
    pub(super) fn new(recent_norms: &[f64]) -> Self {
        Self { recent_norms: recent_norms.iter().copied().collect(), ..Self::default() }
    }

    pub(crate) fn rejected_count(&self) -> u64 {
        self.rejected_count
    }

    pub(crate) fn recent_norms(&self) -> Vec<f64> {
        self.recent_norms.iter().copied().collect()
    }

    /// Records and returns the norms of a step's accepted updates. Must be called before the step's checkpoint is taken.
    pub(crate) fn accept(&mut self, cohort: &[CohortEntry]) -> Vec<f64> {
        // An aggregator may have counted the update of a worker that has left since.
        let known = cohort.iter().filter(|entry| self.squared_norms.contains_key(entry));
        let norms = Vec::from_iter(known.map(|entry| self.norm(entry)));
        self.recent_norms.extend(&norms);
        self.recent_norms.drain(..self.recent_norms.len().saturating_sub(RECENT_NORMS_MAX));
        norms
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
        self.federated.rejection_streaks.record_arrival(entry.worker);
        let reason = match self.federated.guard.norm(&entry).is_finite() {
            _ if self.federated.is_validator(entry.worker) => "its site has enrolled only to validate",
            false => NOT_FINITE,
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
            Some(_) => Some(if cohort.len() < self.valid_updates_min() { Vec::new() } else { cohort }),
        }
    }

    fn reject_update(&mut self, entry: CohortEntry, reason: &str, out: &mut Vec<Effect>) {
        let CohortEntry { client, worker, .. } = entry;
        self.federated.guard.squared_norms.remove(&entry);
        self.step_tracker.reject(entry);
        if let Some(rounds) = &mut self.rounds {
            rounds.reject_push(entry);
        }
        self.record_rejection(worker, client, reason, out);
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
        if client.0 >= self.plan.clients.count {
            return;
        }
        self.record_worker_progress(now, worker);
        let Some(rounds) = &mut self.rounds else {
            self.record_rejection(worker, client, NOT_FINITE, out);
            // The worker has not pushed, so it stays at its step.
            return self.extend_rejection_streak((worker, ShardId(0)), client, step..step, out);
        };
        if rounds.record_dropout(client, worker, step) {
            rounds.start_deadline(now);
            self.record_rejection(worker, client, NOT_FINITE, out);
            out.push(Effect::ClientDropped { step, client });
            self.close_if_due(now, out);
        }
    }

    fn record_rejection(&mut self, worker: WorkerId, client: ClientId, reason: &str, out: &mut Vec<Effect>) {
        self.federated.guard.rejected_count += 1;
        if reason == NOT_FINITE && self.zeroes_non_finite_updates() && !self.federated.is_validator(worker) {
            self.rounds.iter_mut().for_each(|rounds| rounds.record_zero_update(client));
        } else {
            self.federated.rejection_streaks.round_rejections += u32::from(self.rounds.is_some());
            self.federated.rejection_streaks.has_non_finite_update |= reason == NOT_FINITE;
        }
        let step = self.step_tracker.open_step();
        out.push(Effect::UpdateRejected { worker, client, step, reason: reason.to_owned() });
    }
}
