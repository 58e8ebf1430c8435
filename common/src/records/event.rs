//! Defines the lines of `events.jsonl`: what happens to pushes, workers, rounds and checkpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::evaluation::null_as_nan;
use super::milestone::Milestone;
use crate::ids::{
    ClientId, Examples, Incarnation, Lineage, MembershipVersion, Sequence, ServerId, ShardId, Step, Version,
    WorkerId,
};
use crate::wire::{ActivityTimes, Outcome, ProfileSource, SettledPushRecord, Site, Validation};

/// The description in the [`Event::Membership`] of a site that stops training before its study ends.
pub const OUT_OF_EPOCHS: &str = "ran out of epochs";

/// A line of the event log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EventLine {
    /// Microseconds since 1970; for a push, by the clock of its shard's server.
    pub at_us: u64,
    /// What happened.
    #[serde(flatten)]
    pub event: Event,
}

impl EventLine {
    /// Parses a line of the log, or returns `None` if it is invalid.
    pub fn parse(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }
}

/// Something that happened in a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Event {
    /// All planned processes are ready, and training starts or resumes.
    Started,
    /// A push changed the parameters of a shard.
    Applied(PushRecord),
    /// A push arrived after its step was closed.
    Late(PushRecord),
    /// A push was discarded because its worker had moved on without it.
    Void(PushRecord),
    /// A push was rejected.
    Rejected(PushRecord),
    /// The coordinator or the client itself discarded an update. `why` is a human-readable reason.
    Rejection { worker: WorkerId, client: ClientId, step: Step, why: String },
    /// The sites that have enrolled in a study, logged whenever they change.
    Sites { sites: Vec<Site> },
    /// A site evaluated a global model.
    Validation {
        worker: WorkerId,
        #[serde(flatten)]
        validation: Validation,
    },
    /// The weighted mean over the `sites` that evaluated a global model before the next one replaced it.
    Validated {
        sites: u32,
        has_quorum: bool,
        #[serde(flatten)]
        mean: Validation,
    },
    /// A point of the training curves.
    Progress(CurvePoint),
    /// All shards have reached an evaluation point. The time is that of shard 0.
    #[serde(rename = "evaluation point")]
    EvaluationPoint(EvaluationPoint),
    /// The time that a worker or shard 0 spent on these federated rounds since its last such line.
    Times { source: ProfileSource, rounds: Vec<(Step, ActivityTimes)> },
    /// A worker joined, left or was lost. `what` is a human-readable description.
    Membership { worker: WorkerId, what: String },
    /// The script of a worker has reached a point that reports depend on.
    Milestone {
        worker: WorkerId,
        #[serde(flatten)]
        milestone: Milestone,
    },
    /// The servers' counters, which were read because a script may just have evaluated its model.
    Traffic(TrafficTotals),
    /// Metrics that the script of a worker logged, after `step` steps or rounds.
    Metrics {
        worker: WorkerId,
        step: Step,
        /// The examples of the local steps that the worker has taken since.
        #[serde(default, skip_serializing_if = "crate::text::is_default")]
        local_examples: u64,
        #[serde(deserialize_with = "null_as_nan")]
        metrics: BTreeMap<String, f64>,
    },
    /// The new set of workers, and the clients that are reassigned as a result.
    Term {
        #[serde(rename = "term")]
        membership: MembershipVersion,
        members: Vec<WorkerId>,
        incarnations: Vec<Incarnation>,
        moved_clients: Vec<ClientId>,
        moved_to: Vec<WorkerId>,
    },
    /// A step or round opens for these clients.
    Opened(RoundRecord),
    /// The clients of the open round are reassigned to these workers.
    Dealt(RoundRecord),
    /// A step or round closes with these pushes, in the order of their reduction.
    Closed(RoundRecord),
    /// A step or round closes without a push.
    Abandoned(RoundRecord),
    /// A client dropped out of a round, or of a step of its worker in modes without rounds.
    Dropped { step: Step, client: ClientId },
    /// A checkpoint is complete.
    Checkpoint { number: u64 },
    /// A checkpoint failed.
    #[serde(rename = "no checkpoint")]
    NoCheckpoint { number: u64, reason: String },
    /// The run enters this lineage. Earlier lines count only up to the checkpoint, which has been trained on
    /// `examples`. Earlier versions did not record those.
    Restored {
        lineage: Lineage,
        checkpoint: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        examples: Option<u64>,
    },
    /// The run enters this lineage and resumes from the servers' copies of the shards. All earlier lines count.
    #[serde(rename = "went on")]
    WentOn { lineage: Lineage, primaries: Vec<ServerId>, standbys: Vec<Option<ServerId>> },
    /// The standby of a shard is fully in sync.
    Replicated { shard: ShardId, server: ServerId },
    /// The lineage ends, and the run will resume from the servers' copies of the shards.
    Interrupted { reason: String },
    /// The lineage ends, and the run will resume from its last checkpoint.
    #[serde(rename = "rolled back")]
    RolledBack { reason: String },
    /// The run ended. The reason of a successful run is [`COMPLETED`](super::COMPLETED).
    Ended { reason: String },
    /// The coordinator's internal counters as of this line. Older lines about pushes may have been removed.
    Counted { counts: serde_json::Value },
}

