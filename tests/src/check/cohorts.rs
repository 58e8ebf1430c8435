//! Compares the cohort of each step on every shard with the one that the coordinator chose.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::plan::{Fedavg, Membership, Mode};
use windlass_common::wire::{CohortEntry, Member, Outcome, ShardCommand, StopReason};

use crate::cluster::{self, History, Run};

/// Returns the set of pushes that produced each version of a shard's parameters.
fn applied_cohorts(history: &History) -> Vec<BTreeSet<CohortEntry>> {
    let mut by_version: BTreeMap<u64, BTreeSet<CohortEntry>> = BTreeMap::new();
    for r in history.records() {
        if let Outcome::Applied { version, .. } = r.outcome {
            let entry = CohortEntry { client: r.client, worker: r.worker, sequence: r.sequence };
            by_version.entry(version.0).or_default().insert(entry);
        }
    }
    by_version.into_values().collect()
}

/// Verifies the cohorts of a run. If all shards share the same steps or rounds, returns the cohort of each.
///
/// # Panics
/// If a cohort violates the mode's rules, or the shards and the coordinator disagree about it.
pub(super) fn verify(run: &Run) -> Option<Vec<Vec<(WorkerId, ClientId)>>> {
    let is_complete = run.stop == StopReason::Completed;
    let is_elastic = run.plan.cluster.membership != Membership::Fixed;
    let shard_cohorts: Vec<Vec<BTreeSet<CohortEntry>>> = run.histories.iter().map(applied_cohorts).collect();
    let size = match &run.plan.mode {
        // Elastic membership is checked below.
        Mode::Sync { .. } if is_elastic => 0,
        Mode::Sync { backup } => (run.plan.cluster.workers - backup) as usize,
        Mode::Softsync { buffer, .. } | Mode::Fedbuff { buffer, .. } => *buffer as usize,
        Mode::Fedavg(_) => 0,
        Mode::Async { .. } | Mode::Ssp { .. } | Mode::Fedasync { .. } => 1,
    };
    // Steps do not wait for workers that have finished.
    let done_worker = |entry: &cluster::HistoryEntry| match entry {
        cluster::HistoryEntry::Command(ShardCommand::Done { worker }) => Some(*worker),
        _ => None,
    };
    let done_on_shards =
        run.histories.iter().flat_map(|history| history.entries().iter().filter_map(done_worker));
    let done: BTreeSet<WorkerId> = done_on_shards.chain(run.done_workers.iter().copied()).collect();
    let may_be_fewer = matches!(run.plan.mode, Mode::Sync { .. }) && !done.is_empty();
    for (shard, cohorts) in shard_cohorts.iter().enumerate() {
        for (number, cohort) in cohorts.iter().enumerate() {
            let fewer = may_be_fewer && (1..size).contains(&cohort.len());
            let is_valid = size == 0 || cohort.len() == size || fewer;
            assert!(
                is_valid,
                "version {} of shard {shard} has the cohort {cohort:?}, expected {size} pushes",
                number + 1
            );
        }
    }
    if size == 1 && !matches!(run.plan.mode, Mode::Sync { .. } | Mode::Softsync { .. } | Mode::Fedbuff { .. })
    {
        return None;
    }
    let longest = shard_cohorts.iter().max_by_key(|cohorts| cohorts.len()).cloned().unwrap_or_default();
    for (shard, cohorts) in shard_cohorts.iter().enumerate() {
        assert!(
            longest.starts_with(cohorts),
            "the cohorts of shard {shard} differ from those of another shard"
        );
        assert!(
            !is_complete || cohorts.len() == longest.len(),
            "shard {shard} ended with fewer versions than another shard"
        );
    }
    if run.plan.mode != (Mode::Sync { backup: 0 }) || is_elastic {
        for (number, (step, _)) in (0_u64..).zip(&run.closed_steps) {
            assert_eq!(step.0, number, "steps must be closed consecutively");
        }
        let logged =
            run.closed_steps.iter().map(|(_, cohort)| cohort.iter().copied().collect::<BTreeSet<_>>());
        let logged: Vec<BTreeSet<CohortEntry>> = logged.filter(|cohort| !cohort.is_empty()).collect();
        assert!(
            logged.starts_with(&longest),
            "the shards applied a cohort that the coordinator did not close"
        );
    }
    match &run.plan.mode {
        Mode::Sync { backup } if is_elastic => {
            verify_cohort_membership(run, *backup as usize, &done);
            // Steps that were abandoned count as steps.
            let cohorts =
                run.closed_steps.iter().map(|(_, cohort)| cohort.iter().copied().collect::<BTreeSet<_>>());
            let mut left = longest.len();
            let until_the_end = cohorts.take_while(|cohort| {
                let has_more = left > 0;
                left -= usize::from(has_more && !cohort.is_empty());
                has_more
            });
            Some(until_the_end.map(|cohort| participants(&cohort)).collect())
        }
        Mode::Sync { .. } => Some(longest.iter().map(participants).collect()),
        Mode::Fedavg(fedavg) => {
            verify_rounds(run, fedavg, is_complete);
            let cohorts =
                run.closed_steps.iter().map(|(_, cohort)| cohort.iter().map(|e| (e.worker, e.client)));
            Some(cohorts.map(Iterator::collect).collect())
        }
        _ => None,
    }
}

