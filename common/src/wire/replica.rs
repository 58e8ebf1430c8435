//! Defines the entries of the replication log, and the descriptions of shard copies and their placement.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use std::collections::VecDeque;

use rkyv::{Archive, Deserialize, Serialize};

use super::message::{ClientTask, CohortEntry, Outcome, Push, ResumePoint, SettledPushRecord, ShardCommand};
use super::script::PublicationId;
use crate::ids::{Examples, Incarnation, MembershipVersion, ServerId, Stage, Step, Version, WorkerId};

/// An entry of the replication log, which records the primary's operations in order for the standby to
/// replay. Tensor data follows as the payload. The embedding tables of `FullCopy` and `Assign` are sent in
/// blocks before the entry.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum LogEntry {
    /// The complete state of the shard. The payload holds the parameters and optimizer state of each slice,
    /// then the parameters of the previous step if they are retained, the round's running sum if there is one,
    /// and the script's state.
    FullCopy(Box<ShardCopy>),
    /// A push that was being held when the full copy was taken. The payload is exactly as the worker encoded
    /// it.
    Held(LoggedPush),
    /// A held push that is in the running sum of the full copy. It has no payload.
    Folded(LoggedPush),
    /// A push was applied or held. The payload is exactly as the worker encoded it or, if `is_compensated` is
    /// set, the corrected gradient.
    Push { at_us: u64, logged: LoggedPush, is_compensated: bool },
    /// These pushes were applied as one step. The payload is their mean.
    Step { at_us: u64, pushes: Vec<LoggedPush>, payload_bytes: u64 },
    /// The shard received a command from the coordinator.
    Command { at_us: u64, command: ShardCommand },
    /// A publication replaced the parameters. The payload holds them, and then the script's state if there is a new
    /// one.
    Assign { publication: PublicationId, state: Option<StateSize>, payload_bytes: u64 },
    /// A digest of the shard's parameters, optimizer state and clocks.
    Digest { version: Version, digest: u64 },
    /// From this entry on, the primary exposes only state that the standby has confirmed.
    InSync,
}

impl LogEntry {
    /// The push of this entry, if the payload is exactly as its worker encoded it.
    pub fn encoded_push_mut(&mut self) -> Option<&mut Push> {
        match self {
            Self::Held(logged) | Self::Push { logged, is_compensated: false, .. } => Some(&mut logged.push),
            _ => None,
        }
    }

    /// The pushes in this entry.
    pub fn pushes(&self) -> &[LoggedPush] {
        match self {
            Self::Held(logged) | Self::Folded(logged) | Self::Push { logged, .. } => {
                std::slice::from_ref(logged)
            }
            Self::Step { pushes, .. } => pushes,
            _ => &[],
        }
    }

    /// The size of the script's state at the end of the payload, where it is padded to whole floats.
    pub fn state(&self) -> StateSize {
        match self {
            Self::FullCopy(copy) => copy.state,
            Self::Assign { state, .. } => state.unwrap_or_default(),
            _ => StateSize::default(),
        }
    }

    /// Bytes of payload that follow.
    pub fn payload_bytes(&self) -> u64 {
        match self {
            Self::FullCopy(copy) => copy.payload_bytes,
            Self::Push { logged, is_compensated: true, .. } => {
                let values = logged.push.parts.iter().map(|part| part.elements);
                values.fold(0, u64::saturating_add).saturating_mul(4)
            }
            Self::Held(logged) | Self::Push { logged, .. } => logged.push.payload_bytes,
            Self::Step { payload_bytes, .. } | Self::Assign { payload_bytes, .. } => *payload_bytes,
            Self::Folded(_) | Self::Command { .. } | Self::Digest { .. } | Self::InSync => 0,
        }
    }
}

/// The length of a script's state, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StateSize {
    /// The bytes on this shard.
    pub part: u64,
    /// The bytes on all shards combined.
    pub total: u64,
}

/// A push, with the incarnation of its worker and its membership version.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct LoggedPush {
    pub worker: WorkerId,
    /// The membership version under which the push's client was assigned.
    pub membership: MembershipVersion,
    pub incarnation: Incarnation,
    pub push: Push,
}

/// The state of a shard at one moment, excluding its tensor data.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct ShardCopy {
    /// The version of the shard's parameters.
    pub version: Version,
    /// The first step that has not been applied.
    pub open_step: Step,
    /// Examples applied.
    pub examples: Examples,
    /// Pushes settled.
    pub pushes: u64,
    /// When the parameters were last updated, in microseconds since 1970.
    pub updated_at_us: u64,
    /// Pushes that count on other shards and not on this one.
    pub partial: u64,
    /// Whether training has started. `concluded` is set once no further round will be opened.
    pub started: bool,
    /// Whether training has ended, so that no further round will be opened.
    pub concluded: bool,
    /// The latest version of the run's worker membership that the shard knows.
    pub membership: MembershipVersion,
    /// The clients selected for the open round, with their workers.
    pub tasks: Vec<ClientTask>,
    /// The pushes with which the coordinator closed the last step.
    pub last_cohort: Vec<CohortEntry>,
    /// The progress and recent push outcomes of each worker, including those that have left.
    pub workers: Vec<WorkerClock>,
    /// Push records that may not be in the run's event log yet.
    pub records: Vec<SettledPushRecord>,
    /// The number of optimizer updates applied to each slice.
    pub updates: Vec<u64>,
    /// Describes the parameters of the previous step, if they are retained.
    pub previous: Option<PreviousSnapshot>,
    /// Whether the open round has a running sum.
    pub has_running_sum: bool,
    /// The run's current stage, which is the period between two barriers.
    pub stage: Stage,
    /// The latest publication. `assignments` counts the versions that publications have produced.
    pub publication: PublicationId,
    /// The number of parameter versions that came from publications instead of optimizer steps.
    pub assignments: u64,
    /// The size of the training script's state, whose part on this shard ends the payload.
    pub state: StateSize,
    pub payload_bytes: u64,
}

/// The metadata of the previous step's parameters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct PreviousSnapshot {
    pub version: Version,
    pub step: Step,
    /// The number of examples applied up to this version.
    pub examples: Examples,
    /// The number of pushes settled before this version.
    pub pushes: u64,
    pub updated_at_us: u64,
}

/// A shard's record of one worker's progress.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct WorkerClock {
    pub worker: WorkerId,
    /// Whether the worker is currently a member. The outcomes of its pushes are retained even after it has
    /// left.
    pub is_member: bool,
    pub incarnation: Incarnation,
    /// The next push that the shard expects from the worker.
    pub next: ResumePoint,
    /// Steps settled: applied, late or void.
    pub clock: Step,
    /// Whether the worker has finished training, and will send no further pushes.
    pub is_done: bool,
    /// The outcomes of the worker's recent pushes, oldest first; `None` for a push that is still held.
    pub outcomes: VecDeque<Option<Outcome>>,
}

/// The servers that hold a shard: its primary and an optional standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Replicas {
    /// The server that workers push to and pull from.
    pub primary: ServerId,
    /// The server that replays the primary's operations.
    pub standby: Option<ServerId>,
}
