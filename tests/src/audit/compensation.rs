//! Finds the stale pushes to which a shard must have applied delay compensation.
//!
//! These are the pushes that were computed on the parameters that the shard last sent to their worker or,
//! with two gradients in flight, on those sent for the last two steps.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{Sequence, Step, Version, WorkerId};
use windlass_common::plan::Mode;
use windlass_common::wire::Outcome;

use crate::cluster::{History, HistoryEntry, ShardAnswer};

/// Returns the mode's delay compensation coefficient, or `None` if it is unset or 0.
pub(super) fn compensation_lambda(mode: &Mode) -> Option<f32> {
    match mode {
        Mode::Async { compensation, .. } | Mode::Ssp { compensation, .. } => {
            compensation.filter(|lambda| *lambda > 0.0)
        }
        _ => None,
    }
}

/// The stale pushes of a shard in a mode with delay compensation.
#[derive(Debug, Default)]
pub(crate) struct StalePushes {
    /// The pushes whose base parameters the shard still had.
    pub(crate) compensated: BTreeSet<(WorkerId, Sequence)>,
    /// The number of pushes whose base parameters the shard no longer had.
    pub(crate) uncompensated_count: u64,
}

/// Classifies a shard's stale pushes by tracking the versions sent to each worker. A worker's versions are
/// forgotten when it leaves, and all versions are forgotten when the shard is restored.
pub(crate) fn find_stale_pushes(mode: &Mode, history: &History) -> StalePushes {
    let mut stale = StalePushes::default();
    if compensation_lambda(mode).is_none() {
        return stale;
    }
    let mut sent: BTreeMap<WorkerId, Vec<(Step, Version)>> = BTreeMap::new();
    let in_flight = mode.in_flight() as usize;
    for entry in history.entries() {
        match entry {
            HistoryEntry::Restored { .. } => sent.clear(),
            HistoryEntry::MembershipChanged { departed, .. } => {
                sent.retain(|worker, _| !departed.contains(worker))
            }
            HistoryEntry::Answer { session, answer: ShardAnswer::Parameters { step, version, .. } } => {
                if let Some(worker) = history.worker_of(*session) {
                    let sent = sent.entry(worker).or_default();
                    match sent.last_mut() {
                        Some(last) if last.0 == *step => last.1 = *version,
                        _ => sent.push((*step, *version)),
                    }
                    sent.drain(..sent.len().saturating_sub(in_flight));
                }
            }
            HistoryEntry::Record(record)
                if matches!(record.outcome, Outcome::Applied { staleness: 1.., .. }) =>
            {
                let sent = sent.get(&record.worker).map(Vec::as_slice).unwrap_or_default();
                if sent.iter().any(|(_, version)| *version == record.base) {
                    stale.compensated.insert((record.worker, record.sequence));
                } else {
                    stale.uncompensated_count += 1;
                }
            }
            _ => {}
        }
    }
    stale
}
