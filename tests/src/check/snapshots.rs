//! Checks the snapshots that one shard retains for observers.
//!
//! A shard must retain the first version that reaches each evaluation point, up to its retention limits.

use std::collections::BTreeMap;

use windlass_common::ids::{Examples, Step, Version};
use windlass_common::plan::{Mode, Plan};
use windlass_common::wire::{Outcome, ShardCommand};
use windlass_ps_core::SessionId;
use windlass_ps_core::shard::{SNAPSHOT_WAITERS_MAX, SNAPSHOTS_MAX};

use crate::cluster::{History, HistoryEntry, RestoreSource, ShardAnswer};

/// Verifies one shard's answers to snapshot requests, and returns their number.
///
/// # Panics
/// If an observer gets the wrong answer or waits needlessly, or if too many observers wait.
pub(super) fn verify(plan: &Plan, shard: usize, history: &History) -> u64 {
    let interval = plan.training.evaluate_every;
    // The simulated models are so small that the shard always retains up to `SNAPSHOTS_MAX` points.
    let mut retained_points: BTreeMap<u64, Version> = BTreeMap::from([(0, Version(0))]);
    let (mut standby_points, mut current_version) = (BTreeMap::new(), Version(0));
    let mut next = 1;
    let mut waiting: BTreeMap<SessionId, u64> = BTreeMap::new();
    let (mut examples, mut closed, mut is_finished) = (Examples(0), 0, false);
    let mut replies: Vec<(SessionId, &ShardAnswer)> = Vec::new();
    let mut answers = 0;
    for entry in history.entries() {
        match entry {
            HistoryEntry::SnapshotRequest { session, point } => {
                waiting.insert(*session, *point);
            }
            HistoryEntry::Replicated { is_full_state: true, .. } => {
                let open = if matches!(plan.mode, Mode::Sync { .. }) {
                    Step(current_version.0)
                } else {
                    Step(closed)
                };
                let point = plan.goal().position(open, examples) / interval;
                standby_points = BTreeMap::from([(point, current_version)]);
            }
            // A replica has only the snapshots that were taken since it was created.
            HistoryEntry::Restored { from: RestoreSource::Primary | RestoreSource::Standby, .. } => {
                if matches!(entry, HistoryEntry::Restored { from: RestoreSource::Standby, .. }) {
                    // The standby may have closed a round in an event that its primary did not finish
                    // handling.
                    let open = if matches!(plan.mode, Mode::Sync { .. }) {
                        Step(current_version.0)
                    } else {
                        Step(closed)
                    };
                    let point = plan.goal().position(open, examples) / interval;
                    if point >= next && !is_finished {
                        standby_points.insert(point, current_version);
                        next = point + 1;
                    }
                    retained_points.clone_from(&standby_points);
                }
                waiting.clear();
                replies.clear();
            }
            HistoryEntry::Restored { image, .. } => {
                let state = image.as_ref().map(|image| image.state.clone()).unwrap_or_default();
                let open = if matches!(plan.mode, Mode::Sync { .. }) { state.open } else { Step(closed) };
                let position = plan.goal().position(open, examples);
                let point = position / interval;
                current_version = state.version;
                retained_points = BTreeMap::from([(point, state.version)]);
                next = point + 1;
                waiting.clear();
                replies.clear();
                is_finished = position >= plan.goal().total();
            }
            HistoryEntry::Record(record) => {
                examples = examples.max(record.examples_applied);
                // One event may produce several versions if pushes were deferred.
                if let (Outcome::Applied { version, .. }, false) = (record.outcome, is_finished) {
                    let open =
                        if matches!(plan.mode, Mode::Sync { .. }) { Step(version.0) } else { Step(closed) };
                    let position = plan.goal().position(open, examples);
                    let point = position / interval;
                    current_version = version;
                    if point >= next {
                        retained_points.insert(point, version);
                        standby_points.insert(point, version);
                        next = point + 1;
                    }
                    is_finished |= position >= plan.goal().total();
                }
            }
            HistoryEntry::Command(ShardCommand::Close { step, .. }) if step.0 == closed => closed += 1,
            HistoryEntry::Command(ShardCommand::Conclude) => is_finished = true,
            HistoryEntry::Answer { session, answer } if history.worker_of(*session).is_none() => {
                replies.push((*session, answer))
            }
            HistoryEntry::Handled { latest, .. } => {
                current_version = *latest;
                let open = if matches!(plan.mode, Mode::Sync { .. }) { Step(latest.0) } else { Step(closed) };
                let position = plan.goal().position(open, examples);
                let point = position / interval;
                if point >= next && !is_finished {
                    retained_points.insert(point, *latest);
                    standby_points.insert(point, *latest);
                    next = point + 1;
                    if retained_points.len() as u64 > SNAPSHOTS_MAX {
                        retained_points.pop_first();
                    }
                }
                is_finished |= position >= plan.goal().total();
                for (session, answer) in replies.drain(..) {
                    if *answer == ShardAnswer::NotReached {
                        let point = waiting.get(&session).copied();
                        let is_yet_to_come = point.is_some_and(|point| point >= next) && !is_finished;
                        assert!(
                            is_yet_to_come,
                            "shard {shard} wrongly reported point {point:?} as not reached yet"
                        );
                        continue;
                    }
                    let point = waiting.remove(&session).expect("every reply has a matching request");
                    let next_retained = retained_points.range(point + 1..).next().map(|(point, _)| *point);
                    let expected = match retained_points.get(&point) {
                        Some(version) => {
                            matches!(answer, ShardAnswer::Parameters { version: v, .. } if v == version)
                        }
                        None => {
                            *answer == ShardAnswer::NoSnapshot(next_retained) && (point < next || is_finished)
                        }
                    };
                    assert!(
                        expected,
                        "shard {shard} answered a request for point {point} with {answer:?}, but should \
                         have {retained_points:?}"
                    );
                    answers += 1;
                }
                let is_due =
                    |point: &u64| retained_points.contains_key(point) || *point < next || is_finished;
                let late = waiting.values().find(|point| is_due(point));
                assert_eq!(
                    late, None,
                    "shard {shard} keeps an observer waiting for a point that it could answer"
                );
                assert!(
                    waiting.len() < SNAPSHOT_WAITERS_MAX,
                    "shard {shard} lets {} observers wait",
                    waiting.len()
                );
            }
            _ => {}
        }
    }
    answers
}
