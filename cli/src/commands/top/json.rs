//! Serializes the status of a run in a stable JSON format.

use serde::Serialize;
use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::wire::Status;
use windlass_process::{OrExit, Outcome};

/// The version of the format. It increases when a field is removed or changes meaning, but not when one is added.
const FORMAT: u32 = 1;

#[derive(Serialize)]
struct Record<'a> {
    format: u32,
    run: &'a str,
    mode: &'static str,
    #[serde(flatten)]
    status: &'a Status,
}

/// The status as one JSON object, without a line break.
///
/// # Errors
/// If serialization fails, which no known status causes.
pub(super) fn line(status: &Status, plan: &Plan) -> Outcome<String> {
    serde_json::to_string(&Record { format: FORMAT, run: &plan.name, mode: plan.mode.name(), status })
        .or_fail(Exit::System, "could not serialize the status as JSON")
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::{Lineage, ServerId, ShardId, Step, WorkerId};
    use windlass_common::wire::{
        BlockedPull, CheckpointStatus, Phase, ReplicaStatus, WaitReason, WorkerState, WorkerStatus,
    };

    use super::super::tests::{blocked, plan, shard, status, worker};
    use super::*;

    #[test]
    fn json_output_matches_format_1() {
        let mut status = status(2);
        (status.workers[0].round_trip_us, status.workers[0].packet_loss) = (Some(80_000), Some(0.25));
        status.workers[1] = WorkerStatus { silent_us: None, staleness: None, ..worker(1, WorkerState::Dead) };
        status.shards = vec![shard(0)];
        status.blocked = vec![blocked(0, &[1], 4_000_000)];
        status.blocked.extend([
            BlockedPull { wait: WaitReason::Start, ..blocked(0, &[], 1) },
            BlockedPull { wait: WaitReason::Close { step: Step(4) }, ..blocked(0, &[], 1) },
            BlockedPull { wait: WaitReason::Cohort { step: Step(4) }, ..blocked(0, &[], 1) },
            BlockedPull {
                shard: ShardId(1),
                wait: WaitReason::Slowest { worker: WorkerId(1), clock: Step(2), needed: Step(3) },
                ..blocked(0, &[], 1)
            },
        ]);
        status.loss = Some(f32::NAN);
        status.advice = vec!["Worker 1 is dead.".into()];
        let (primary, standby) = (ServerId(0), Some(ServerId(1)));
        status.placement = vec![ReplicaStatus { shard: ShardId(1), primary, standby, is_full: true }];
        status.checkpoints = CheckpointStatus {
            lineage: Lineage(1),
            is_kept: false,
            newest: Some(crate::testing::kept(3, 200)),
            begun: 4,
            failed: 1,
            failure: "the disk is full".into(),
        };
        let line = line(&status, &plan(2)).unwrap();
        assert!(!line.contains('\n'));
        let found: serde_json::Value = serde_json::from_str(&line).unwrap();
        let expected = serde_json::json!({
            "format": 1, "run": "run", "mode": "sync", "phase": "training", "term": 1,
            "examples": 250, "examples_target": 2000, "rounds": 0, "rounds_target": 0, "steps": 2, "pushes": 2,
            "rejected_updates": 0, "loss": null, "metrics": {}, "first_applied_us": null,
            "meter": {"payload_up": 0, "payload_down": 0, "wire_up": 750, "wire_down": 250},
            "workers": [
                {"worker": 0, "state": "active", "incarnation": 1, "member": true, "clock": 4, "step": 5,
                 "silent_us": 400_000, "staleness": 0.5, "bytes_up": 2_500_000, "bytes_down": 1_000, "clients": 1,
                 "round_trip_us": 80_000, "packet_loss": 0.25},
                {"worker": 1, "state": "dead", "incarnation": 1, "member": true, "clock": 4, "step": 5,
                 "silent_us": null, "staleness": null, "bytes_up": 2_500_000, "bytes_down": 1_000, "clients": 1,
                 "round_trip_us": null, "packet_loss": null},
            ],
            "shards": [{"shard": 0, "version": 4, "open": 4, "queue": 0, "held": 1, "parked": 2, "bytes": 62_800,
                        "silent_us": 300_000}],
            "blocked": [
                {"shard": 0, "worker": 0, "step": 5, "wait": {"for": "pushes", "step": 4, "missing": [1]},
                 "since_us": 4_000_000},
                {"shard": 0, "worker": 0, "step": 5, "wait": {"for": "start"}, "since_us": 1},
                {"shard": 0, "worker": 0, "step": 5, "wait": {"for": "close", "step": 4}, "since_us": 1},
                {"shard": 0, "worker": 0, "step": 5, "wait": {"for": "cohort", "step": 4}, "since_us": 1},
                {"shard": 1, "worker": 0, "step": 5,
                 "wait": {"for": "slowest", "worker": 1, "clock": 2, "needed": 3}, "since_us": 1},
            ],
            "seats": [{"shard": 1, "primary": 0, "standby": 1, "is_full": true}],
            "checkpoints": {"lineage": 1, "is_kept": false, "newest": {"number": 3, "at_us": 5, "examples": 200, "rounds": 0}, "begun": 4,
                            "failed": 1, "failure": "the disk is full"},
            "repeats": false, "unwritten": "", "waiting": "", "advice": ["Worker 1 is dead."],
        });
        assert_eq!(found, expected);
    }

    #[test]
    fn phases_and_states_are_lowercase_words() {
        let phases = [Phase::Gathering, Phase::Training, Phase::Finishing, Phase::Done, Phase::Failed];
        assert_eq!(
            phases.map(|phase| phase.to_string()),
            ["gathering", "training", "finishing", "done", "failed"]
        );
        let states = [
            WorkerState::Expected,
            WorkerState::Active,
            WorkerState::Silent,
            WorkerState::Dead,
            WorkerState::Left,
        ];
        assert_eq!(states.map(|state| state.to_string()), ["expected", "active", "silent", "dead", "left"]);
    }
}
