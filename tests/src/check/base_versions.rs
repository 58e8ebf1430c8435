//! Checks that each push was computed on the parameters that its worker received for that step.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{Incarnation, Step, Version, WorkerId};
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Outcome, SettledPushRecord};

use crate::cluster::{History, HistoryEntry, ShardAnswer};

/// The parameter versions that one shard has sent to a worker, and the worker's last applied push.
#[derive(Default)]
struct SentVersions {
    /// The step and version of the parameters sent for steps that have no applied push yet.
    versions: BTreeSet<(Step, Version)>,
    /// The incarnation and step of the worker's latest push that the shard has applied.
    last_applied_push: Option<(Incarnation, Step)>,
}

/// Verifies the base versions of one shard's pushes.
///
/// Returns the number of pushes that were computed before the previous push was answered. With two gradients
/// in flight, that includes every push except a worker's first after starting or restarting.
///
/// # Panics
/// If a push was not computed on the parameters for its step.
pub(super) fn verify(plan: &Plan, shard: usize, history: &History) -> u64 {
    let (Mode::Async { in_flight, .. } | Mode::Ssp { in_flight, .. }) = plan.mode else { return 0 };
    let mut workers: BTreeMap<WorkerId, SentVersions> = BTreeMap::new();
    let mut ahead = 0;
    for entry in history.entries() {
        match entry {
            HistoryEntry::Restored { .. } => workers.clear(),
            HistoryEntry::Answer { session, answer: ShardAnswer::Parameters { step, version, .. } } => {
                if let Some(worker) = history.worker_of(*session) {
                    workers.entry(worker).or_default().versions.insert((*step, *version));
                }
            }
            HistoryEntry::Record(record) if matches!(record.outcome, Outcome::Applied { .. }) => {
                let SettledPushRecord { worker, incarnation, step, base, .. } = *record;
                let sent = workers.entry(worker).or_default();
                let is_for = |step: Step| sent.versions.contains(&(step, base));
                let follows = sent.last_applied_push.is_some_and(|(last_incarnation, last)| {
                    last_incarnation == incarnation && last.next() == step
                });
                // The first two pushes of an incarnation are both computed on the parameters sent for the
                // second.
                let is_first = in_flight > 1 && !follows && is_for(step.next());
                assert!(
                    is_for(step) || is_first,
                    "shard {shard} applied {record:?}, but sent its worker only the steps and versions {:?}",
                    sent.versions
                );
                ahead += u64::from(in_flight > 1 && !is_first);
                sent.versions.retain(|(sent_step, _)| *sent_step > step);
                sent.last_applied_push = Some((incarnation, step));
            }
            _ => {}
        }
    }
    ahead
}
