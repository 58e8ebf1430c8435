//! Lists the entries of the replication log, and what a server says of its copies of shards.

// What the archive macros derive (archived twins, resolvers) cannot carry docs or Debug of its own.
#![allow(missing_docs, missing_debug_implementations)]

use std::collections::VecDeque;

use rkyv::{Archive, Deserialize, Serialize};

use super::message::{ClientTask, CohortEntry, Outcome, Push, ResumePoint, SettledPushRecord, ShardCommand};
use super::script::PublicationId;
use crate::ids::{Examples, Incarnation, MembershipVersion, ServerId, Stage, Step, Version, WorkerId};

/// An entry of the replication log: what happened on the primary, in order. The standby repeats it. Floats
/// follow as payload. The embedding tables of `FullCopy` and `Assign` are sent ahead of them, in blocks.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum LogEntry {
    /// The whole state of the shard. The payload has for each slice the values and the optimizer's vectors,
    /// then the values of the step before, if those are kept, and then the script's state.
    FullCopy(Box<ShardCopy>),
    /// A push that was held at that moment. The payload is the push's own, as the worker wrote it.
    Held(LoggedPush),
    /// A push was applied or held. The payload is the push's own, as the worker wrote it, or the corrected
    /// gradient if it `is_compensated`.
    Push { at_us: u64, logged: LoggedPush, is_compensated: bool },
    /// A step was made of these pushes. The payload is their mean.
    Step { at_us: u64, pushes: Vec<LoggedPush>, payload_bytes: u64 },
    /// The coordinator gave the shard an order.
    Order { at_us: u64, order: ShardCommand },
    /// A publication replaced the parameters. The payload holds them, and then the script's state if there is a new
    /// one.
    Assign { publication: PublicationId, state: Option<StateSize>, payload_bytes: u64 },
    /// The digest of the shard's values, optimizer state and clocks.
    Digest { version: Version, digest: u64 },
    /// From here on the primary shows nothing that the standby has not confirmed.
    InSync,
}

impl LogEntry {
    /// The push whose payload follows as its worker wrote it, if there is one.
    pub fn encoded_push_mut(&mut self) -> Option<&mut Push> {
        match self {
            Self::Held(logged) | Self::Push { logged, is_compensated: false, .. } => Some(&mut logged.push),
            _ => None,
        }
    }

    /// The pushes in this entry.
    pub fn pushes(&self) -> &[LoggedPush] {
        match self {
            Self::Held(logged) | Self::Push { logged, .. } => std::slice::from_ref(logged),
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
            Self::Order { .. } | Self::Digest { .. } | Self::InSync => 0,
        }
    }
}

/// The length of a script's state, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StateSize {
    /// On this shard.
    pub part: u64,
    /// On all shards.
    pub total: u64,
}

/// A push, with the incarnation of its worker and its membership version.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct LoggedPush {
    pub worker: WorkerId,
    pub membership: MembershipVersion,
    pub incarnation: Incarnation,
    pub push: Push,
}

/// The state of a shard at one moment, without its floats.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct ShardCopy {
    pub version: Version,
    /// The first step that has not been applied.
    pub open_step: Step,
    /// Examples applied.
    pub examples: Examples,
    /// Pushes settled.
    pub pushes: u64,
    /// When the values were made, in microseconds since 1970.
    pub updated_at_us: u64,
    /// Pushes that count on other shards and not on this one.
    pub partial: u64,
    /// Whether the training has begun, and whether no further round is opened.
    pub started: bool,
    pub concluded: bool,
    pub membership: MembershipVersion,
    /// The clients asked in the open round, with their workers.
    pub tasks: Vec<ClientTask>,
    /// The pushes with which the coordinator closed the last step.
    pub last_cohort: Vec<CohortEntry>,
    pub workers: Vec<WorkerClock>,
    /// Records that may not be in the log of the run yet.
    pub records: Vec<SettledPushRecord>,
    /// How often the optimizer has updated each slice.
    pub updates: Vec<u64>,
    /// The step and version of the values of the step before, if they are kept.
    pub previous: Option<PreviousSnapshot>,
    pub stage: Stage,
    /// The last publication, and how many of the versions are publications.
    pub publication: PublicationId,
    pub assignments: u64,
    pub state: StateSize,
    pub payload_bytes: u64,
}

/// The values of the step before, without their floats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct PreviousSnapshot {
    pub version: Version,
    pub step: Step,
    pub examples: Examples,
    pub pushes: u64,
    pub updated_at_us: u64,
}

/// The state of a worker on a shard.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct WorkerClock {
    pub worker: WorkerId,
    /// Whether it takes part now. The outcomes of its pushes are remembered even when it has left.
    pub is_member: bool,
    pub incarnation: Incarnation,
    /// The next push that is expected of it.
    pub next: ResumePoint,
    /// Steps settled: applied, late or void.
    pub clock: Step,
    /// Whether it has done its part, and makes no further push.
    pub is_done: bool,
    /// The outcomes of its last pushes, the newest last; `None` for one that is held.
    pub outcomes: VecDeque<Option<Outcome>>,
}

/// The replica placement of a shard: the servers that have it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Replicas {
    /// Workers push to this server, and pull from it.
    pub primary: ServerId,
    /// This server repeats what the primary does.
    pub standby: Option<ServerId>,
}
