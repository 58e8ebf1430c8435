//! Checks error feedback: the residual of a push is in the next push of the same client.
//!
//! That holds also if the run has gone back to a checkpoint in between.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};

use windlass_common::ids::{ClientId, Sequence, ShardId, WorkerId};
use windlass_common::plan::{Membership, Mode};
use windlass_common::wire::{Outcome, Record};

use crate::audit::assert_same;
use crate::cluster::{Entry, Pushed, Run, Source};
use crate::sim::Counts;

/// A push that has been applied. The numbers count the rollbacks before it, and the incarnations of its
/// worker that could not know what had become of the push before.
type Applied<'a> = (&'a Record, &'a Pushed, usize, usize);

/// Checks each two successive pushes of a client, on each shard, and counts them.
///
/// # Panics
/// If the later push is not, to the bit, its gradient plus the residual of the earlier one.
pub(super) fn verify(run: &Run) -> Counts {
    let mut counts = Counts::default();
    if !run.plan.codecs.push.is_biased() || !is_exact(run) {
        return counts;
    }
    for (shard, history) in (0..).map(ShardId).zip(&run.histories) {
        let (mut last, mut era) = (BTreeMap::<(ClientId, WorkerId), Applied<'_>>::new(), 0);
        let (mut lives, mut in_era) = (BTreeMap::<WorkerId, usize>::new(), BTreeSet::new());
        for entry in history.entries() {
            let record = match entry {
                Entry::Restored { from, .. } => {
                    match from {
                        Source::Checkpoint => era += 1,
                        Source::Primary => {}
                        // A worker that goes back forgets its residual until the shard tells it. A standby
                        // has none.
                        Source::Standby => {
                            let known = last.len();
                            last.retain(|_, (.., before, _)| *before == era);
                            counts.add("left out and lost", (known - last.len()) as u64);
                        }
                    }
                    in_era.clear();
                    continue;
                }
                // The first incarnation in a lineage has all residuals, or is sent them. In rounds a worker that
                // joins again may take a push for void that counts. A worker that has left is not asked for a
                // checkpoint.
                Entry::Members { came, went } => {
                    let again = came.iter().map(|m| m.worker).filter(|w| !in_era.insert(*w) && is_round(run));
                    again.chain(went.iter().copied()).for_each(|w| *lives.entry(w).or_default() += 1);
                    continue;
                }
                Entry::RejoinedAfterCut(workers) if is_round(run) => {
                    workers.iter().for_each(|w| *lives.entry(*w).or_default() += 1);
                    continue;
                }
                Entry::Record(record) if matches!(record.outcome, Outcome::Applied { .. }) => record,
                _ => continue,
            };
            let pushed = &run.gradients[&(record.worker, record.incarnation, record.sequence)];
            let what = format!("{} encodes for {} in push {}", record.worker, record.client, record.sequence);
            let life = lives.get(&record.worker).copied().unwrap_or_default();
            match last.insert((record.client, record.worker), (record, pushed, era, life)) {
                None if is_first(run, record) && is_round(run) && era > 0 => {
                    assert!(is_explained(run, record, None, pushed), "{what}: its residual is of no push");
                }
                None if is_first(run, record) => {
                    assert_same(&pushed.encoded, &pushed.computed, &format!("{what}, its first"));
                }
                Some((before, earlier, era_before, life_before))
                    if life == life_before && follows(run, (before, earlier), (record, pushed)) =>
                {
                    let part = |values: &[f32]| run.part_of(shard, values);
                    if part(&earlier.encoded).iter().chain(&part(&earlier.gradient)).any(|x| !x.is_finite()) {
                        continue;
                    }
                    if era_before < era && is_round(run) {
                        let is_right = is_explained(run, record, Some(earlier), pushed);
                        assert!(
                            is_right,
                            "{what} after push {}: its residual is of no push",
                            before.sequence
                        );
                        continue;
                    }
                    let expected = with_residual(run, shard, (earlier, false), pushed);
                    let what = format!("{what} after push {}", before.sequence);
                    assert_same(&part(&pushed.encoded), &expected, &what);
                    counts.add("left out and added", 1);
                    counts.add("left out before a checkpoint", u64::from(era_before < era));
                }
                _ => {}
            }
        }
    }
    counts
}

/// Whether a push has, on all shards alike, the residual of the earlier push, or of a late one whose history is no
/// more: a checkpoint of a round has what was left out of that. The exception is a shard that has lost the
/// checkpoint's residuals, whose part of the push may have none.
fn is_explained(run: &Run, record: &Record, earlier: Option<&Pushed>, pushed: &Pushed) -> bool {
    let is_encoded_from = |expected: &dyn Fn(ShardId) -> Vec<f32>| {
        let mut shards = (0..run.histories.len() as u32).map(ShardId);
        shards.all(|shard| {
            let encoded = run.part_of(shard, &pushed.encoded);
            let is_bare = || encoded == run.part_of(shard, &pushed.computed);
            encoded == expected(shard) || (is_bare() && has_lost_residuals(run, shard, record))
        })
    };
    let is_of_it =
        |(worker, late): &&(WorkerId, Pushed)| (*worker, late.work.client) == (record.worker, record.client);
    let mut late = run.undone.iter().filter(is_of_it);
    is_encoded_from(&|shard| match earlier {
        Some(earlier) => with_residual(run, shard, (earlier, false), pushed),
        None => run.part_of(shard, &pushed.computed),
    }) || late.any(|(_, late)| is_encoded_from(&|shard| with_residual(run, shard, (late, true), pushed)))
        || pushed.encoded.iter().any(|value| !value.is_finite())
}

/// Whether a standby, which holds no residuals, took over a shard between the last rollback and this push.
fn has_lost_residuals(run: &Run, shard: ShardId, push: &Record) -> bool {
    let key = |record: &Record| (record.worker, record.incarnation, record.sequence);
    let entries = run.histories[shard.index()].entries().iter();
    let before =
        entries.take_while(|entry| !matches!(entry, Entry::Record(record) if key(record) == key(push)));
    before.fold(false, |has_lost, entry| match entry {
        Entry::Restored { from: Source::Checkpoint, .. } => false,
        Entry::Restored { from: Source::Standby, .. } => true,
        _ => has_lost,
    })
}

/// A shard's part of what a push is encoded from: its gradient, and what was left out of an earlier push, which is
/// all of that if it was late.
fn with_residual(
    run: &Run,
    shard: ShardId,
    (earlier, is_late): (&Pushed, bool),
    pushed: &Pushed,
) -> Vec<f32> {
    let part = |values: &[f32]| run.part_of(shard, values);
    let (encoded, sent) = (part(&earlier.encoded), part(&earlier.gradient));
    let left_out = encoded.iter().zip(sent).map(|(encoded, sent)| {
        let lost = encoded - sent;
        if is_late { lost + sent } else { lost }
    });
    part(&pushed.computed).iter().zip(left_out).map(|(computed, left_out)| computed + left_out).collect()
}

/// Whether residuals are carried on exactly. They are not if held pushes come to nothing when the run goes
/// back.
fn is_exact(run: &Run) -> bool {
    !matches!(run.plan.mode, Mode::Softsync { .. } | Mode::Fedbuff { .. })
}

/// Whether other workers may have trained a worker's clients, and so have their residuals.
fn moves(run: &Run) -> bool {
    let is_elastic = run.plan.cluster.membership != Membership::Fixed;
    is_elastic && run.plan.mode.local().is_some() && !run.plan.mode.is_hosting_balanced()
}

/// The other pushes of a worker for a client with these numbers, except for copies of the same push.
fn others<'a>(
    run: &'a Run,
    record: &'a Record,
    numbers: impl RangeBounds<Sequence> + 'a,
) -> impl Iterator<Item = &'a Pushed> + 'a {
    let this = &run.gradients[&(record.worker, record.incarnation, record.sequence)];
    run.gradients.iter().filter_map(move |((worker, _, sequence), other)| {
        let is_of_it = *worker == record.worker && other.work.client == record.client;
        (is_of_it && numbers.contains(sequence) && other != this).then_some(other)
    })
}

/// Whether a worker has never before pushed for the client.
fn is_first(run: &Run, record: &Record) -> bool {
    others(run, record, ..=record.sequence).next().is_none() && !moves(run)
}

/// Whether pushes are held until a round closes, so that its workers go on before they know what counts.
fn is_round(run: &Run) -> bool {
    matches!(run.plan.mode, Mode::Fedavg(_))
}

/// Whether one process made both pushes, and none in between for the client that counts or may count.
fn follows(run: &Run, (before, earlier): (&Record, &Pushed), (record, pushed): (&Record, &Pushed)) -> bool {
    // A push that came to nothing is made again, for the same step.
    let is_made_again = |other: &Pushed| other.step == record.step;
    let between = (Bound::Excluded(before.sequence), Bound::Included(record.sequence));
    earlier.process == pushed.process && others(run, record, between).all(is_made_again) && !moves(run)
}
