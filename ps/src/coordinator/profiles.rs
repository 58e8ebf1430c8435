//! Gathers the profiles of workers and shards, for those who watch the run and for its last status.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use windlass_common::recorder::merge;
use windlass_common::wire::{Profile, ProfileSource, Status};

/// How long answers to a sample are waited for. Servers report five times a second.
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(300);

/// The content of [`STATUS_FILE`](crate::STATUS_FILE): the state in which a run has ended.
#[derive(Debug, Serialize, Deserialize)]
pub struct LastStatus {
    /// As observers were told it.
    pub status: Status,
    /// With the spans of the last steps.
    pub profiles: Vec<Profile>,
}

/// The newest profile of each source, with its newest spans.
#[derive(Debug, Default)]
pub(super) struct ProfileCollector {
    latest: BTreeMap<ProfileSource, Profile>,
    /// When the answers to the last sample go to those who watch.
    publish_at: Option<Instant>,
}

impl ProfileCollector {
    pub(super) fn add(&mut self, profile: Profile) {
        match self.latest.get_mut(&profile.source) {
            Some(known) => merge(known, profile),
            None => drop(self.latest.insert(profile.source, profile)),
        }
    }

    /// Notes that all were asked for a sample.
    pub(super) fn on_sample_requested(&mut self, now: Instant) {
        self.publish_at.get_or_insert(now + SAMPLE_TIMEOUT);
    }

    /// All profiles, once after each sample.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Vec<Profile>> {
        self.publish_at.take_if(|due| *due <= now).map(|_| self.all())
    }

    pub(super) fn all(&self) -> Vec<Profile> {
        self.latest.values().cloned().collect()
    }

    /// The learning rate that pushes bring, if they do.
    pub(super) fn learning_rate(&self) -> Option<f32> {
        self.latest.values().find_map(|profile| profile.rate)
    }
}
