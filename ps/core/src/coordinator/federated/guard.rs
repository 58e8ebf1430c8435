//! Decides which federated updates are rejected, and when that means that training has diverged.
//!
//! Each shard reports its part of an update's squared norm, so all shards get the same decision.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::exit::FailureKind;
use windlass_common::ids::{ClientId, ShardId, Step, WorkerId};
use windlass_common::wire::{Entry, Order, Outcome, Record};

use crate::coordinator::{Coordinator, Effect};
use crate::{SessionId, Time};

/// Training has diverged once rejections have cost this many consecutive rounds their quorum. Without rounds, it has
/// diverged once every worker has had this many consecutive updates rejected.
const SPOILED_MAX: u32 = 3;
/// A round with fewer updates than this has no meaningful median of its own.
const MEDIAN_UPDATES_MIN: usize = 3;
/// The number of accepted updates whose norms are remembered.
const RECENT_MAX: usize = 32;

/// The norms of held and of recently accepted updates.
#[derive(Debug, Default)]
pub(crate) struct Guard {
    squares: BTreeMap<Entry, BTreeMap<ShardId, f64>>,
    recent: VecDeque<f64>,
    /// Whether the open round has lost an update.
    has_rejected: bool,
    spoiled_rounds: u32,
    /// Without rounds, the consecutive rejections of each worker on each shard.
    streaks: BTreeMap<(WorkerId, ShardId), u32>,
}

impl Guard {
    pub(super) fn new(recent_norms: &[f64]) -> Self {
        Self { recent: recent_norms.iter().copied().collect(), ..Self::default() }
    }

    pub(crate) fn recent_norms(&self) -> Vec<f64> {
        self.recent.iter().copied().collect()
    }

    /// Remembers the norms of a step's updates. This must precede the step's checkpoint.
    pub(crate) fn accept(&mut self, cohort: &[Entry]) {
        for entry in cohort {
            self.recent.push_back(self.norm(entry));
        }
        self.recent.drain(..self.recent.len().saturating_sub(RECENT_MAX));
    }

    pub(crate) fn arrived(&mut self, shard: ShardId, entry: Entry, squares: f64) {
        self.squares.entry(entry).or_default().insert(shard, squares);
    }

    /// Forgets the updates that no longer count.
    pub(crate) fn retain(&mut self, counts: impl Fn(&Entry) -> bool) {
        self.squares.retain(|entry, _| counts(entry));
    }

    fn norm(&self, entry: &Entry) -> f64 {
        self.squares.get(entry).map_or(0.0, |parts| parts.values().sum::<f64>().sqrt())
    }

    /// The norm that those of this cohort are compared with. Of two middle ones it is the lower, since half of a
    /// small cohort may be faulty.
    fn median(&self, cohort: &[Entry], is_round: bool) -> f64 {
        let (own, recent) = (cohort.iter().map(|entry| self.norm(entry)), self.recent.iter().copied());
        let mut norms: Vec<f64> = match (is_round && cohort.len() >= MEDIAN_UPDATES_MIN, self.recent.len()) {
            (true, _) => own.collect(),
            (false, MEDIAN_UPDATES_MIN..) => recent.collect(),
            (false, _) => own.chain(recent).collect(),
        };
        norms.sort_by(f64::total_cmp);
        norms.get(norms.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }
}

impl Coordinator {
    /// Whether an update that every shard has may count. Otherwise this rejects it.
    pub(crate) fn admits(&mut self, entry: Entry, out: &mut Vec<Effect>) -> bool {
        let why = match self.federated.guard.norm(&entry).is_finite() {
            _ if self.federated.is_validator(entry.worker) => "its site has enrolled only to validate",
            false => "it is not finite",
            true => return true,
        };
        self.reject(entry, why, out);
        false
    }

