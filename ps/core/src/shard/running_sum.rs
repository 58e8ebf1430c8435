//! Sums a round's pushes while it is open, so that the shard's memory does not grow with the cohort.
//!
//! The coordinator names the pushes that are certain to count, in client order, and the shard *folds* them:
//! it adds their gradients to the running sum, and holds only their headers from then on. The result is
//! bitwise identical to a mean that is computed when the round closes.
//!
//! The pushes of later clients must wait for the earlier ones. If too many do, the shard withholds their
//! receipts, which stops the workers that are ahead.

use std::collections::BTreeMap;
use std::sync::Arc;

use windlass_common::ids::{Step, WorkerId};
use windlass_common::kernels::reduce::accumulate;
use windlass_common::plan::Folding;
use windlass_common::wire::{ClientTask, CohortEntry, WaitReason};

use super::{Effect, HeldPush, Reply, Shard};
use crate::store::{PushedGradient, SharedSlice};

/// The folded part of the open round.
#[derive(Debug, Default)]
pub(super) struct RunningSum {
    /// The weighted sum of the gradients of the held pushes that no longer have one.
    pub(super) elements: Option<SharedSlice>,
    /// The worker that the others wait for if they are too far ahead.
    next_worker: Option<WorkerId>,
    /// The held pushes whose workers have no receipt yet.
    withheld_receipts: Vec<CohortEntry>,
}

impl<B: PushedGradient> Shard<B> {
    /// Adds these held pushes to the running sum, and drops their gradients.
    pub(super) fn fold(
        &mut self,
        pushes: &[CohortEntry],
        next_worker: Option<WorkerId>,
        out: &mut Vec<Effect>,
    ) {
        if !pushes.is_empty() {
            let sum = self.running_sum.elements.take();
            let added = pushes.iter().map(|entry| &self.held[entry]);
            self.running_sum.elements = Some(self.add_to_sum(sum, added, None));
        }
        for entry in pushes {
            let held = self.held.get_mut(entry).expect("a push is held when it is folded");
            (held.gradient, held.push.parts) = (None, Vec::new());
        }
        self.running_sum.next_worker = next_worker;
        for entry in std::mem::take(&mut self.running_sum.withheld_receipts) {
            self.send_or_withhold_receipt(entry, out);
        }
    }

    /// Ends the round's running sum, if it has one, and returns the mean of the round's `cohort`.
    pub(super) fn finish_running_sum(
        &mut self,
        cohort: &BTreeMap<CohortEntry, HeldPush<B>>,
    ) -> Option<SharedSlice> {
        let sum = std::mem::take(&mut self.running_sum).elements.filter(|_| !cohort.is_empty())?;
        let weight: u64 = cohort.values().map(|held| self.weighted_contribution(held).count).sum();
        let unfolded = cohort.values().filter(|held| held.gradient.is_some());
        Some(self.add_to_sum(Some(sum), unfolded, Some(weight as f32)))
    }

    fn add_to_sum<'a>(
        &self,
        sum: Option<SharedSlice>,
        pushes: impl Iterator<Item = &'a HeldPush<B>>,
        divisor: Option<f32>,
    ) -> SharedSlice
    where
        B: 'a,
    {
        let mut terms =
            pushes.map(|held| self.weighted_contribution(held)).map(|term| (term.values, term.count as f32));
        let (mut sum, factor) = sum.map_or_else(
            || {
                terms
                    .next()
                    .map(|(first, weight)| (first.to_vec(), weight))
                    .expect("a sum begins with a push")
            },
            |sum| (Arc::unwrap_or_clone(sum), 1.0),
        );
        accumulate(&mut sum, factor, &Vec::from_iter(terms), divisor);
        Arc::new(sum)
    }

    /// Confirms a held push to its worker, unless that worker must wait for the running sum to catch up.
    pub(super) fn send_or_withhold_receipt(&mut self, entry: CohortEntry, out: &mut Vec<Effect>) {
        let Some(held) = self.held.get(&entry) else { return };
        let is_ahead = self.running_sum.next_worker.is_some_and(|next| next != entry.worker);
        if is_ahead && held.gradient.is_some() && self.has_too_many_unfolded() {
            self.running_sum.withheld_receipts.push(entry);
        } else {
            // A worker that trained new clients last would hold up the sum until the end of the round.
            let is_new = |task: &ClientTask| {
                task.worker == entry.worker && !self.has_pushed_for(task.client, task.worker)
            };
            let has_new_clients = self.folding.is_some() && self.unannounced_tasks.iter().any(is_new);
            let reply = Reply::Held { sequence: entry.sequence, step: held.push.step, has_new_clients };
            out.push(Effect::Reply { session: held.session, reply });
        }
    }

    fn has_too_many_unfolded(&self) -> bool {
        let mut unfolded = self.held.values().rev().take_while(|held| held.gradient.is_some());
        self.folding.is_some_and(|Folding { unfolded_max, .. }| unfolded.nth(unfolded_max).is_some())
    }

    /// The workers that wait for a receipt, with their steps and the reason.
    pub(super) fn waits_for_receipts(&self) -> impl Iterator<Item = (&CohortEntry, Step, WaitReason)> {
        let RunningSum { next_worker, withheld_receipts, .. } = &self.running_sum;
        let (step, missing) = (self.open_step, Vec::from_iter(*next_worker));
        let waiting = withheld_receipts.iter().filter(|entry| self.held.contains_key(entry));
        waiting.map(move |entry| (entry, step, WaitReason::Pushes { step, missing: missing.clone() }))
    }

    /// Keeps the workers that wait for a receipt from timing out.
    pub(super) fn notify_waits_for_receipts(&self, out: &mut Vec<Effect>) {
        for (entry, step, wait) in self.waits_for_receipts() {
            out.push(Effect::Reply {
                session: self.held[entry].session,
                reply: Reply::Waiting { step, wait },
            });
        }
    }

    /// Removes all held pushes, including those in the running sum.
    pub(super) fn take_held(&mut self) -> BTreeMap<CohortEntry, HeldPush<B>> {
        self.running_sum = RunningSum::default();
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests;
