//! Lists what a user's script asks of the coordinator: barriers, publications and posts.

// What the archive macros derive (archived twins, resolvers) cannot carry docs or Debug of its own.
#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use super::message::WorkerReport;
use crate::ids::{Examples, Lineage, Stage, Step, WorkerId};

/// Most bytes of a script's state, over all shards.
pub const STATE_BYTES_MAX: u64 = 1 << 40;
/// Most keys that the coordinator stores per worker. One more evicts the key that was posted longest ago.
pub const POST_KEYS_MAX: usize = 256;
/// Longest key of a post, in bytes.
pub const POST_KEY_BYTES_MAX: usize = 4096;
/// Longest value of a post, in bytes.
pub const POST_VALUE_BYTES_MAX: usize = 256 << 10;
/// Most bytes of all workers' values under one key, which have to fit into one header.
pub const POSTS_BYTES_MAX: usize = 24 << 20;

/// A worker's request to the coordinator.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ControlRequest {
    /// The worker has reached the end of this stage, and waits for the others. The report stands in for that of
    /// `Leave` if the worker exits while it is idle.
    Barrier { stage: Stage, report: WorkerReport },
    /// Every shard has the upload with this number, which is to replace the parameters. `counts` is what shard 0
    /// answered, and `upload_us` is how long the upload took.
    Publish { upload: u64, has_state: bool, counts: WorkCounts, upload_us: u64 },
    /// Stores the worker's latest value under a key, and asks for those of all workers.
    Post { key: String, value: Vec<u8> },
    /// The script of a process group has built its model. The run starts again with it, which closes every
    /// connection, so only a rejection is answered.
    DefineModel(Vec<ModelVariable>),
    /// The metrics of the global model of a round, or of the final one, on this many of the worker's held-out
    /// examples. The worker waits for the answer, so the coordinator has them before the worker's update.
    Validated { round: Option<u64>, examples: u64, metrics: Vec<(String, f64)> },
}

/// What a worker fetches from a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Fetch {
    pub parameters: bool,
    /// The script's state. An averaging run has it only until training continues past its restart point.
    pub state: bool,
}

/// A tensor of [`ControlRequest::DefineModel`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ModelVariable {
    pub name: String,
    pub shape: Vec<u64>,
    /// Whether it is a running statistic, which bypasses the servers' optimizer.
    pub is_statistic: bool,
}

/// What a rank of a process group tells the coordinator, without waiting for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum RankNotice {
    /// Its optimizer has stepped, in an averaging run.
    Stepped(super::CallWork),
    /// It makes no further collective call, but may still push.
    Exiting,
}

/// The coordinator's answer to a [`ControlRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ControlResponse {
    /// The barrier is passed, and the run is at this stage.
    BarrierPassed(StageInfo),
    /// Every shard has the published parameters.
    Published,
    /// The validation result is recorded.
    Recorded,
    /// The latest value of each worker, by rank.
    Posts(Vec<Option<Vec<u8>>>),
}

/// The stage of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StageInfo {
    pub stage: Stage,
    /// The members of the world group in this stage.
    pub world: Vec<WorkerId>,
    /// Whether an observer has asked the workers to stop training.
    pub is_stopping: bool,
}

/// The work that an averaging run has counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WorkCounts {
    pub steps: Step,
    pub examples: Examples,
    /// The records of that work in the event log.
    pub records: u64,
}

/// Identifies a publication among all those of a run. The parameters that a run starts with have the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct PublicationId {
    pub lineage: Lineage,
    pub number: u64,
}
