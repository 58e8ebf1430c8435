//! Checks rounds against the coordinator's log of selected clients and of the pushes that closed each round.

use std::collections::{BTreeMap, BTreeSet};

use windlass_common::ids::{ClientId, ShardId, Step};
use windlass_common::plan::Mode;
use windlass_common::wire::{CohortEntry, Outcome, SettledPushRecord};

use crate::cluster::Run;

/// Asserts that in each step, every shard applied exactly the pushes with which the coordinator closed that
/// step.
///
/// For federated rounds, it also asserts that each client in a cohort was selected and counts only once, and
/// that the cohort is empty or between the quorum and its full size. Returns the number of rounds that closed
/// with no pushes, and the number that closed with some but fewer than planned.
///
/// # Panics
/// If any of these conditions is violated.
pub fn assert_cohorts_match_log(run: &Run) -> (usize, usize) {
    for (number, (step, _)) in run.closed_steps.iter().enumerate() {
        assert_eq!(step.0, number as u64, "steps must be closed consecutively");
    }
    for shard in (0..run.plan.cluster.shards()).map(ShardId) {
        let mut by_version: BTreeMap<u64, BTreeSet<CohortEntry>> = BTreeMap::new();
        for r in run.histories[shard.index()].records() {
            if let Outcome::Applied { version, .. } = r.outcome {
                by_version.entry(version.0).or_default().insert(cohort_entry(r));
            }
        }
        let logged = run.closed_steps.iter().filter(|(_, cohort)| !cohort.is_empty());
        let logged: Vec<BTreeSet<CohortEntry>> = logged.map(|(_, c)| c.iter().copied().collect()).collect();
        let applied: Vec<BTreeSet<CohortEntry>> = by_version.into_values().collect();
        // If the run ends after a number of examples, only the shards know when it is over. Steps that the
        // coordinator closes after that are not applied.
        let ends_by_rounds = matches!(run.plan.mode, Mode::Fedavg(_));
        assert!(applied.len() == logged.len() || !ends_by_rounds, "{shard} did not apply every closed round");
        assert_eq!(applied, logged[..applied.len()], "the cohorts that {shard} applied differ from the log");
    }
    let Mode::Fedavg(fedavg) = &run.plan.mode else { return (0, 0) };
    assert_eq!(run.opened_rounds.len(), run.closed_steps.len(), "every opened round must be closed");
    let (mut empty, mut small) = (0, 0);
    for ((step, tasks), (closed, cohort)) in run.opened_rounds.iter().zip(&run.closed_steps) {
        assert_eq!(step, closed);
        let clients: BTreeSet<ClientId> = cohort.iter().map(|e| e.client).collect();
        assert_eq!(clients.len(), cohort.len(), "{cohort:?} contains a client twice");
        assert_eq!(tasks.len(), fedavg.asked as usize, "wrong number of clients selected in round {step}");
        let was_asked = |e: &CohortEntry| tasks.iter().any(|t| (t.client, t.worker) == (e.client, e.worker));
        assert!(
            cohort.iter().all(was_asked),
            "{cohort:?} in round {step} contains a client that was not selected: {tasks:?}"
        );
        let possible = fedavg.quorum..=fedavg.cohort;
        assert!(cohort.is_empty() || possible.contains(&(cohort.len() as u32)), "{cohort:?}");
        empty += usize::from(cohort.is_empty());
        small += usize::from(cohort.len() < fedavg.cohort as usize);
    }
    assert_steps_match_log(run);
    (empty, small - empty)
}

fn assert_steps_match_log(run: &Run) {
    let steps: BTreeMap<CohortEntry, Step> =
        run.closed_steps.iter().flat_map(|(step, cohort)| cohort.iter().map(|e| (*e, *step))).collect();
    for r in run.histories.iter().flat_map(|h| h.records()) {
        if matches!(r.outcome, Outcome::Applied { .. }) {
            assert_eq!(steps.get(&cohort_entry(r)), Some(&r.step), "{r:?} was applied in the wrong round");
        }
    }
}

fn cohort_entry(r: &SettledPushRecord) -> CohortEntry {
    CohortEntry { client: r.client, worker: r.worker, sequence: r.sequence }
}
