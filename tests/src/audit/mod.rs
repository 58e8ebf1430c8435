//! Audits a finished run using the histories that its shards recorded.
//!
//! The assertions check that each push counts exactly once, that the parameters and embedding tables match a
//! replay of the recorded pushes, that cohorts match the coordinator's log, and that the staleness bound of
//! SSP (Ho et al., 2013) holds. Parameters are compared bitwise.

mod compensation;
mod deferred;
mod references;
mod replay;
mod rounds;
mod rows;

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{Sequence, Step, Version, WorkerId};
use windlass_common::plan::{Membership, Mode};
use windlass_common::wire::{Outcome, SettledPushRecord, ShardCommand};
use windlass_ps_core::SessionId;

pub(crate) use compensation::find_stale_pushes;
pub(crate) use deferred::DeferredRequests;
pub use replay::assert_matches_replay;
pub use rounds::assert_cohorts_match_log;
pub(crate) use rows::assert_tables_match_replay;

use crate::cluster::{History, HistoryEntry, RecordedPush, RestoreSource, Run, ShardAnswer};

/// Returns the bit pattern of each element, so that comparisons are also exact for -0 and NaN.
pub fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|v| v.to_bits()).collect()
}

/// Asserts that two buffers are bitwise identical, and reports the first difference.
///
/// # Panics
/// If they differ.
#[track_caller]
pub fn assert_bitwise_eq(found: &[f32], expected: &[f32], what: &str) {
    assert_eq!(found.len(), expected.len(), "{what}: the number of elements differs");
    let differ = |i: &usize| found[*i].to_bits() != expected[*i].to_bits();
    let different: Vec<usize> = (0..found.len()).filter(differ).collect();
    if let Some(&i) = different.first() {
        let (count, of) = (different.len(), found.len());
        panic!(
            "{what}: {count} of {of} elements differ; element {i} is {}, expected {}",
            found[i], expected[i]
        );
    }
}

/// Asserts that each push has one outcome on each shard, and that the shards that applied it applied the same
/// gradient.
///
/// In modes where shards apply pushes independently, a push must not be void on every shard, and each shard
/// must count its void pushes. In modes where a step closes for all shards together, either all shards apply
/// a push or none does.
///
/// # Panics
/// If any of these conditions is violated.
pub fn assert_each_push_counts_once(run: &Run) {
    let pushes: BTreeSet<(WorkerId, Sequence)> =
        run.histories.iter().flat_map(|h| h.records().map(|r| (r.worker, r.sequence))).collect();
    let is_restored = run.histories.iter().any(History::is_restored);
    for &(worker, sequence) in &pushes {
        let outcomes: Vec<Option<Outcome>> =
            run.histories.iter().map(|h| h.outcome(worker, sequence)).collect();
        // The last push of a worker that never rejoined may be late on the shards that it reached, and
        // missing on the others.
        let is_late = |o: &Option<Outcome>| o.is_none_or(|o| matches!(o, Outcome::Late { .. }));
        // The same holds if the run resumed from a checkpoint and a worker from that checkpoint never
        // rejoined. Its push may then also be void.
        let is_late = |o: &Option<Outcome>| is_late(o) || (is_restored && *o == Some(Outcome::Void));
        let is_possible = is_restored || matches!(run.plan.mode, Mode::Sync { .. });
        let was_discarded = is_possible && outcomes.iter().all(is_late);
        assert!(
            was_discarded || outcomes.iter().all(Option::is_some),
            "{worker} sequence {sequence} lacks an outcome: {outcomes:?}"
        );
        if is_atomic_across_shards(&run.plan.mode) {
            let applied = |o: &Option<Outcome>| matches!(o, Some(Outcome::Applied { .. }));
            let same = outcomes.windows(2).all(|pair| applied(&pair[0]) == applied(&pair[1]));
            assert!(same, "{worker} sequence {sequence} was applied on only some shards: {outcomes:?}");
        } else {
            let void = outcomes.iter().filter(|o| **o == Some(Outcome::Void)).count();
            // A push is lost if it was void on one shard at the restored checkpoint, and reached the other
            // shards only after that checkpoint.
            let is_gone = run.histories.iter().any(|h| h.was_void_when_restored(worker, sequence));
            assert!(is_gone || void < outcomes.len(), "{worker} sequence {sequence} is void on every shard");
        }
        assert_same_gradient_on_all_shards(run, worker, sequence);
    }
    for (worker, count) in count_pushes_per_worker(&pushes) {
        let numbered = (0..count).all(|n| pushes.contains(&(worker, Sequence(n))));
        assert!(numbered, "the sequence numbers of {worker} have a gap");
    }
    let void = |h: &History| match is_atomic_across_shards(&run.plan.mode) {
        // A push that no shard applies does not count as partial.
        true => 0,
        false => h.records().filter(|r| r.outcome == Outcome::Void).count() as u64,
    };
    assert_eq!(
        run.partial_pushes,
        run.histories.iter().map(void).collect::<Vec<_>>(),
        "the partial push counts do not match the void records"
    );
}