    /// Rejects the outsized updates of a cohort. Returns the cohort to close the step with, unless it stays open.
    pub(crate) fn without_outliers(
        &mut self,
        mut cohort: Vec<Entry>,
        out: &mut Vec<Effect>,
    ) -> Option<Vec<Entry>> {
        let Some(factor) = self.plan.aggregation.norm_max else { return Some(cohort) };
        let median = self.federated.guard.median(&cohort, self.rounds.is_some());
        let is_outsized =
            |entry: &mut Entry| median > 0.0 && self.federated.guard.norm(entry) > factor * median;
        let outliers: Vec<Entry> = cohort.extract_if(.., is_outsized).collect();
        for &entry in &outliers {
            let ratio = self.federated.guard.norm(&entry) / median;
            self.reject(entry, &format!("its norm is {ratio:.3e} times the median"), out);
        }
        match self.rounds {
            None => outliers.is_empty().then_some(cohort),
            Some(_) => Some(if cohort.len() < self.quorum() { Vec::new() } else { cohort }),
        }
    }

    fn reject(&mut self, entry: Entry, why: &str, out: &mut Vec<Effect>) {
        let (Entry { client, worker, .. }, step) = (entry, self.closing.open());
        self.federated.guard.squares.remove(&entry);
        self.closing.reject(entry);
        if let Some(rounds) = &mut self.rounds {
            rounds.dropped(client, worker, step);
            self.federated.guard.has_rejected = true;
        }
        out.push(Effect::Rejection { worker, client, step, why: why.to_owned() });
        self.to_all_shards(&Order::Reject { entry }, out);
    }

    /// A client has discarded its own update, because it contains NaN or infinity.
    pub(crate) fn non_finite(
        &mut self,
        now: Time,
        session: SessionId,
        (client, step): (ClientId, Step),
        out: &mut Vec<Effect>,
    ) {
        let Some(worker) = self.worker_at(session) else { return };
        let rejection = |step| Effect::Rejection { worker, client, step, why: "it is not finite".into() };
        let Some(rounds) = &mut self.rounds else {
            out.push(rejection(self.closing.open()));
            return self.extend_streak(worker, ShardId(0), out);
        };
        if rounds.dropped(client, worker, step) {
            rounds.heard(now);
            self.federated.guard.has_rejected = true;
            out.extend([rejection(step), Effect::Dropped { step, client }]);
            self.close_if_due(now, out);
        }
    }

    /// Notes that a step has closed with this cohort, and fails a run that has diverged.
    pub(crate) fn guard_closed(&mut self, cohort: &[Entry], out: &mut Vec<Effect>) {
        let (guard, keeps_rest) = (&mut self.federated.guard, self.rounds.is_none());
        guard.retain(|entry| keeps_rest && cohort.binary_search(entry).is_err());
        let is_spoiled = std::mem::take(&mut guard.has_rejected) && cohort.is_empty();
        guard.spoiled_rounds = if is_spoiled { guard.spoiled_rounds + 1 } else { 0 };
        if guard.spoiled_rounds == SPOILED_MAX {
            self.diverge(
                &format!("{SPOILED_MAX} consecutive rounds had too few valid updates for a quorum"),
                out,
            );
        }
    }

    /// Follows the outcomes of updates in a mode without rounds.
    pub(crate) fn guard_records(&mut self, shard: ShardId, records: &[Record], out: &mut Vec<Effect>) {
        if self.rounds.is_some() || self.plan.mode.local().is_none() {
            return;
        }
        for record in records {
            match record.outcome {
                Outcome::Applied { .. } => drop(self.federated.guard.streaks.remove(&(record.worker, shard))),
                Outcome::Rejected => self.extend_streak(record.worker, shard, out),
                Outcome::Late { .. } | Outcome::Void => {}
            }
        }
    }

    fn extend_streak(&mut self, worker: WorkerId, shard: ShardId, out: &mut Vec<Effect>) {
        *self.federated.guard.streaks.entry((worker, shard)).or_default() += 1;
        let is_spoiled =
            |id: &WorkerId| self.federated.guard.streaks.get(&(*id, shard)) >= Some(&SPOILED_MAX);
        let training = self.ready();
        if training.len() >= self.quorum().max(1) && training.iter().all(is_spoiled) {
            self.diverge(&format!("the last {SPOILED_MAX} updates of every worker were rejected"), out);
        }
    }

    fn diverge(&mut self, problem: &str, out: &mut Vec<Effect>) {
        if self.federated.is_concluded {
            // It has its final model, which the rejected updates have not touched.
            return;
        }
        let hint = "lower the sites' learning rate, or check their data for NaN";
        self.fail_as(format!("training diverged: {problem}; hint: {hint}"), Some(FailureKind::Diverged), out);
    }
}
