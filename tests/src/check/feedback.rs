//! Checks error feedback: the residual of each push must be added to the same client's next push.
//!
//! This must hold even if the run rolled back to a checkpoint between the two pushes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};

use windlass_common::ids::{ClientId, Sequence, ShardId, WorkerId};
use windlass_common::plan::{Membership, Mode};
use windlass_common::wire::{Outcome, SettledPushRecord};

use crate::audit::assert_bitwise_eq;
use crate::cluster::{HistoryEntry, RecordedPush, RestoreSource, Run};
use crate::sim::EventCounts;

/// An applied push with two counters: the rollbacks before it, and the incarnations of its worker that could
/// not know the outcome of their previous push.
type AppliedPush<'a> = (&'a SettledPushRecord, &'a RecordedPush, usize, usize);

/// Checks every pair of consecutive pushes of a client on each shard, and counts the pairs.
///
/// # Panics
/// If the later push is not bitwise identical to its gradient plus the residual of the earlier one.
pub(super) fn verify(run: &Run) -> EventCounts {
    let mut counts = EventCounts::default();
    if !run.plan.codecs.push.is_biased() || !are_residuals_exact(run) {
        return counts;
    }
    for (shard, history) in (0..).map(ShardId).zip(&run.histories) {
        let (mut last, mut rollbacks) = (BTreeMap::<(ClientId, WorkerId), AppliedPush<'_>>::new(), 0);
        let (mut rejoin_counts, mut joined_in_lineage) =
            (BTreeMap::<WorkerId, usize>::new(), BTreeSet::new());
        for entry in history.entries() {
            let record = match entry {
                HistoryEntry::Restored { from, .. } => {
                    match from {
                        RestoreSource::Checkpoint => rollbacks += 1,
                        RestoreSource::Primary => {}
                        // After a rollback, a worker has no residual until the shard sends it back. A
                        // promoted standby has no residuals to send.
                        RestoreSource::Standby => {
                            let known = last.len();
                            last.retain(|_, (.., before, _)| *before == rollbacks);
                            counts.add("left out and lost", (known - last.len()) as u64);
                        }
                    }
                    joined_in_lineage.clear();
                    continue;
                }
                // The first incarnation in a lineage has all residuals, or receives them. With rounds, a
                // worker that rejoins may mistake an applied push for a void one. A worker that has left is
                // not asked for its residuals at a checkpoint.
                HistoryEntry::MembershipChanged { joined, departed } => {
                    let again = joined
                        .iter()
                        .map(|m| m.worker)
                        .filter(|w| !joined_in_lineage.insert(*w) && uses_rounds(run));
                    again
                        .chain(departed.iter().copied())
                        .for_each(|w| *rejoin_counts.entry(w).or_default() += 1);
                    continue;
                }
                HistoryEntry::RejoinedAfterCut(workers) if uses_rounds(run) => {
                    workers.iter().for_each(|w| *rejoin_counts.entry(*w).or_default() += 1);
                    continue;
                }
                HistoryEntry::Record(record) if matches!(record.outcome, Outcome::Applied { .. }) => record,
                _ => continue,
            };
            let pushed = &run.gradients[&(record.worker, record.incarnation, record.sequence)];
            let context =
                format!("{} encodes for {} in push {}", record.worker, record.client, record.sequence);
            let rejoins = rejoin_counts.get(&record.worker).copied().unwrap_or_default();
            match last.insert((record.client, record.worker), (record, pushed, rollbacks, rejoins)) {
                None if is_first_push(run, record) && uses_rounds(run) && rollbacks > 0 => {
                    assert!(
                        has_known_residual(run, record, None, pushed),
                        "{context}: its residual does not match any earlier push"
                    );
                }
                None if is_first_push(run, record) => {
                    assert_bitwise_eq(
                        &pushed.with_residual,
                        &pushed.computed,
                        &format!("{context}, its first"),
                    );
                }
                Some((before, earlier, rollbacks_before, rejoins_before))
                    if rejoins == rejoins_before
                        && are_consecutive(run, (before, earlier), (record, pushed)) =>
                {
                    let part = |values: &[f32]| run.shard_elements(shard, values);
                    if part(&earlier.with_residual)
                        .iter()
                        .chain(&part(&earlier.decoded))
                        .any(|x| !x.is_finite())
                    {
                        continue;
                    }
                    if rollbacks_before < rollbacks && uses_rounds(run) {
                        let is_valid = has_known_residual(run, record, Some(earlier), pushed);
                        assert!(
                            is_valid,
                            "{context} after push {}: its residual does not match any earlier push",
                            before.sequence
                        );
                        continue;
                    }
                    let expected = with_residual(run, shard, (earlier, false), pushed);
                    let context = format!("{context} after push {}", before.sequence);
                    assert_bitwise_eq(&part(&pushed.with_residual), &expected, &context);
                    counts.add("left out and added", 1);
                    counts.add("left out before a checkpoint", u64::from(rollbacks_before < rollbacks));
                }
                _ => {}
            }
        }
    }
    counts
}

/// Returns whether a push carries the residual of a known push, consistently on all shards.
///
/// The source may be `earlier`, or a late push that was rolled back out of the history, because a round's
/// checkpoint includes the residuals of late pushes. As an exception, the part for a shard that lost the
/// checkpoint's residuals may have no residual.
fn has_known_residual(
    run: &Run,
    record: &SettledPushRecord,
    earlier: Option<&RecordedPush>,
    pushed: &RecordedPush,
) -> bool {
    let is_encoded_from = |expected: &dyn Fn(ShardId) -> Vec<f32>| {
        let mut shards = (0..run.histories.len() as u32).map(ShardId);
        shards.all(|shard| {
            let encoded = run.shard_elements(shard, &pushed.with_residual);
            let has_no_residual = || encoded == run.shard_elements(shard, &pushed.computed);
            encoded == expected(shard) || (has_no_residual() && has_lost_residuals(run, shard, record))
        })
    };
    let is_same_client = |(worker, late): &&(WorkerId, RecordedPush)| {
        (*worker, late.work.client) == (record.worker, record.client)
    };
    let mut late = run.rolled_back_pushes.iter().filter(is_same_client);
    is_encoded_from(&|shard| match earlier {
        Some(earlier) => with_residual(run, shard, (earlier, false), pushed),
        None => run.shard_elements(shard, &pushed.computed),
    }) || late.any(|(_, late)| is_encoded_from(&|shard| with_residual(run, shard, (late, true), pushed)))
        || pushed.with_residual.iter().any(|value| !value.is_finite())
}

/// Whether a standby, which holds no residuals, took over a shard between the last rollback and this push.
fn has_lost_residuals(run: &Run, shard: ShardId, push: &SettledPushRecord) -> bool {
    let key = |record: &SettledPushRecord| (record.worker, record.incarnation, record.sequence);
    let entries = run.histories[shard.index()].entries().iter();
    let before = entries
        .take_while(|entry| !matches!(entry, HistoryEntry::Record(record) if key(record) == key(push)));
    before.fold(false, |has_lost, entry| match entry {
        HistoryEntry::Restored { from: RestoreSource::Checkpoint, .. } => false,
        HistoryEntry::Restored { from: RestoreSource::Standby, .. } => true,
        _ => has_lost,
    })
}

/// Returns one shard's part of the expected codec input: the gradient plus the residual of an earlier push.
/// If the earlier push was late, its entire input is the residual.
fn with_residual(
    run: &Run,
    shard: ShardId,
    (earlier, is_late): (&RecordedPush, bool),
    pushed: &RecordedPush,
) -> Vec<f32> {
    let part = |values: &[f32]| run.shard_elements(shard, values);
    let (encoded, sent) = (part(&earlier.with_residual), part(&earlier.decoded));
    let residual = encoded.iter().zip(sent).map(|(encoded, sent)| {
        let lost = encoded - sent;
        if is_late { lost + sent } else { lost }
    });
    part(&pushed.computed).iter().zip(residual).map(|(computed, residual)| computed + residual).collect()
}

/// Returns whether residuals carry over exactly. They do not in the buffered modes, where a rollback discards
/// held pushes.
fn are_residuals_exact(run: &Run) -> bool {
    !matches!(run.plan.mode, Mode::Softsync { .. } | Mode::Fedbuff { .. })
}

/// Whether other workers may have trained a worker's clients, and so have their residuals.
fn can_clients_migrate(run: &Run) -> bool {
    let is_elastic = run.plan.cluster.membership != Membership::Fixed;
    is_elastic && run.plan.mode.local().is_some() && !run.plan.mode.is_hosting_balanced()
}

/// Returns the other pushes with the same worker and client whose sequence numbers are in `numbers`,
/// excluding copies of this push.
fn other_pushes<'a>(
    run: &'a Run,
    record: &'a SettledPushRecord,
    numbers: impl RangeBounds<Sequence> + 'a,
) -> impl Iterator<Item = &'a RecordedPush> + 'a {
    let this = &run.gradients[&(record.worker, record.incarnation, record.sequence)];
    run.gradients.iter().filter_map(move |((worker, _, sequence), other)| {
        let is_same_client = *worker == record.worker && other.work.client == record.client;
        (is_same_client && numbers.contains(sequence) && other != this).then_some(other)
    })
}

/// Whether a worker has never before pushed for the client.
fn is_first_push(run: &Run, record: &SettledPushRecord) -> bool {
    other_pushes(run, record, ..=record.sequence).next().is_none() && !can_clients_migrate(run)
}

/// Returns whether pushes are held until a round closes, so that workers continue before they know the
/// outcomes.
fn uses_rounds(run: &Run) -> bool {
    matches!(run.plan.mode, Mode::Fedavg(_))
}

/// Returns whether one process made both pushes, with no push for the same client in between that may have
/// been applied.
fn are_consecutive(
    run: &Run,
    (before, earlier): (&SettledPushRecord, &RecordedPush),
    (record, pushed): (&SettledPushRecord, &RecordedPush),
) -> bool {
    // A discarded push is retried for the same step.
    let is_retry = |other: &RecordedPush| other.step == record.step;
    let between = (Bound::Excluded(before.sequence), Bound::Included(record.sequence));
    earlier.process == pushed.process
        && other_pushes(run, record, between).all(is_retry)
        && !can_clients_migrate(run)
}
