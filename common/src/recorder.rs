//! Records the time spans of a worker, shard or standby for profiling.
//!
//! A `ProfileRecorder` accumulates the total time per activity, and stores the latest spans in a ring buffer.
//! The ring is written continuously, so a sample covers the same moment on every process and contains whole
//! steps, however long they take. Nothing is allocated per step, and spans are sent only when a sample is
//! requested.

use std::collections::VecDeque;

use crate::ids::Step;
use crate::wire::{Activity, ActivityTimes, Profile, ProfileSource, Span};

/// The maximum number of spans in a worker's sample, which is enough for twelve steps.
pub const WORKER_SPANS_MAX: usize = 60;
/// The maximum number of spans in a sample of a shard or standby, which records one span for each worker's
/// push.
const SHARD_SPANS_MAX: usize = 256;
/// The maximum number of rounds in one profile, which must fit into a message to the coordinator. Further
/// rounds count only toward the total.
const ROUNDS_MAX: usize = 4096;

/// Collects the timing profile of one worker, shard or standby.
#[derive(Debug)]
pub struct ProfileRecorder {
    /// The totals and sampled spans that `take_profile` will return next.
    profile: Profile,
    /// The latest spans that have not been sampled yet, oldest first.
    ring: VecDeque<Span>,
    /// Whether steps are federated rounds, each of which gets separate totals.
    has_rounds: bool,
}

impl ProfileRecorder {
    /// Creates an empty recorder. If `has_rounds` is set, steps are federated rounds, and each gets separate
    /// totals.
    pub fn new(source: ProfileSource, has_rounds: bool) -> Self {
        let (total, rate, rounds, spans, open) = Default::default();
        let profile = Profile { source, total, rate, rounds, spans, open };
        Self { profile, ring: VecDeque::with_capacity(spans_max(source)), has_rounds }
    }

    /// Adds a span to the totals and to the ring buffer.
    pub fn record(&mut self, span: Span) {
        self.add_time(span.step, span.activity, span.end_us.saturating_sub(span.start_us));
        if self.ring.len() == spans_max(self.profile.source) {
            self.ring.pop_front();
        }
        self.ring.push_back(span);
    }

    /// Adds a duration to the totals without recording a span.
    pub fn add_time(&mut self, step: Step, activity: Activity, duration_us: u64) {
        self.totals_mut(step).for_each(|times| *times.activity_us_mut(activity) += duration_us);
    }

    /// Counts a push, and records the learning rate that it specifies, if any.
    pub fn count_push(&mut self, step: Step, learning_rate: Option<f32>) {
        self.totals_mut(step).for_each(|times| times.pushes += 1);
        self.profile.rate = learning_rate;
    }

    /// Moves the latest spans into the next profile, together with `open`, the span that is still in
    /// progress.
    pub fn sample(&mut self, open: Option<Span>) {
        let spans = &mut self.profile.spans;
        spans.extend(self.ring.drain(..));
        spans.drain(..spans.len().saturating_sub(spans_max(self.profile.source)));
        self.profile.open = open;
    }

    /// Returns the profile to report, and clears the rounds and spans. The total keeps accumulating.
    pub fn take_profile(&mut self) -> Profile {
        let next = Profile { rounds: Vec::new(), spans: Vec::new(), open: None, ..self.profile };
        std::mem::replace(&mut self.profile, next)
    }

    /// The totals that a step counts toward: those of its round, if recorded, and the overall ones.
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

/// The maximum number of spans in a sample from this source.
pub fn spans_max(source: ProfileSource) -> usize {
    match source {
        ProfileSource::Worker(_) => WORKER_SPANS_MAX,
        ProfileSource::Shard(_) | ProfileSource::Standby(_) => SHARD_SPANS_MAX,
    }
}

/// Updates a profile with a later one from the same source, retaining the latest spans of the two.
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
