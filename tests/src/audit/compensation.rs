//! Finds the pushes that a shard had to compensate for their staleness.
//!
//! These were computed on the values that the shard sent their worker last, or, with two gradients in flight,
//! on those of the last two steps.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{Sequence, Step, Version, WorkerId};
use windlass_common::plan::Mode;
use windlass_common::wire::Outcome;

use crate::cluster::{History, HistoryEntry, ShardAnswer};

/// The lambda of a mode with delay compensation. A lambda of 0 is none.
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
    /// Pushes on values that the shard still had.
    pub(crate) compensated: BTreeSet<(WorkerId, Sequence)>,
    /// The number of pushes on values that it no longer had.
    pub(crate) uncompensated_count: u64,
}

/// Follows which values each worker was sent. They are forgotten when the worker leaves, and all of them when
/// the shard is restored.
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