/// The outcome of a push on one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PushRecord {
    /// The number of this record on its shard, from 1.
    pub number: u64,
    /// The shard.
    pub shard: ShardId,
    /// The worker that sent the push.
    pub worker: WorkerId,
    /// The incarnation of that worker.
    pub incarnation: Incarnation,
    /// The membership version under which the client was assigned.
    #[serde(rename = "term")]
    pub membership: MembershipVersion,
    /// The sequence number of the push among those of its worker.
    pub sequence: Sequence,
    /// The step that the push is for.
    pub step: Step,
    /// The version of the parameters that the push was computed on.
    pub base: Version,
    /// The version that the push produced, if it was applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<Version>,
    /// The staleness of the push, if it was applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub staleness: Option<u64>,
    /// The client whose data the push was computed on.
    pub client: ClientId,
    /// The weight of the push: the batch size, or the number of the client's examples.
    pub examples: u32,
    /// The number of examples processed for the push, counting repetitions.
    pub work: u64,
    /// The total number of examples applied on the shard, including this push.
    pub examples_applied: Examples,
    /// The mean loss; `None` in a file if it was not finite.
    pub loss: Option<f32>,
}

/// The clients of a step or round, and their workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundRecord {
    /// The step or round.
    pub step: Step,
    /// The clients.
    pub clients: Vec<ClientId>,
    /// The worker of each client.
    pub workers: Vec<WorkerId>,
}

/// A point of the training curves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CurvePoint {
    /// Optimizer steps of shard 0.
    pub steps: u64,
    /// Examples applied.
    pub examples: u64,
    /// Examples whose gradients were computed for late or void pushes.
    pub examples_wasted: u64,
    /// UDP payload in both directions.
    pub wire_bytes: u64,
    /// The part of that which the servers received. Earlier versions did not record it, and counted the bytes from 0
    /// whenever a server started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wire_bytes_up: Option<u64>,
    /// Mean loss of the pushes that were applied since the previous point.
    pub loss: Option<f64>,
    /// Mean staleness of the pushes that were applied since the previous point.
    pub staleness: Option<f64>,
    /// The learning rate of the servers.
    pub rate: Option<f32>,
}

/// The cumulative cost of a run at an evaluation point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvaluationPoint {
    /// The number of the point, as in [`Evaluation::point`](super::Evaluation::point).
    pub point: u64,
    /// Examples whose gradients were computed for late or void pushes.
    pub examples_wasted: u64,
    /// The traffic so far.
    #[serde(flatten)]
    pub traffic: TrafficTotals,
}

/// The bytes between workers and servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficTotals {
    /// Gradient bytes that servers received, after compression.
    pub payload_bytes_up: u64,
    /// Parameter bytes that servers sent, after compression.
    pub payload_bytes_down: u64,
    /// UDP payload bytes that servers received.
    pub wire_bytes_up: u64,
    /// UDP payload bytes that servers sent.
    pub wire_bytes_down: u64,
}

impl RoundRecord {
    /// The record of a step or round with these clients and their workers.
    pub fn new(step: Step, clients: impl Iterator<Item = (ClientId, WorkerId)>) -> Self {
        let (clients, workers) = clients.unzip();
        Self { step, clients, workers }
    }
}

impl EventLine {
    /// Converts a shard's record of a settled push into a line of the event log.
    pub fn from_push(shard: ShardId, record: &SettledPushRecord) -> Self {
        let &SettledPushRecord {
            number, at_us, membership, worker, incarnation, sequence, step, base, ..
        } = record;
        let &SettledPushRecord { client, examples, work, examples_applied, loss, outcome, .. } = record;
        let (event, version, staleness): (fn(PushRecord) -> Event, _, _) = match outcome {
            Outcome::Applied { version, staleness } => (Event::Applied, Some(version), Some(staleness)),
            Outcome::Late { .. } => (Event::Late, None, None),
            Outcome::Void => (Event::Void, None, None),
            Outcome::Rejected => (Event::Rejected, None, None),
        };
        let event = event(PushRecord {
            number,
            shard,
            worker,
            incarnation,
            membership,
            sequence,
            step,
            base,
            version,
            staleness,
            client,
            examples,
            work,
            examples_applied,
            loss: Some(loss),
        });
        Self { at_us, event }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logged_nan_does_not_make_the_log_unreadable() {
        let metrics = [("loss".to_owned(), f64::NAN)].into();
        let event = Event::Metrics { worker: WorkerId(1), step: Step(2), local_examples: 0, metrics };
        let text = serde_json::to_string(&EventLine { at_us: 3, event }).unwrap();
        assert_eq!(text, r#"{"at_us":3,"event":"metrics","worker":1,"step":2,"metrics":{"loss":null}}"#);
        let EventLine { event, .. } = serde_json::from_str(&text).unwrap();
        assert!(matches!(event, Event::Metrics { metrics, .. } if metrics["loss"].is_nan()));
    }
}
