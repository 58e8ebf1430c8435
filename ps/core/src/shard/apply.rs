//! Aggregates a step's held pushes into one optimizer update, and records the outcome of each push.
//!
//! Pushes are reduced in the sort order of `CohortEntry`, so the result does not depend on their arrival
//! order. Each outcome is written to the ledger before the worker is notified. After the update, the shard
//! answers the parked pulls that no longer need to wait.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::Step;
use windlass_common::kernels::reduce::{Contribution, ScaledContribution};
use windlass_common::kernels::statistics::statistics_weight;
use windlass_common::plan::{AggregationRule, ClientWeighting, StaleGradientPolicy};
use windlass_common::wire::{CohortEntry, Outcome, SettledPushRecord};

use super::{Effect, HeldPush, Reply, Shard};
use crate::Time;
use crate::rules::{self, ApplyRule};
use crate::store::{PushedGradient, StepGradient};

impl<B: PushedGradient> Shard<B> {
    /// Applies the open step with the pushes of this cohort. Other pushes that were valid only for this step
    /// are settled as late.
    pub(super) fn close_step(&mut self, now: Time, cohort: &[CohortEntry], out: &mut Vec<Effect>) {
        let [members, leftover] = self.take_cohort(cohort);
        let mean = match self.closes_steps_locally() {
            true => self.log_step(now, &members, out),
            false => self.finish_running_sum(&members),
        };
        self.set_last_cohort(cohort);
        self.apply_step(now, members, leftover, mean.as_deref().map(Vec::as_slice), out);
    }

    /// Removes all held pushes, and returns those of the cohort and the others.
    pub(super) fn take_cohort(&mut self, cohort: &[CohortEntry]) -> [BTreeMap<CohortEntry, HeldPush<B>>; 2] {
        let held = std::mem::take(&mut self.held);
        let chosen: BTreeSet<&CohortEntry> = cohort.iter().collect();
        let (members, leftover): (BTreeMap<_, _>, BTreeMap<_, _>) =
            held.into_iter().partition(|(entry, _)| chosen.contains(entry));
        assert_eq!(members.len(), cohort.len(), "every push in the cohort is held when its step closes");
        [members, leftover]
    }

    /// Takes a step with the pushes in `members`, using `mean` if their mean has already been computed. The
    /// pushes in `leftover` either stay held for a later step or are settled as late.
    pub(super) fn apply_step(
        &mut self,
        now: Time,
        members: BTreeMap<CohortEntry, HeldPush<B>>,
        leftover: BTreeMap<CohortEntry, HeldPush<B>>,
        mean: Option<&[f32]>,
        out: &mut Vec<Effect>,
    ) {
        if self.closes_steps_locally() {
            self.previous_snapshot = Some(self.snapshot().as_pulled());
            self.tables.retain_previous();
        }
        let requested_rate = members.values().next().and_then(|held| held.push.learning_rate);
        let learning_rate = requested_rate.unwrap_or_else(|| self.learning_rate());
        match mean {
            Some(mean) => self
                .store
                .apply(StepGradient::Mean(&[Contribution { values: mean, count: 1 }]), learning_rate),
            None if self.is_combiner => self.export_mean(&members, out),
            None => self.aggregate_and_update(&members, learning_rate),
        }
        self.apply_pushed_rows(members.values(), |table_rate| table_rate.unwrap_or(learning_rate));
        self.counters.examples.0 += members.values().map(|h| h.push.work).sum::<u64>();
        self.counters.updated_at = self.recorded_time(now);
        self.open_step = self.open_step.next();
        self.tasks.clear();
        self.unannounced_tasks.clear();
        for push in members.values() {
            self.settle_applied(now, push, self.clock_after(push), out);
        }
        if matches!(self.apply_rule, ApplyRule::Buffer { stale: StaleGradientPolicy::Kept, .. })
            && !self.is_finished()
        {
            self.held = leftover;
        } else {
            self.settle_late(now, &leftover, out);
        }
        self.after_apply(now, out);
    }

    /// A worker's clock after the step that its push was held for has closed.
    fn clock_after(&self, held: &HeldPush<B>) -> Step {
        match self.apply_rule {
            ApplyRule::Buffer { .. } => held.push.step.next(),
            _ => self.open_step,
        }
    }

    pub(super) fn settle_late(
        &mut self,
        now: Time,
        held: &BTreeMap<CohortEntry, HeldPush<B>>,
        out: &mut Vec<Effect>,
    ) {
        for push in held.values() {
            let step = self.clock_after(push);
            self.settle(now, push, Outcome::Late { step }, step, out);
        }
    }