/// Whether a push counts on every shard or on none.
fn is_atomic_across_shards(mode: &Mode) -> bool {
    match mode {
        Mode::Sync { .. } | Mode::Softsync { .. } | Mode::Fedavg(_) | Mode::Fedbuff { .. } => true,
        Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => false,
    }
}

/// Asserts that all shards applied the same gradient for a push, even if a restarted worker recomputed it.
fn assert_same_gradient_on_all_shards(run: &Run, worker: WorkerId, sequence: Sequence) {
    let is_applied = |r: &&SettledPushRecord| matches!(r.outcome, Outcome::Applied { .. });
    let this = |r: &&SettledPushRecord| (r.worker, r.sequence) == (worker, sequence);
    let records = run.histories.iter().filter_map(|h| h.records().filter(is_applied).find(this));
    let mut incarnations: Vec<_> = records.map(|r| r.incarnation).collect();
    incarnations.dedup();
    let gradients: Vec<_> =
        incarnations.iter().map(|incarnation| run.gradients.get(&(worker, *incarnation, sequence))).collect();
    // The residuals of a worker's earlier incarnation may have been lost.
    let is_biased = run.plan.codecs.push.is_biased();
    let is_same = |a: &RecordedPush, b: &RecordedPush| {
        (&a.computed, &a.rows, &a.base_versions, a.work) == (&b.computed, &b.rows, &b.base_versions, b.work)
            && (is_biased || a.decoded == b.decoded)
    };
    let same = gradients.windows(2).all(|pair| match pair {
        [Some(one), Some(other)] => is_same(one, other),
        pair => pair[0].is_none() && pair[1].is_none(),
    });
    assert!(
        same,
        "{worker} sequence {sequence} was applied with different gradients from incarnations \
         {incarnations:?}"
    );
}

fn count_pushes_per_worker(pushes: &BTreeSet<(WorkerId, Sequence)>) -> BTreeMap<WorkerId, u64> {
    let mut counts = BTreeMap::new();
    pushes.iter().for_each(|(worker, _)| *counts.entry(*worker).or_default() += 1);
    counts
}

/// Asserts the bound of stale synchronous parallel (SSP) training, using independently tracked worker clocks.
///
/// With bound s, a shard sends parameters for step c only once every member has settled its steps up to c -
/// s - 1, and then does so immediately. Every gradient for step c must be computed on such parameters,
/// regardless of the step that its worker requested. Returns the number of waiting pulls, summed over all
/// events.
///
/// # Panics
/// If a pull was answered too early or waited needlessly, or if a gradient was computed on parameters that
/// were too stale.
pub fn assert_staleness_bound(run: &Run, bound: u64) -> usize {
    let is_elastic = run.plan.cluster.membership != Membership::Fixed;
    run.histories.iter().map(|history| check_shard_staleness_bound(history, bound, is_elastic)).sum()
}

