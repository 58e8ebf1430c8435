//! Compares a shard's part of a checkpoint with the state that the shard's history implies.

use windlass_common::ids::WorkerId;
use windlass_common::plan::{Membership, Mode, Plan};
use windlass_common::wire::Outcome;

use super::ledger::{LedgerChecker, WorkerLedger};
use crate::cluster::RecordedImage;

/// The number of push outcomes that a shard retains per worker, in addition to those of held pushes.
const RETAINED_OUTCOMES: usize = 8;

/// Returns whether a rejoining worker redoes its pending pushes with new sequence numbers.
fn renumbers_pending_pushes(plan: &Plan) -> bool {
    match plan.mode {
        Mode::Sync { backup } => backup > 0 || plan.cluster.membership != Membership::Fixed,
        Mode::Softsync { .. } | Mode::Fedavg(_) | Mode::Fedbuff { .. } => true,
        Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => false,
    }
}

/// Verifies an image's counters and each worker's entry: its next sequence number, its clock, and the
/// outcomes of its latest pushes.
pub(super) fn verify(context: &str, ledger: &LedgerChecker<'_>, kept: &RecordedImage) {
    let plan = ledger.plan;
    let checkpoint = kept.checkpoint;
    let (mut examples, mut version, mut void) = (0, 0, 0);
    for worker in ledger.workers.values() {
        void += worker.outcomes.values().filter(|o| **o == Outcome::Void).count() as u64;
        for outcome in worker.outcomes.values() {
            if let Outcome::Applied { version: applied_version, .. } = outcome {
                version = version.max(applied_version.0);
            }
        }
        examples = examples.max(worker.examples);
    }
    let state = &kept.state;
    assert_eq!(state.version.0, version, "{context} saved the wrong version in {checkpoint:?}");
    assert_eq!(state.examples.0, examples, "{context} saved the wrong example count in {checkpoint:?}");
    if !renumbers_pending_pushes(plan) {
        assert_eq!(state.partial, void, "{context} saved the wrong number of void pushes in {checkpoint:?}");
    }
    for row in &state.workers {
        let Some(worker) = ledger.workers.get(&row.worker) else {
            // This worker left before the shard learned about it.
            if !row.member && row.sequence.0 == 0 && row.outcomes.is_empty() {
                continue;
            }
            panic!("{context} saved an unknown worker in {checkpoint:?}: {row:?}")
        };
        let next = worker.next_sequence - worker.trailing_held_count();
        assert_eq!(
            row.sequence.0, next,
            "{context} saved the wrong next sequence number in {checkpoint:?}: {row:?}"
        );
        let expected: Vec<Outcome> = (0..next).rev().map(|number| outcome(worker, number)).collect();
        let found: Vec<Outcome> = row.outcomes.iter().rev().copied().collect();
        assert!(
            expected.starts_with(&found),
            "{context} saved the wrong outcomes in {checkpoint:?}: {row:?}, expected {expected:?}"
        );
        // A held push displaces an outcome, which is missing after a restore.
        let least = RETAINED_OUTCOMES.min(expected.len()).saturating_sub(worker.held.len().max(1));
        let is_valid = (least..=RETAINED_OUTCOMES + held_pushes_max(plan)).contains(&found.len());
        assert!(
            is_valid,
            "{context} saved the wrong number of outcomes in {checkpoint:?}: {} for {:?}",
            found.len(),
            row.worker
        );
        match &plan.mode {
            Mode::Sync { .. } if !renumbers_pending_pushes(plan) => {
                let is_at_open_step = (row.step, row.clock) == (state.open, state.open);
                let is_valid = (is_at_open_step || worker.was_done) && state.open.0 == version;
                assert!(
                    is_valid,
                    "{context} saved a step in {checkpoint:?} that does not match version {version}: {row:?}"
                );
            }
            Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => {
                let is_valid = (row.step.0, row.clock.0) == (worker.clock, worker.clock);
                assert!(
                    is_valid,
                    "{context} saved the wrong step or clock in {checkpoint:?}: {row:?}, expected {}",
                    worker.clock
                );
            }
            _ => {}
        }
    }
    let kept: Vec<WorkerId> = state.workers.iter().map(|row| row.worker).collect();
    let forgotten = ledger.workers.iter().find(|(id, worker)| worker.next_sequence > 0 && !kept.contains(id));
    assert!(
        forgotten.is_none(),
        "{context} omitted a worker from {checkpoint:?}: {:?}",
        forgotten.map(|(id, _)| id)
    );
}

/// The outcome of a push. A push that is held while a later one is settled is void.
fn outcome(worker: &WorkerLedger, number: u64) -> Outcome {
    worker.outcomes.get(&number).copied().unwrap_or(Outcome::Void)
}

/// Returns the maximum number of held pushes per worker in modes that allow several, or else 0. A shard
/// retains that many additional outcomes.
fn held_pushes_max(plan: &Plan) -> usize {
    match &plan.mode {
        Mode::Fedavg(fedavg) => fedavg.asked as usize,
        Mode::Softsync { buffer, .. } | Mode::Fedbuff { buffer, .. } => *buffer as usize,
        _ => 0,
    }
}
