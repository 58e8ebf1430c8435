//! Reports a shard's status to the coordinator: its progress, its memory use, and why its parked pulls are
//! waiting.

use std::cell::OnceCell;

use windlass_common::wire::{Codec, Report, ShardReport};

use super::{Effect, Shard};
use crate::Time;
use crate::store::PushedGradient;

/// The number of seconds between a shard's status reports.
pub const SHARD_REPORT_INTERVAL_S: u64 = 1;
/// The maximum number of blocked requests that a status report describes.
pub const REPORTED_WAITS_MAX: usize = 16;

impl<B: PushedGradient> Shard<B> {
    pub(super) fn report_if_due(&mut self, now: Time, out: &mut Vec<Effect>) {
        if now.seconds_since(self.last_report_at) >= SHARD_REPORT_INTERVAL_S {
            self.last_report_at = now;
            out.push(Effect::Report(Report::Shard(self.shard_report())));
        }
    }

    /// Reports the exact size of the embedding tables for the run's summary. No later report replaces it.
    pub(super) fn report_final_tables(&mut self, out: &mut Vec<Effect>) {
        if !self.tables.is_empty() {
            self.last_report_at = Time(u64::MAX);
            let report = ShardReport { tables: self.table_statuses(true), ..self.shard_report() };
            out.push(Effect::Report(Report::Shard(report)));
        }
    }

    /// Builds the shard's status report. The shell fills in the queue length.
    fn shard_report(&self) -> ShardReport {
        let missing = OnceCell::new();
        let blocked = self.parked.iter().take(REPORTED_WAITS_MAX).filter_map(|(&worker, parked)| {
            let step = parked.pull.step;
            let wait =
                self.wait_reason(worker, step, || missing.get_or_init(|| self.missing_pushes()).clone())?;
            Some((worker, step, wait))
        });
        let blocked =
            blocked.chain(self.waits_for_receipts().map(|(entry, step, wait)| (entry.worker, step, wait)));
        let tables = self.table_statuses(false);
        let parameter_bytes = self.store.bytes() + tables.iter().map(|table| table.bytes).sum::<u64>();
        let unfolded = || self.held.values().filter(|held| held.gradient.is_some());
        let gradients = unfolded().count() as u64 + u64::from(self.running_sum.elements.is_some());
        let gradient_bytes = gradients * self.shape.parameter_count() * 4;
        // In f32, the gradient buffer is also the encoded push, so there is no second copy.
        let encoded_bytes = match self.is_replicated() && self.shape.codecs.push != Codec::F32 {
            true => unfolded().map(|held| held.push.payload_bytes).sum(),
            false => 0,
        };
        let snapshot_bytes = self.snapshots.len() as u64 * self.shape.parameter_count() * 4;
        let script_bytes = self.call_bytes() + self.publications.state.part.len() as u64;
        let counted_steps = self.averaging.as_ref().map(|averaging| averaging.counts.steps);
        ShardReport {
            version: self.store.version(),
            open_step: counted_steps.unwrap_or(self.open_step),
            queue_length: 0,
            held: u32::try_from(self.held.len()).unwrap_or(u32::MAX),
            bytes: parameter_bytes
                + gradient_bytes
                + encoded_bytes
                + snapshot_bytes
                + 4 * self.residual_element_count()
                + script_bytes,
            tables,
            parked: u32::try_from(self.parked.len()).unwrap_or(u32::MAX),
            blocked: blocked.chain(self.waiting_calls()).take(REPORTED_WAITS_MAX).collect(),
        }
    }
}
