//! Describes what the time of a worker, shard or standby goes into.

// What the archive macros derive (archived twins, resolvers) cannot carry docs or Debug of its own.
#![allow(missing_docs, missing_debug_implementations)]

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{ClientId, ShardId, Step, WorkerId};

/// The measurements of one worker, shard or standby. No decision of a run depends on them.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Profile {
    pub source: ProfileSource,
    /// All time since a worker's process began, or a shard's lineage.
    pub total: ActivityTimes,
    /// The learning rate of the last push that brought one of its own.
    pub rate: Option<f32>,
    /// The time since the last profile, by federated round.
    pub rounds: Vec<(Step, ActivityTimes)>,
    /// Its newest spans, in order, if a sample was asked for. Each is reported once.
    pub spans: Vec<Span>,
    /// What it was in the middle of at that sample.
    pub open: Option<Span>,
}

/// Whose time it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProfileSource {
    Worker(WorkerId),
    Shard(ShardId),
    Standby(ShardId),
}

/// What time goes into.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Activity {
    /// Values arrive at a worker.
    Pull,
    /// A worker computes a gradient, or trains a client.
    Compute,
    /// A worker writes its push in the codec.
    Encode,
    /// A push travels. For a shard: from the first push of a round to the round's close.
    Push,
    /// A shard holds a worker's request. For a shard: no push of the round has come yet.
    Wait,
    /// A shard or standby takes in a push, or makes a step of those that it holds.
    Update,
}

/// A stretch of time with one activity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Span {
    pub activity: Activity,
    /// Microseconds since 1970, by the clock of its own machine.
    pub start_us: u64,
    pub end_us: u64,
    pub step: Step,
    /// Whose push it is for; `None` if for that of several workers, or for none.
    pub push: Option<(WorkerId, ClientId)>,
}

/// Microseconds by activity, and the pushes made or taken in meanwhile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ActivityTimes {
    pub pushes: u64,
    pub pull_us: u64,
    pub compute_us: u64,
    pub encode_us: u64,
    pub push_us: u64,
    pub wait_us: u64,
    pub update_us: u64,
}

impl ActivityTimes {
    /// The microseconds of an activity.
    pub fn activity_us_mut(&mut self, activity: Activity) -> &mut u64 {
        match activity {
            Activity::Pull => &mut self.pull_us,
            Activity::Compute => &mut self.compute_us,
            Activity::Encode => &mut self.encode_us,
            Activity::Push => &mut self.push_us,
            Activity::Wait => &mut self.wait_us,
            Activity::Update => &mut self.update_us,
        }
    }
}

impl fmt::Display for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        serde::Serialize::serialize(self, f)
    }
}