/// Checks that each cohort contains only workers that were members when its step closed.
///
/// Workers from the previous cohort that have stayed members in the same incarnation must also be in it,
/// except for up to `backup` of them and those that may have finished.
fn verify_cohort_membership(run: &Run, backup: usize, done: &BTreeSet<WorkerId>) {
    let mut before: Option<&Vec<CohortEntry>> = None;
    for (number, (step, cohort)) in run.closed_steps.iter().enumerate() {
        let began = |closed: &usize| *closed <= number;
        let memberships: Vec<_> = run.memberships.iter().filter(|(closed, _)| began(closed)).collect();
        let Some((_, members)) = memberships.last() else {
            panic!("step {step} was closed before any worker joined")
        };
        for entry in cohort {
            let is_member = members.iter().any(|m| m.worker == entry.worker);
            assert!(is_member, "step {step} includes {entry:?}, which is not among the members {members:?}");
        }
        // Consider the membership version in which the previous step closed, and all versions since.
        let since = memberships.iter().rposition(|(closed, _)| *closed < number).unwrap_or(0);
        let stayed = |entry: &&CohortEntry| {
            let incarnation_in =
                |members: &[Member]| members.iter().find(|m| m.worker == entry.worker).map(|m| m.incarnation);
            let first = incarnation_in(&memberships[since].1);
            first.is_some()
                && memberships[since..].iter().all(|(_, members)| incarnation_in(members) == first)
        };
        let expected: Vec<&CohortEntry> = before.into_iter().flatten().filter(stayed).collect();
        let is_missing =
            |e: &&&CohortEntry| !cohort.iter().any(|c| c.worker == e.worker) && !done.contains(&e.worker);
        let missing = expected.iter().filter(is_missing).count();
        assert!(
            missing <= backup,
            "step {step} was closed with {cohort:?}, although {expected:?} are still members"
        );
        before = Some(cohort);
    }
}

fn participants(cohort: &BTreeSet<CohortEntry>) -> Vec<(WorkerId, ClientId)> {
    cohort.iter().map(|e| (e.worker, e.client)).collect()
}

/// Returns whether a round may close without a quorum. A federation that selects every client waits for its
/// sites, so it abandons a round only because of a deadline, a dropout or an early end.
fn may_abandon(run: &Run, fedavg: &Fedavg, round: Step) -> bool {
    let waits = run.plan.is_federation() && fedavg.asked == run.plan.clients.count;
    let is_last = round.index() + 1 == run.opened_rounds.len() && run.stop == StopReason::Completed;
    !waits || fedavg.deadline_ms.is_some() || run.plan.heterogeneity.dropout > 0.0 || is_last
}

fn verify_rounds(run: &Run, fedavg: &Fedavg, is_complete: bool) {
    assert!(
        run.opened_rounds.len() == run.closed_steps.len()
            || !is_complete && run.opened_rounds.len() == run.closed_steps.len() + 1,
        "{} rounds were opened and {} closed",
        run.opened_rounds.len(),
        run.closed_steps.len()
    );
    for ((step, tasks), (closed, cohort)) in run.opened_rounds.iter().zip(&run.closed_steps) {
        assert_eq!(step, closed, "rounds are closed in the order in which they were opened");
        let clients: BTreeSet<ClientId> = cohort.iter().map(|e| e.client).collect();
        assert_eq!(clients.len(), cohort.len(), "round {step} counts a client twice: {cohort:?}");
        assert_eq!(tasks.len(), fedavg.asked as usize, "wrong number of clients selected in round {step}");
        for entry in cohort {
            let was_asked = tasks.iter().any(|t| (t.client, t.worker) == (entry.client, entry.worker));
            assert!(was_asked, "round {step} includes {entry:?}, which was not selected");
        }
        let possible = fedavg.quorum..=fedavg.cohort;
        let is_possible = cohort.is_empty() || possible.contains(&(cohort.len() as u32));
        assert!(is_possible, "round {step} was closed with {} pushes, expected {possible:?}", cohort.len());
        assert!(
            !cohort.is_empty() || may_abandon(run, fedavg, *step),
            "round {step} did not wait for a quorum"
        );
        assert!(cohort.is_sorted(), "round {step} is reduced out of order: {cohort:?}");
    }
    for record in run.histories.iter().flat_map(History::records) {
        if matches!(record.outcome, Outcome::Applied { .. }) {
            let entry =
                CohortEntry { client: record.client, worker: record.worker, sequence: record.sequence };
            let closed = run.closed_steps.get(record.step.index());
            let counts = closed.is_some_and(|(_, cohort)| cohort.contains(&entry));
            assert!(counts, "{record:?} was applied in the wrong round");
        }
    }
}
