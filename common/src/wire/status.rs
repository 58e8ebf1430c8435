//! Defines the status that observers of a run receive. `windlass top --json` writes these field names, so
//! they are part of its output format.

#![allow(missing_docs, missing_debug_implementations)]

use std::collections::BTreeMap;
use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use super::message::{ServerMeter, WaitReason};
use super::rows::TableStatus;
use super::study::{SiteStatus, Validation};
use crate::ids::{
    Examples, Incarnation, Lineage, MembershipVersion, ServerId, ShardId, Step, Version, WorkerId,
};

/// The state of a run.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Status {
    pub phase: Phase,
    /// The version of the run's worker membership.
    #[serde(rename = "term")]
    pub membership: MembershipVersion,
    /// Examples applied on shard 0.
    pub examples: Examples,
    /// The number of examples after which training ends; 0 if it ends after a number of rounds, or when the
    /// workers finish.
    pub examples_target: Examples,
    /// Federated rounds closed.
    pub rounds: u64,
    /// The number of federated rounds after which training ends; 0 if it ends after a number of examples.
    pub rounds_target: u64,
    /// Optimizer steps of shard 0.
    pub steps: u64,
    /// Pushes settled on shard 0.
    pub pushes: u64,
    /// Federated updates that have been rejected since the coordinator started.
    #[serde(default)]
    pub rejected_updates: u64,
    /// Mean loss of the last pushes, if there were any.
    pub loss: Option<f32>,
    /// The metrics from the workers' scripts, by name. Each is the mean of the workers' latest values.
    #[serde(serialize_with = "by_name", deserialize_with = "from_names")]
    pub metrics: Vec<(String, f64)>,
    /// Microseconds since 1970 at which the first push was applied.
    pub first_applied_us: Option<u64>,
    /// The server-side counters of network traffic and shard busy time.
    pub meter: ServerMeter,
    /// The status of each worker, ordered by id.
    pub workers: Vec<WorkerStatus>,
    /// The sites that have enrolled in a study, ordered by worker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteStatus>,
    /// The progress of a study; `None` for any other run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub study: Option<StudyProgress>,
    /// The shards that have reported, ordered by number.
    pub shards: Vec<ShardStatus>,
    /// The sizes of the embedding tables, summed over the shards that have reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<TableStatus>,
    /// Requests that have been blocked for at least a second, ordered by shard and worker.
    pub blocked: Vec<BlockedPull>,
    /// The newest checkpoint, and the counts of attempts, failures and recoveries.
    pub checkpoints: CheckpointStatus,
    /// The servers of each shard, ordered by shard; empty if there are no standbys.
    #[serde(rename = "seats")]
    pub placement: Vec<ReplicaStatus>,
    /// Whether the run failed because of an error in a worker itself, such as a NaN loss, which would recur
    /// after a restart.
    pub repeats: bool,
    /// A sentence explaining which file of the run cannot be written and why; empty if all files are
    /// writable.
    pub unwritten: String,
    /// A sentence explaining what the run is waiting for; empty while it is making progress.
    pub waiting: String,
    /// Sentences describing current problems and their remedies; empty if there are no problems.
    pub advice: Vec<String>,
}

/// The part of the status that only a study has.
#[derive(Clone, Debug, Default, PartialEq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct StudyProgress {
    /// The round in progress, counted from 1. Outside training, the number of closed rounds.
    pub round: u64,
    /// The estimated seconds until the last round closes. It is `None` until this server has closed a round,
    /// and while the study waits for sites.
    pub left_s: Option<f64>,
    /// The weighted mean for the latest model that a quorum has validated.
    pub validation: Option<Validation>,
    /// The sites that have stopped training before the study's end.
    pub out_of_epochs: Vec<WorkerId>,
}

impl Status {
    /// The round to show: a study's [current one](StudyProgress::round), or else the number of closed rounds.
    pub fn shown_round(&self) -> u64 {
        self.study.as_ref().map_or(self.rounds, |study| study.round)
    }

    /// Whether a worker is a site that has stopped training before its study's end.
    pub fn is_out_of_epochs(&self, worker: WorkerId) -> bool {
        self.study.as_ref().is_some_and(|study| study.out_of_epochs.contains(&worker))
    }
}

pub(super) fn by_name<S: serde::Serializer>(
    metrics: &[(String, f64)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(metrics.iter().map(|(name, value)| (name, value)))
}

pub(super) fn from_names<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<(String, f64)>, D::Error> {
    <BTreeMap<String, f64> as serde::Deserialize>::deserialize(deserializer).map(Vec::from_iter)
}

/// The servers that hold a shard, and the state of its replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ReplicaStatus {
    pub shard: ShardId,
    pub primary: ServerId,
    pub standby: Option<ServerId>,
    /// Whether the standby is fully in sync, so that no state is lost if the primary fails.
    pub is_full: bool,
}

