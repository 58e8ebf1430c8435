//! Exchanges models between a shard and the program that hosts it.
//!
//! A shard exports either its parameters or, on a combiner, the mean update of a round (`ExportKind`). A
//! combiner does not apply that mean itself. Instead, it installs the next global model from its upstream
//! server. An aggregator gets the updates themselves (`RoundPart`).

use std::collections::BTreeMap;
use std::sync::Arc;

use windlass_common::blob::{Blob, even_part};
use windlass_common::ids::Step;
use windlass_common::kernels::reduce::{Contribution, weighted_mean};
use windlass_common::wire::{CohortEntry, Push};

use super::{Effect, HeldPush, ScriptState, Shard};
use crate::Time;
use crate::store::{PushedGradient, SharedSlice};

/// The kind of data that a shard exports to the program that hosts a study.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ExportKind {
    /// The parameters that this round starts from. If pulls are patches, this is the reference, which the sites
    /// have validated.
    Model(Step),
    /// The weighted mean of a combiner's updates.
    Mean {
        /// The round.
        step: Step,
        /// The sum of the weights.
        examples: u64,
        /// The number of examples processed, counting repetitions.
        work: u64,
        /// The weighted mean of the losses.
        loss: f32,
    },
}

/// One shard's part of a round that an aggregator finishes. It shares the shard's buffers.
#[derive(Debug)]
pub struct RoundPart<B> {
    /// The shard's slices at the start of the round.
    pub parameters: Vec<SharedSlice>,
    /// The header and the elements of each push, in the order of the cohort.
    pub pushes: Vec<(Push, B)>,
}

impl<B: PushedGradient> Shard<B> {
    /// Returns this shard's part of the open round, or `None` if one of the pushes is no longer held.
    pub fn round_part(&self, cohort: &[CohortEntry]) -> Option<RoundPart<B>> {
        let shared =
            |entry| self.held.get(entry).and_then(|held| Some((held.push.clone(), held.gradient.clone()?)));
        let pushes = cohort.iter().map(shared).collect::<Option<_>>()?;
        Some(RoundPart { parameters: self.store.parameters(), pushes })
    }

    pub(super) fn export_model(&self, out: &mut Vec<Effect>) {
        let pieces = self.store.slices().into_iter().map(|slice| slice.reference.unwrap_or(slice.parameters));
        out.push(Effect::Export { kind: ExportKind::Model(self.open_step), pieces: pieces.collect() });
    }

    /// Exports the mean of a round instead of applying it. The parameters do not change, but get a new
    /// version.
    pub(super) fn export_mean(
        &mut self,
        members: &BTreeMap<CohortEntry, HeldPush<B>>,
        out: &mut Vec<Effect>,
    ) {
        let updates: Vec<Contribution<'_>> =
            members.values().map(|held| self.weighted_contribution(held)).collect();
        let mut mean = vec![0.0; self.shape.parameter_count() as usize];
        if weighted_mean(updates.iter().copied(), &mut mean).is_err() {
            // The round was abandoned.
            return;
        }
        let examples: u64 = updates.iter().map(|update| update.count).sum();
        let losses =
            members.values().zip(&updates).map(|(held, u)| f64::from(held.push.loss) * u.count as f64);
        let loss = (losses.sum::<f64>() / examples as f64) as f32;
        let work = members.values().map(|held| held.push.work).sum();
        let kind = ExportKind::Mean { step: self.open_step, examples, work, loss };
        out.push(Effect::Export { kind, pieces: vec![Arc::new(mean)] });
        self.store.assign(self.store.parameters(), self.store.version().next());
    }

    /// Installs the upstream server's model for a round. Updates still held for an earlier round are settled
    /// as late.
    pub(super) fn install_global_model(
        &mut self,
        now: Time,
        step: Step,
        (slices, state): (Vec<Vec<f32>>, &[u8]),
        out: &mut Vec<Effect>,
    ) {
        self.open_step = step;
        self.tasks.clear();
        self.unannounced_tasks.clear();
        let held = self.take_held();
        self.settle_late(now, &held, out);
        let total = state.len() as u64;
        let part = Blob::from(&state[even_part(total, self.shard_count, self.shape.shard.0)]);
        let slices: Vec<SharedSlice> = slices.into_iter().map(Arc::new).collect();
        self.assign_between_steps(self.publications.last, slices, Some(ScriptState { part, total }));
    }
}
