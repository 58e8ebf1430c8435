//! Describes the state of a run for the people and programs that watch it. `windlass top --json` writes it
//! under these names, so they are part of that format.

#![allow(missing_docs, missing_debug_implementations)]

use std::collections::BTreeMap;
use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use super::message::{ServerMeter, WaitReason};
use super::rows::TableStatus;
use super::study::SiteStatus;
use crate::ids::{
    Examples, Incarnation, Lineage, MembershipVersion, ServerId, ShardId, Step, Version, WorkerId,
};

/// The state of a run.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Status {
    pub phase: Phase,
    #[serde(rename = "term")]
    pub membership: MembershipVersion,
    /// Examples applied on shard 0.
    pub examples: Examples,
    /// Examples at which the training ends; 0 if it ends after rounds, or when its workers have done their part.
    pub examples_target: Examples,
    /// Federated rounds closed.
    pub rounds: u64,
    /// Federated rounds at which the training ends; 0 if it ends after examples.
    pub rounds_target: u64,
    /// Optimizer steps of shard 0.
    pub steps: u64,
    /// Pushes settled on shard 0.
    pub pushes: u64,
    /// Mean loss of the last pushes, if there were any.
    pub loss: Option<f32>,
    /// What the scripts of workers measure: the mean of their newest values, by name.
    #[serde(serialize_with = "by_name", deserialize_with = "from_names")]
    pub metrics: Vec<(String, f64)>,
    /// Microseconds since 1970 at which the first push was applied.
    pub first_applied_us: Option<u64>,
    pub meter: ServerMeter,
    /// Ordered by worker.
    pub workers: Vec<WorkerStatus>,
    /// The sites that have enrolled in a study, ordered by worker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteStatus>,
    /// The shards that have reported, ordered by number.
    pub shards: Vec<ShardStatus>,
    /// The embedding tables, summed over those shards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<TableStatus>,
    /// Requests that have waited for others for a second or more, ordered by shard and worker.
    pub blocked: Vec<BlockedPull>,
    pub checkpoints: CheckpointStatus,
    /// The servers of each shard, ordered by shard; empty if there are no standbys.
    #[serde(rename = "seats")]
    pub placement: Vec<ReplicaStatus>,
    /// Whether the run has failed by a worker's own fault, such as a loss that is not a number. It would fail
    /// again in the same way.
    pub repeats: bool,
    /// Which file of the run cannot be written and why, in a sentence; empty while all can.
    pub unwritten: String,
    /// What the run waits for, in a sentence; empty while it goes on.
    pub waiting: String,
    /// What is wrong and what to do, in sentences; empty if nothing is wrong.
    pub advice: Vec<String>,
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

/// The servers that have a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ReplicaStatus {
    pub shard: ShardId,
    pub primary: ServerId,
    pub standby: Option<ServerId>,
    /// Whether the standby is complete, so that nothing is lost with the primary.
    pub is_full: bool,
}

/// The state of a run's checkpoints.
#[derive(Clone, Debug, Default, PartialEq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct CheckpointStatus {
    /// How often the run has been restored.
    pub lineage: Lineage,
    /// Whether the last restore went on from the copies of servers, and lost nothing.
    pub is_kept: bool,
    /// The newest complete checkpoint.
    pub newest: Option<CompletedCheckpoint>,
    /// Checkpoints that were begun since the coordinator's process was started, and how many of them failed.
    pub begun: u64,
    pub failed: u64,
    /// Why the last checkpoint failed; empty if it did not.
    pub failure: String,
}

/// A checkpoint that is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct CompletedCheckpoint {
    pub number: u64,
    /// Microseconds since 1970.
    pub at_us: u64,
    /// Examples applied, and federated rounds closed.
    pub examples: Examples,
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

/// The state of a worker.
#[derive(Clone, Copy, Debug, PartialEq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct WorkerStatus {
    pub worker: WorkerId,
    pub state: WorkerState,
    pub incarnation: Incarnation,
    /// Whether steps and rounds wait for it.
    pub member: bool,
    /// Steps settled on shard 0.
    pub clock: Step,
    /// The step that it says it is at.
    pub step: Step,
    /// Microseconds since its last message; `None` if there was none.
    pub silent_us: Option<u64>,
    /// Mean staleness of its last pushes on shard 0.
    pub staleness: Option<f32>,
    /// Bytes that it says it has sent and received, by UDP payload.
    pub bytes_up: u64,
    pub bytes_down: u64,
    /// As in [`Traffic`]; `None` before its first heartbeat.
    pub round_trip_us: Option<u64>,
    pub packet_loss: Option<f32>,
    /// Clients that are assigned to it.
    pub clients: u32,
}

/// What a worker has measured on its connections to the servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct Traffic {
    /// The UDP payload that it has sent and received, in bytes.
    pub bytes_up: u64,
    pub bytes_down: u64,
    /// The longest smoothed round-trip time, in microseconds.
    pub round_trip_us: u64,
    /// The fraction of its packets that the worst connection has lost so far.
    pub packet_loss: f32,
}

/// The state of a shard, by its last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ShardStatus {
    pub shard: ShardId,
    pub version: Version,
    /// The first step that has not been applied.
    pub open: Step,
    /// Requests that wait for the shard.
    pub queue: u32,
    /// Pushes held for a step.
    pub held: u32,
    /// Pulls that wait for others.
    pub parked: u32,
    /// Memory of its values, optimizer state, held pushes and snapshots.
    pub bytes: u64,
    /// Microseconds since the report.
    pub silent_us: u64,
}

/// A pull that waits for others.
#[derive(Clone, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct BlockedPull {
    pub shard: ShardId,
    pub worker: WorkerId,
    /// The step that it asks values for.
    pub step: Step,
    /// What it waits for.
    pub wait: WaitReason,
    /// Microseconds since it was first seen waiting for this.
    pub since_us: u64,
}

/// The state of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkerState {
    /// It has not joined yet.
    Expected,
    /// It takes part.
    Active,
    /// Nothing has been heard of it for a lease.
    Silent,
    /// Its process has ended, or its connection is closed.
    Dead,
    /// It has finished, or has gone before the end of its own will.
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
