//! Collects the timing profiles of workers and shards, for observers and for the run's final status.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use windlass_common::recorder::merge;
use windlass_common::wire::{Profile, ProfileSource, Status};

/// How long to wait for responses to a sample request. Servers report five times per second.
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(300);

/// The content of [`STATUS_FILE`](crate::STATUS_FILE): the state in which a run has ended.
#[derive(Debug, Serialize, Deserialize)]
pub struct LastStatus {
    /// The final status, as reported to observers.
    pub status: Status,
    /// The final profiles, including the spans of the last steps.
    pub profiles: Vec<Profile>,
}

/// The newest profile of each source, with its newest spans.
#[derive(Debug, Default)]
pub(super) struct ProfileCollector {
    /// The newest timing profile of each worker, shard and standby.
    latest: BTreeMap<ProfileSource, Profile>,
    /// When to send the responses to the latest sample request to observers.
    publish_at: Option<Instant>,
}

impl ProfileCollector {
    pub(super) fn add(&mut self, profile: Profile) {
        match self.latest.get_mut(&profile.source) {
            Some(known) => merge(known, profile),
            None => drop(self.latest.insert(profile.source, profile)),
        }
    }

    /// Schedules publication after a sample has been requested from all sources.
    pub(super) fn on_sample_requested(&mut self, now: Instant) {
        self.publish_at.get_or_insert(now + SAMPLE_TIMEOUT);
    }

    /// Returns all profiles once per sample request, after `SAMPLE_TIMEOUT` has elapsed.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Vec<Profile>> {
        self.publish_at.take_if(|due| *due <= now).map(|_| self.all())
    }

    pub(super) fn all(&self) -> Vec<Profile> {
        self.latest.values().cloned().collect()
    }

    /// Returns the learning rate that pushes specify, if any.
    pub(super) fn learning_rate(&self) -> Option<f32> {
        self.latest.values().find_map(|profile| profile.rate)
    }
}