    /// Takes one optimizer step with these pushes. If there are none, the parameters do not change.
    fn aggregate_and_update(&mut self, members: &BTreeMap<CohortEntry, HeldPush<B>>, learning_rate: f32) {
        if members.is_empty() {
            return;
        }
        let version = self.store.version();
        match self.apply_rule {
            ApplyRule::Buffer { size, scaling, .. } => {
                let scale = |h: &HeldPush<B>| {
                    rules::scaled_learning_rate(scaling, 1.0, version.0 - h.push.base_version.0)
                };
                let examples: u64 = members.values().map(|h| u64::from(h.push.examples)).sum();
                // Workers that take local steps for a fixed time process different numbers of examples.
                let weight = |h: &HeldPush<B>| match self.is_weighted_by_examples {
                    true => (f64::from(h.push.examples) * members.len() as f64 / examples as f64) as f32,
                    false => 1.0,
                };
                let pushes: Vec<ScaledContribution<'_>> = members
                    .values()
                    .map(|h| ScaledContribution { scale: scale(h) * weight(h), values: h.elements() })
                    .collect();
                let statistics = members.values().map(|h| ScaledContribution {
                    scale: statistics_weight(version.0 - h.push.base_version.0) * weight(h) / size as f32,
                    values: h.elements(),
                });
                let statistics = Vec::from_iter(statistics);
                self.store.apply_stale(
                    StepGradient::ScaledSum(&pushes, size as f32),
                    &statistics,
                    learning_rate,
                );
            }
            ApplyRule::Round { .. } => {
                let pushes: Vec<_> = members.values().map(|h| self.weighted_contribution(h)).collect();
                let combined = match self.aggregation.rule {
                    AggregationRule::Mean => StepGradient::Mean(&pushes),
                    AggregationRule::Median => StepGradient::TrimmedMean(&pushes, usize::MAX),
                    AggregationRule::Trimmed(count) => StepGradient::TrimmedMean(&pushes, count as usize),
                };
                self.store.apply(combined, learning_rate);
            }
            ApplyRule::HoldAll
            | ApplyRule::Hold { .. }
            | ApplyRule::Immediate { .. }
            | ApplyRule::Mix { .. } => {
                let pushes: Vec<_> =
                    members.values().map(|h| h.contribution(ClientWeighting::Examples)).collect();
                self.store.apply(StepGradient::Mean(&pushes), learning_rate);
            }
        }
    }

    /// A client's push with its weight in the mean of a round.
    pub(super) fn weighted_contribution<'a>(&self, held: &'a HeldPush<B>) -> Contribution<'a> {
        let weights = if let ApplyRule::Round { weights } = self.apply_rule {
            weights
        } else {
            ClientWeighting::Examples
        };
        let Contribution { values, count } = held.contribution(weights);
        Contribution { values, count: count.min(self.aggregation.weight_max.map_or(count, u64::from)) }
    }

    /// Settles a held push that the coordinator has rejected. Its worker may have left since.
    pub(super) fn reject_held_push(&mut self, now: Time, entry: CohortEntry, out: &mut Vec<Effect>) {
        if let Some(push) = self.held.remove(&entry) {
            let clock = self.clock_after(&push);
            self.settle(now, &push, Outcome::Rejected, clock, out);
            if let ApplyRule::Buffer { .. } = self.apply_rule {
                self.release_parked(now, out);
            }
        }
    }

    pub(super) fn settle_applied(
        &mut self,
        now: Time,
        held: &HeldPush<B>,
        clock: Step,
        out: &mut Vec<Effect>,
    ) {
        let version = self.store.version();
        let staleness = version.0 - 1 - held.push.base_version.0;
        self.settle(now, held, Outcome::Applied { version, staleness }, clock, out);
    }

    /// Sets the time that records and versions get from now on, instead of the time of their event.
    pub fn set_simulated_time(&mut self, time: Time) {
        self.simulated_time = Some(time);
    }

    pub(super) fn recorded_time(&self, now: Time) -> Time {
        self.simulated_time.unwrap_or(now)
    }

    /// Records the outcome of a push, and only then notifies the worker.
    pub(super) fn settle(
        &mut self,
        now: Time,
        held: &HeldPush<B>,
        outcome: Outcome,
        clock: Step,
        out: &mut Vec<Effect>,
    ) {
        let (worker, push) = (held.worker, &held.push);
        self.ledger.settle(worker, push.sequence, outcome, clock);
        self.counters.pushes += 1;
        let record = SettledPushRecord {
            number: self.counters.pushes,
            at_us: self.recorded_time(now).0,
            membership: held.membership,
            worker,
            incarnation: held.incarnation,
            sequence: push.sequence,
            step: push.step,
            base: push.base_version,
            client: push.client,
            examples: push.examples,
            work: push.work,
            examples_applied: self.counters.examples,
            loss: push.loss,
            outcome,
        };
        self.emit_record(record, out);
        let reply = Reply::Settled { sequence: push.sequence, outcome };
        out.push(Effect::Reply { session: held.session, reply });
    }

    pub(super) fn after_apply(&mut self, now: Time, out: &mut Vec<Effect>) {
        self.log_digest_if_due(out);
        self.retain_snapshot_if_due(out);
        if self.is_finished() {
            self.snapshots.end(out);
        }
        self.release_parked(now, out);
    }

    /// Continues the evaluation snapshots from a restored position. No observer is waiting yet.
    pub(super) fn resume_snapshots(&mut self) {
        self.snapshots.resume_at(self.position());
        self.retain_snapshot_if_due(&mut Vec::new());
        if self.is_finished() {
            self.snapshots.end(&mut Vec::new());
        }
    }

    pub(super) fn retain_snapshot_if_due(&mut self, out: &mut Vec<Effect>) {
        let position = self.position();
        if self.snapshots.is_due(position) {
            let snapshot = self.snapshot().parameters_only();
            self.snapshots.insert(position, snapshot, &self.tables, out);
        }
    }
}
