//! Records spans of time for a profile: the sums of all, and the newest ones in a ring buffer.
//!
//! The ring is always written. So a sample shows the same moment on every process, and has whole steps however
//! long these take. Nothing is allocated per step, and no span travels unless a sample is asked for.

use std::collections::VecDeque;

use crate::ids::Step;
use crate::wire::{Activity, ActivityTimes, Profile, ProfileSource, Span};

/// Spans in a sample of a worker: twelve steps.
pub const WORKER_SPANS_MAX: usize = 60;
/// Spans in a sample of a shard or standby, which has one for the push of each worker.
const SHARD_SPANS_MAX: usize = 256;
/// Rounds in one profile, which must fit into a message to the coordinator. Further ones are in its total alone.
const ROUNDS_MAX: usize = 4096;

/// The measurements of one worker, shard or standby.
#[derive(Debug)]
pub struct ProfileRecorder {
    profile: Profile,
    ring: VecDeque<Span>,
    has_rounds: bool,
}

impl ProfileRecorder {
    /// Has recorded nothing. `has_rounds` says that steps are federated rounds, each with sums of its own.
    pub fn new(source: ProfileSource, has_rounds: bool) -> Self {
        let (total, rate, rounds, spans, open) = Default::default();
        let profile = Profile { source, total, rate, rounds, spans, open };
        Self { profile, ring: VecDeque::with_capacity(spans_max(source)), has_rounds }
    }

    /// Adds a span.
    pub fn record(&mut self, span: Span) {
        self.add_time(span.step, span.activity, span.end_us.saturating_sub(span.start_us));
        if self.ring.len() == spans_max(self.profile.source) {
            self.ring.pop_front();
        }
        self.ring.push_back(span);
    }

    /// Adds microseconds to the sums alone.
    pub fn add_time(&mut self, step: Step, activity: Activity, duration_us: u64) {
        self.totals_mut(step).for_each(|times| *times.activity_us_mut(activity) += duration_us);
    }

    /// Counts a push, which may bring a learning rate.
    pub fn count_push(&mut self, step: Step, learning_rate: Option<f32>) {
        self.totals_mut(step).for_each(|times| times.pushes += 1);
        self.profile.rate = learning_rate;
    }

    /// Puts the newest spans into the next profile, with the one that has not ended yet.
    pub fn sample(&mut self, open: Option<Span>) {
        let spans = &mut self.profile.spans;
        spans.extend(self.ring.drain(..));
        spans.drain(..spans.len().saturating_sub(spans_max(self.profile.source)));
        self.profile.open = open;
    }

    /// The profile to report now.
    pub fn take_profile(&mut self) -> Profile {
        let next = Profile { rounds: Vec::new(), spans: Vec::new(), open: None, ..self.profile };
        std::mem::replace(&mut self.profile, next)
    }

    /// The sums that this step counts in.
    fn totals_mut(&mut self, step: Step) -> impl Iterator<Item = &mut ActivityTimes> {
        let Profile { total, rounds, .. } = &mut self.profile;
        let is_new = rounds.last().is_none_or(|(last, _)| *last != step);
        if self.has_rounds && is_new && rounds.len() < ROUNDS_MAX {
            rounds.push((step, ActivityTimes::default()));
        }
        let round = rounds.last_mut().filter(|(last, _)| *last == step);
        round.map(|(_, times)| times).into_iter().chain([total])
    }
}

/// Most spans in a sample.
pub fn spans_max(source: ProfileSource) -> usize {
    match source {
        ProfileSource::Worker(_) => WORKER_SPANS_MAX,
        ProfileSource::Shard(_) | ProfileSource::Standby(_) => SHARD_SPANS_MAX,
    }
}

/// Brings a profile up to date with a later one of the same source. It keeps the newest spans of both.
pub fn merge(profile: &mut Profile, mut later: Profile) {
    let retained = spans_max(later.source).saturating_sub(later.spans.len());
    later.spans.splice(..0, profile.spans.drain(profile.spans.len().saturating_sub(retained)..));
    *profile = later;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::WorkerId;

    fn compute(recorder: &mut ProfileRecorder, steps: std::ops::Range<u64>) {
        for step in steps {
            let (activity, start_us) = (Activity::Compute, step * 10);
            recorder.record(Span { activity, start_us, end_us: start_us + 7, step: Step(step), push: None });
        }
    }

    fn steps(profile: &Profile) -> Vec<u64> {
        profile.spans.iter().map(|span| span.step.0).collect()
    }

    #[test]
    fn sample_reports_latest_spans_once_and_total_includes_all() {
        let mut recorder = ProfileRecorder::new(ProfileSource::Worker(WorkerId(0)), false);
        compute(&mut recorder, 0..1000);
        let unsampled = recorder.take_profile();
        assert_eq!((unsampled.total.compute_us, unsampled.spans.len(), unsampled.rounds.len()), (7000, 0, 0));
        recorder.sample(None);
        let mut first = recorder.take_profile();
        assert_eq!(steps(&first), Vec::from_iter(940..1000));
        compute(&mut recorder, 1000..1002);
        recorder.sample(None);
        let second = recorder.take_profile();
        assert_eq!(steps(&second), [1000, 1001]);
        merge(&mut first, second);
        assert_eq!((steps(&first), first.total.compute_us), (Vec::from_iter(942..1002), 7014));
    }

    #[test]
    fn rounds_are_reported_once_and_within_their_limit() {
        let mut recorder = ProfileRecorder::new(ProfileSource::Worker(WorkerId(0)), true);
        compute(&mut recorder, 3..4);
        compute(&mut recorder, 3..10_000);
        let rounds = recorder.take_profile().rounds;
        assert_eq!(rounds[0], (Step(3), ActivityTimes { compute_us: 14, ..ActivityTimes::default() }));
        assert_eq!((rounds.len(), rounds[ROUNDS_MAX - 1].1.compute_us), (ROUNDS_MAX, 7));
        assert_eq!(recorder.take_profile().rounds, []);
    }
}
