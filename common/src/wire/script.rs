//! Defines the requests that a user's script sends to the coordinator: barriers, publications and posts.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

use super::message::WorkerReport;
use crate::ids::{Examples, Lineage, Stage, Step, WorkerId};
use crate::records::Milestone;

/// The maximum size of a script's state over all shards, in bytes.
pub const STATE_BYTES_MAX: u64 = 1 << 40;
/// The maximum number of posted keys that the coordinator stores per worker. A further key evicts the least
/// recently posted one.
pub const POST_KEYS_MAX: usize = 256;
/// The maximum length of a posted key, in bytes.
pub const POST_KEY_BYTES_MAX: usize = 4096;
/// The maximum length of a posted value, in bytes.
pub const POST_VALUE_BYTES_MAX: usize = 256 << 10;
/// The maximum total size in bytes of all workers' values for one key, which must fit into one header.
pub const POSTS_BYTES_MAX: usize = 24 << 20;

/// A worker's request to the coordinator.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ControlRequest {
    /// The worker has reached the end of this stage, and waits for the other workers. If the worker exits
    /// while idle, `report` is used in place of the report in `Leave`.
    Barrier { stage: Stage, report: WorkerReport },
    /// Replaces the parameters with this upload, which every shard has received. `counts` comes from the
    /// reply of shard 0, and `upload_us` is the duration of the upload.
    Publish { upload: u64, has_state: bool, counts: WorkCounts, upload_us: u64 },
    /// Stores the worker's latest value under a key, and asks for those of all workers.
    Post { key: String, value: Vec<u8> },
    /// The script of a process group has built its model. The run restarts with that model, which closes
    /// every connection, so the coordinator replies only if it rejects the request.
    DefineModel(Vec<ModelVariable>),
    /// The metrics of a round's global model, or of the final model, on `examples` of the worker's held-out
    /// examples. The worker waits for the reply, so the coordinator receives the metrics before the worker's
    /// update. Only a combiner has a [`coverage`](super::Validation::coverage).
    Validated { round: Option<u64>, examples: u64, metrics: Vec<(String, f64)>, coverage: Option<u32> },
    /// Logs a milestone. The worker waits for the reply, so the logged time precedes whatever it does next.
    Reached(Milestone),
    /// The worker has pushed the last step of this epoch, and asks whether the others have too. It repeats the
    /// request until they have. With `has_pulled`, it has pulled since then, and asks the same about that pull.
    EndEpoch { epoch: u64, has_pulled: bool },
    /// In a simulated run, asks whether the reply to the worker's background push has arrived by the end of its last step.
    HasReplyArrived,
}

/// Selects the data that a worker fetches from a shard.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Fetch {
    /// Whether to fetch the shard's parameters.
    pub parameters: bool,
    /// Whether to fetch the script's state. An averaging run retains the state only until training continues
    /// past its restart point.
    pub state: bool,
    /// The slices that are omitted if they are unchanged.
    pub constants: super::Constants,
    /// Whether each slice is rounded to the precision of its tensor, instead of being sent as f32.
    pub is_rounded: bool,
}

impl Fetch {
    /// The codec of a slice in the reply.
    pub fn codec_of(&self, part: super::PayloadSlice) -> super::Codec {
        part.codec(if self.is_rounded { super::Codec::Native } else { super::Codec::F32 })
    }
}

/// A tensor of [`ControlRequest::DefineModel`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ModelVariable {
    pub name: String,
    pub shape: Vec<u64>,
    /// Whether the tensor is a running statistic, which bypasses the servers' optimizer.
    pub is_statistic: bool,
    /// Whether the tensor is a frozen parameter, which gets no weight decay.
    pub is_frozen: bool,
    pub precision: crate::codec::Precision,
}

/// A one-way notification from a rank of a process group to the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum RankNotice {
    /// In an averaging run, the rank's optimizer has taken a step, which makes `steps` in total.
    Stepped { steps: Step, work: super::CallWork },
    /// The rank will make no further collective calls, but may still push.
    Exiting,
}

/// The coordinator's answer to a [`ControlRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ControlResponse {
    /// The barrier is passed, and the run is at this stage.
    BarrierPassed(StageInfo),
    /// Every shard has the published parameters.
    Published,
    /// The validation result or the milestone is recorded.
    Recorded,
    /// The latest value of each worker, by rank.
    Posts(Vec<Option<Vec<u8>>>),
    /// Whether the worker may begin its next epoch.
    EpochOver(bool),
    /// A simulated run has recorded the milestone at this time of its log.
    RecordedAt(u64),
    /// Whether that reply has arrived.
    ReplyArrived(bool),
}

/// The stage of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StageInfo {
    /// The number of the current stage, which advances when the workers pass a barrier.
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
    /// The number of event log records for this work.
    pub records: u64,
}

/// Identifies a publication (an upload that replaces the parameters) within a run. The initial parameters
/// have the default id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct PublicationId {
    /// The lineage (version history) in which the parameters were published.
    pub lineage: Lineage,
    pub number: u64,
}
