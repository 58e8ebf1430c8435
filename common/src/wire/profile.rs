//! Describes how a worker, shard or standby spends its time.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{ClientId, ShardId, Step, WorkerId};

/// The timing measurements of one worker, shard or standby. They never affect a run's decisions.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Profile {
    /// The worker, shard or standby that was measured.
    pub source: ProfileSource,
    /// The cumulative times since the worker's process or the shard's lineage started.
    pub total: ActivityTimes,
    /// The learning rate that the latest push specified, if any.
    pub rate: Option<f32>,
    /// The time since the last profile, by federated round.
    pub rounds: Vec<(Step, ActivityTimes)>,
    /// The latest spans in order, if a sample was requested. Each span is reported once.
    pub spans: Vec<Span>,
    /// The span that was in progress when the sample was taken.
    pub open: Option<Span>,
}

/// The worker, shard or standby that a profile describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProfileSource {
    Worker(WorkerId),
    Shard(ShardId),
    Standby(ShardId),
}

/// A category of time in a profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Activity {
    /// A worker receives parameters.
    Pull,
    /// A worker computes a gradient, or trains a client.
    Compute,
    /// A worker encodes its push.
    Encode,
    /// A worker sends a push. For a shard, this is the time from the first push of a round until the round
    /// closes.
    Push,
    /// A worker waits while a shard holds its request. For a shard, this is the time before the first push of
    /// a round arrives.
    Wait,
    /// A shard or standby processes a push, or applies its held pushes as one step.
    Update,
}

/// A time interval spent on one activity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct Span {
    pub activity: Activity,
    /// The start time in microseconds since 1970, by the clock of the node that recorded the span.
    pub start_us: u64,
    pub end_us: u64,
    pub step: Step,
    /// The worker and client whose push the span belongs to; `None` if the span covers the pushes of several
    /// workers, or no push.
    pub push: Option<(WorkerId, ClientId)>,
}

/// The microseconds spent on each activity, and the number of pushes sent or received in that time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ActivityTimes {
    /// The number of pushes that a worker sent, or that a shard or standby received.
    pub pushes: u64,
    pub pull_us: u64,
    pub compute_us: u64,
    pub encode_us: u64,
    /// A worker's time sending pushes, or a shard's time from a round's first push to its close.
    pub push_us: u64,
    /// A worker's time with its request held by a shard, or a shard's time before a round's first push.
    pub wait_us: u64,
    /// The time that a shard or standby spent processing and applying pushes.
    pub update_us: u64,
}

impl ActivityTimes {
    /// Returns the counter of microseconds for an activity.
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