fn check_shard_staleness_bound(history: &History, bound: u64, run_is_elastic: bool) -> usize {
    let mut clocks: BTreeMap<WorkerId, u64> = BTreeMap::new();
    let mut present: BTreeSet<WorkerId> = BTreeSet::new();
    // Workers that have finished their steps no longer block the others.
    let mut done: BTreeSet<WorkerId> = BTreeSet::new();
    let mut parked: BTreeMap<WorkerId, (SessionId, Step)> = BTreeMap::new();
    // For each worker and version, the slowest worker's clock when that version was last sent to the worker.
    let mut slowest_clock_at_send: BTreeMap<(WorkerId, Version), u64> = BTreeMap::new();
    let mut waited = 0;
    // Whether only the bound can make a pull wait.
    let mut is_training = false;
    let mut deferred = DeferredRequests::default();
    for entry in history.entries() {
        let slowest = |clocks: &BTreeMap<WorkerId, u64>| {
            present
                .difference(&done)
                .map(|w| clocks.get(w).copied().unwrap_or(0))
                .min()
                .unwrap_or(u64::MAX / 2)
        };
        deferred.observe(entry);
        match entry {
            HistoryEntry::Restored { from, .. } => {
                if *from == RestoreSource::Checkpoint {
                    done.clear();
                }
                present.clear();
                parked.clear();
                slowest_clock_at_send.clear();
                is_training = false;
            }
            HistoryEntry::Image(_)
            | HistoryEntry::RejoinedAfterCut(_)
            | HistoryEntry::CheckpointTaken(_)
            | HistoryEntry::Replicated { .. } => {}
            HistoryEntry::MembershipChanged { joined, departed } => {
                present.retain(|worker| !departed.contains(worker));
                if run_is_elastic {
                    parked.retain(|worker, _| !departed.contains(worker));
                }
                for member in joined {
                    present.insert(member.worker);
                    parked.remove(&member.worker);
                }
            }
            // A joining worker's clock advances to the step at which it joins the others.
            HistoryEntry::Command(ShardCommand::Settle { worker, next, void_missing: true, .. }) => {
                let clock = clocks.entry(*worker).or_default();
                *clock = (*clock).max(next.step.0);
            }
            HistoryEntry::Command(ShardCommand::Done { worker }) => drop(done.insert(*worker)),
            HistoryEntry::Command(ShardCommand::Await { workers }) => is_training = workers.is_empty(),
            HistoryEntry::Command(command) => is_training |= *command == ShardCommand::Start,
            HistoryEntry::SnapshotRequest { .. } => {}
            HistoryEntry::Request(request) => {
                if let Some(step) = request.pull.filter(|step| *step != Step::RESULT) {
                    parked.insert(request.worker, (request.session, step));
                }
            }
            HistoryEntry::SessionClosed(session) => {
                parked.retain(|_, (parked_session, _)| parked_session != session)
            }
            HistoryEntry::Record(record) => {
                if let (Outcome::Applied { .. }, Some(clock)) =
                    (record.outcome, slowest_clock_at_send.get(&(record.worker, record.base)))
                {
                    assert!(
                        clock + bound >= record.step.0,
                        "{record:?} was computed on parameters sent when the slowest clock was only {clock}"
                    );
                }
                let clock = clocks.entry(record.worker).or_default();
                *clock = (*clock).max(record.step.0 + 1);
            }
            HistoryEntry::Answer { session, .. } if history.worker_of(*session).is_none() => {}
            HistoryEntry::Answer { session, answer } => match answer {
                ShardAnswer::Parameters { step: Step::RESULT, .. } => {}
                ShardAnswer::Parameters { step, version, .. } => {
                    let clock = slowest(&clocks);
                    assert!(
                        clock + bound >= step.0,
                        "{session:?} got parameters for step {step}, but the slowest clock is only {clock}"
                    );
                    if let Some(worker) = history.worker_of(*session) {
                        slowest_clock_at_send.insert((worker, *version), clock);
                    }
                    parked.retain(|_, (parked_session, _)| parked_session != session);
                }
                ShardAnswer::Finished | ShardAnswer::Rejected => {
                    parked.retain(|_, (parked_session, _)| parked_session != session)
                }
                ShardAnswer::Held(_)
                | ShardAnswer::Settled(..)
                | ShardAnswer::Waiting(_)
                | ShardAnswer::NoSnapshot(_)
                | ShardAnswer::NotReached => {}
            },
            HistoryEntry::Handled { .. } if is_training => {
                let clock = slowest(&clocks);
                for (worker, (session, step)) in &parked {
                    if deferred.contains(*worker, *session) {
                        continue;
                    }
                    assert!(
                        clock + bound < step.0,
                        "{worker} waits needlessly for step {step}; the slowest clock is {clock}"
                    );
                    waited += 1;
                }
            }
            HistoryEntry::Handled { .. } => {}
        }
    }
    waited
}

/// Returns the mean staleness on one shard while all workers were active: from when every worker has pushed
/// once until the first worker makes its last push.
pub fn mean_staleness(history: &History, workers: usize) -> f64 {
    let records: Vec<&SettledPushRecord> = history.records().collect();
    let of = |worker: usize| move |r: &&SettledPushRecord| r.worker.index() == worker;
    let first = (0..workers).filter_map(|w| records.iter().position(|r| of(w)(r))).max().unwrap_or(0);
    let last = (0..workers).filter_map(|w| records.iter().rposition(|r| of(w)(r))).min().unwrap_or(0);
    let staleness: Vec<u64> = records[first + 1..=last]
        .iter()
        .filter_map(|r| match r.outcome {
            Outcome::Applied { staleness, .. } => Some(staleness),
            _ => None,
        })
        .collect();
    staleness.iter().sum::<u64>() as f64 / staleness.len() as f64
}
