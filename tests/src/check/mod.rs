//! Verifies a simulated run, whether it completed or failed, from the recorded histories of its shards.
//!
//! `verify` checks push sequencing, pulls, snapshots, base versions, checkpoints, cohorts and error feedback,
//! and then the numerical results through the `audit` module.
//!
//! The checkers never call the server or worker cores. They have an independent definition of pushes, pulls
//! and steps, and panic with a description of where a run deviates from it.

mod base_versions;
mod checkpoints;
mod cohorts;
mod feedback;
mod images;
mod ledger;
mod pulls;
mod snapshots;

use windlass_common::plan::{Codecs, Mode};
use windlass_common::wire::{Outcome, StopReason};

use crate::audit::{
    assert_bitwise_eq, assert_each_push_counts_once, assert_matches_replay, assert_staleness_bound,
    assert_tables_match_replay, find_stale_pushes,
};
use crate::cluster::Run;
use crate::oracle;
use crate::problem::Problem;
use crate::sim::EventCounts;

/// Verifies all invariants of a run, and returns counts of the events that it observed.
///
/// # Panics
/// If an invariant is violated. The message describes the violation.
pub fn verify(run: &Run, problem: &dyn Problem) -> EventCounts {
    let mut counts = EventCounts::default();
    for (shard, history) in run.histories.iter().enumerate() {
        ledger::verify(&run.plan, shard, history);
        pulls::verify(&run.plan, shard, history);
        counts.add("snapshots", snapshots::verify(&run.plan, shard, history));
        counts.add("computed ahead", base_versions::verify(&run.plan, shard, history));
        let stale = find_stale_pushes(&run.plan.mode, history);
        counts.add("compensated", stale.compensated.len() as u64);
        counts.add("stale without their values", stale.uncompensated_count);
        for record in history.records() {
            let what = match record.outcome {
                Outcome::Applied { .. } => "applied",
                Outcome::Late { .. } => "late",
                Outcome::Void => "void",
                Outcome::Rejected => "rejected",
            };
            counts.add(what, 1);
        }
    }
    if let Mode::Ssp { staleness: Some(bound), .. } = run.plan.mode {
        assert_staleness_bound(run, bound);
    }
    counts.merge(&checkpoints::verify(run));
    let cohorts = cohorts::verify(run);
    let is_complete = run.stop == StopReason::Completed;
    if is_complete {
        assert_each_push_counts_once(run);
        counts.add("void on some shards", run.partial_pushes.iter().sum());
    }
    // The oracle computes with uncompressed parameters and gradients, and does not model codecs.
    let is_uncompressed = run.plan.codecs == Codecs::default();
    if let Some(cohorts) = cohorts.filter(|_| is_complete && is_uncompressed) {
        let expected = oracle::train_cohorts(&run.plan, problem, &cohorts);
        assert_bitwise_eq(
            &run.parameters,
            &expected,
            "the result against one process that does what was logged",
        );
    }
    assert_matches_replay(run, problem);
    if run.plan.has_tables() {
        counts.merge(&assert_tables_match_replay(run));
    }
    counts.merge(&feedback::verify(run));
    counts
}