/// The state of a run's checkpoints.
#[derive(Clone, Debug, Default, PartialEq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct CheckpointStatus {
    /// The number of times that the run has been restored.
    pub lineage: Lineage,
    /// Whether the last recovery resumed from the servers' copies of the shards, and therefore lost no
    /// progress.
    pub is_kept: bool,
    /// The newest complete checkpoint.
    pub newest: Option<CompletedCheckpoint>,
    /// The number of checkpoints begun since the coordinator's process started. `failed` counts those that
    /// failed.
    pub begun: u64,
    /// The number of checkpoints that have failed since the coordinator's process started.
    pub failed: u64,
    /// Why the last checkpoint failed; empty if it did not.
    pub failure: String,
}

/// The number, time and training progress of a completed checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct CompletedCheckpoint {
    pub number: u64,
    /// Microseconds since 1970.
    pub at_us: u64,
    /// The examples applied as of the checkpoint. `rounds` counts the federated rounds closed by then.
    pub examples: Examples,
    /// The number of federated rounds closed as of the checkpoint.
    pub rounds: u64,
}

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Waiting for the planned servers and workers.
    Gathering,
    Training,
    /// The last step is done and the result is being collected.
    Finishing,
    Done,
    Failed,
}

/// The state, progress and network statistics of a worker.
#[derive(Clone, Copy, Debug, PartialEq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct WorkerStatus {
    pub worker: WorkerId,
    pub state: WorkerState,
    pub incarnation: Incarnation,
    /// Whether steps and rounds wait for this worker.
    pub member: bool,
    /// Steps settled on shard 0.
    pub clock: Step,
    /// The current step, as reported by the worker.
    pub step: Step,
    /// Microseconds since the worker's last message; `None` if it has sent none.
    pub silent_us: Option<u64>,
    /// Mean staleness of the worker's recent pushes on shard 0.
    pub staleness: Option<f32>,
    /// The UDP payload bytes sent, as reported by the worker. `bytes_down` counts those received.
    pub bytes_up: u64,
    /// The UDP payload bytes received, as reported by the worker.
    pub bytes_down: u64,
    /// The round-trip time from [`Traffic`]. Like `packet_loss`, it is `None` before the worker's first
    /// heartbeat.
    pub round_trip_us: Option<u64>,
    /// The fraction of packets lost so far on the worker's worst connection.
    pub packet_loss: Option<f32>,
    /// The number of clients assigned to the worker.
    pub clients: u32,
}

/// The network statistics of a worker's connections to the servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct Traffic {
    /// The UDP payload bytes sent. `bytes_down` counts those received.
    pub bytes_up: u64,
    /// The UDP payload bytes that the worker has received.
    pub bytes_down: u64,
    /// The longest smoothed round-trip time, in microseconds.
    pub round_trip_us: u64,
    /// The fraction of packets lost so far on the worst connection.
    pub packet_loss: f32,
}

/// The state of a shard, as of its latest report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ShardStatus {
    pub shard: ShardId,
    /// The latest version of the shard's parameters.
    pub version: Version,
    /// The first step that has not been applied.
    pub open: Step,
    /// The number of requests queued for the shard.
    pub queue: u32,
    /// Pushes held for a step.
    pub held: u32,
    /// The number of pulls that cannot be answered yet.
    pub parked: u32,
    /// The memory used by parameters, optimizer state, held pushes and snapshots, in bytes.
    pub bytes: u64,
    /// Microseconds since the shard's latest report.
    pub silent_us: u64,
}

/// A pull that is waiting for other processes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct BlockedPull {
    pub shard: ShardId,
    pub worker: WorkerId,
    /// The step whose parameters were requested.
    pub step: Step,
    /// The reason why the pull is blocked.
    pub wait: WaitReason,
    /// Microseconds since the pull was first seen blocked for this reason.
    pub since_us: u64,
}

/// The lifecycle state of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkerState {
    /// The worker has not joined yet.
    Expected,
    /// The worker is participating in the run.
    Active,
    /// No message has arrived from the worker for a whole lease period.
    Silent,
    /// The worker's process has exited, or its connection is closed.
    Dead,
    /// The worker has finished, or has voluntarily left early.
    Left,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        serde::Serialize::serialize(self, f)
    }
}

impl fmt::Display for WorkerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        serde::Serialize::serialize(self, f)
    }
}
