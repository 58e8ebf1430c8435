//! Checks that each checkpoint is a consistent cut across all shards, and that shards do not pause too long
//! for it.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{Lineage, Sequence, WorkerId};
use windlass_common::plan::{Membership, Mode};
use windlass_common::wire::{Outcome, ShardCommand};
use windlass_ps_core::Time;
use windlass_ps_core::coordinator::CHECKPOINT_CUT_TIMEOUT_S;

use crate::cluster::{History, HistoryEntry, RecordedImage, Run};
use crate::sim::EventCounts;

/// The maximum time for the command that cancels a checkpoint to reach a shard. It allows for a tick, an idle
/// timeout and retransmissions.
const ABORT_DELIVERY_TIMEOUT_US: u64 = 20_000_000;

/// A shard's part of a checkpoint, with the outcomes of all pushes settled before it.
struct CheckpointPart<'a> {
    /// The shard state that was saved in the checkpoint.
    image: &'a RecordedImage,
    /// The outcome of each push settled before the checkpoint, by worker and sequence number.
    outcomes: BTreeMap<(WorkerId, Sequence), Outcome>,
    /// The cut that the coordinator chose: for each worker, the first sequence number that is not in the
    /// checkpoint.
    cut: BTreeMap<WorkerId, Sequence>,
}

/// Verifies the checkpoints of a run, and counts the checkpoint parts and the shard pauses.
///
/// # Panics
/// If a checkpoint is inconsistent, or a shard pauses too long.
pub(super) fn verify(run: &Run) -> EventCounts {
    let mut counts = EventCounts::default();
    let mut all: BTreeMap<(Lineage, u64), Vec<(usize, CheckpointPart<'_>)>> = BTreeMap::new();
    for (shard, history) in run.histories.iter().enumerate() {
        counts.add("pauses of shards", assert_pauses_end_in_time(run, shard, history));
        for part in checkpoint_parts(history) {
            all.entry(part.image.checkpoint).or_default().push((shard, part));
        }
    }
    for (checkpoint, parts) in &all {
        counts.add("parts taken", parts.len() as u64);
        let is_independent = shards_apply_independently(run);
        for (shard, part) in parts {
            if is_independent {
                assert_matches_cut(*shard, part);
            }
            for (other, theirs) in parts {
                let context =
                    format!("checkpoint {checkpoint:?} is not one: shard {shard} and shard {other}");
                if is_independent {
                    assert_pushes_settled_on_other(&context, part, theirs);
                } else {
                    let at = |part: &CheckpointPart<'_>| (part.image.state.version, part.image.state.open);
                    assert_eq!(at(part), at(theirs), "{context}");
                    assert_eq!(applied_pushes(part), applied_pushes(theirs), "{context}");
                }
            }
        }
    }
    counts
}

/// Returns whether shards apply pushes without a command from the coordinator.
fn shards_apply_independently(run: &Run) -> bool {
    match run.plan.mode {
        Mode::Sync { backup } => backup == 0 && run.plan.cluster.membership == Membership::Fixed,
        Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => true,
        Mode::Softsync { .. } | Mode::Fedavg(_) | Mode::Fedbuff { .. } => false,
    }
}

fn checkpoint_parts(history: &History) -> Vec<CheckpointPart<'_>> {
    let (mut outcomes, mut cut, mut parts) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
    for entry in history.entries() {
        match entry {
            HistoryEntry::Record(record) => {
                outcomes.insert((record.worker, record.sequence), record.outcome);
            }
            HistoryEntry::Command(ShardCommand::Cut { before: ordered_cut, .. }) => {
                cut = ordered_cut.iter().copied().collect()
            }
            HistoryEntry::Image(image) => {
                let (outcomes, cut) = (outcomes.clone(), cut.clone());
                parts.push(CheckpointPart { image, outcomes, cut });
            }
            _ => {}
        }
    }
    parts
}

/// Checks that every push before the cut is settled, and that any settled push after the cut is void.
fn assert_matches_cut(shard: usize, part: &CheckpointPart<'_>) {
    let checkpoint = part.image.checkpoint;
    for (worker, before) in &part.cut {
        for number in (0..before.0).map(Sequence) {
            let is_settled = part.outcomes.contains_key(&(*worker, number));
            assert!(is_settled, "checkpoint {checkpoint:?} lacks push {number} of {worker} on shard {shard}");
        }
    }
    for ((worker, number), outcome) in &part.outcomes {
        let is_later = part.cut.get(worker).is_some_and(|before| number >= before);
        assert!(
            !is_later || *outcome == Outcome::Void,
            "checkpoint {checkpoint:?} on shard {shard} contains push {number} of {worker}, which is \
             after the cut"
        );
    }
}

/// Checks that every non-void push in one shard's part is also settled in the other's, possibly as void.
fn assert_pushes_settled_on_other(context: &str, part: &CheckpointPart<'_>, other: &CheckpointPart<'_>) {
    for (push, outcome) in part.outcomes.iter().filter(|(_, outcome)| **outcome != Outcome::Void) {
        let has = other.outcomes.contains_key(push);
        assert!(has, "{context}: push {push:?} is {outcome:?} on the first shard, but missing on the second");
    }
}

fn applied_pushes(part: &CheckpointPart<'_>) -> BTreeSet<(WorkerId, Sequence)> {
    let is_applied = |outcome: &Outcome| matches!(outcome, Outcome::Applied { .. });
    part.outcomes.iter().filter(|(_, outcome)| is_applied(outcome)).map(|(push, _)| *push).collect()
}

/// Checks that a shard resumes in time after each pause, and returns the number of pauses.
fn assert_pauses_end_in_time(run: &Run, shard: usize, history: &History) -> u64 {
    let pause_us_max =
        (CHECKPOINT_CUT_TIMEOUT_S * 1_000_000 + ABORT_DELIVERY_TIMEOUT_US) * 11 / 10 + run.paused_us;
    let (mut since, mut begins, mut ends, mut pauses) = (None::<Time>, false, false, 0);
    for entry in history.entries() {
        match entry {
            HistoryEntry::Command(ShardCommand::Pause { .. }) => begins = true,
            HistoryEntry::Command(ShardCommand::CancelCheckpoint { .. })
            | HistoryEntry::CheckpointTaken(_) => ends = true,
            HistoryEntry::Restored { .. } => (since, begins, ends) = (None, false, false),
            HistoryEntry::Handled { at, .. } => {
                let lasted = since.map_or(0, |since| at.0.saturating_sub(since.0));
                assert!(lasted <= pause_us_max, "shard {shard} pauses for {} s", lasted / 1_000_000);
                pauses += u64::from(begins);
                since = if ends { None } else { since.or(begins.then_some(*at)) };
                (begins, ends) = (false, false);
            }
            _ => {}
        }
    }
    pauses
}
