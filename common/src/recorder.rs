//! Records spans of time for a profile: the sums of all, and the newest ones in a ring buffer.
//!
//! The ring is always written. So a sample shows the same moment on every process, and has whole steps however
//! long these take. Nothing is allocated per step, and no span travels unless a sample is asked for.

use std::collections::VecDeque;

use crate::ids::Step;
use crate::wire::{Activity, Profile, Source, Span, Times};

/// Spans in a sample of a worker: twelve steps.
pub const WORKER_SPANS: usize = 60;
/// Spans in a sample of a shard or standby, which has one for the push of each worker.
const SHARD_SPANS: usize = 256;
/// Rounds in one profile, which must fit into a message to the coordinator. Further ones are in its total alone.
const ROUNDS_MAX: usize = 4096;

/// The measurements of one worker, shard or standby.
#[derive(Debug)]
pub struct Recorder {
    profile: Profile,
    ring: VecDeque<Span>,
    has_rounds: bool,
}

impl Recorder {
    /// Has recorded nothing. `has_rounds` says that steps are federated rounds, each with sums of its own.
    pub fn new(source: Source, has_rounds: bool) -> Self {
        let (total, rate, rounds, spans, open) = Default::default();
        let profile = Profile { source, total, rate, rounds, spans, open };
        Self { profile, ring: VecDeque::with_capacity(spans_max(source)), has_rounds }
    }

    /// Adds a span.
    pub fn record(&mut self, span: Span) {
        self.add(span.step, span.activity, span.end_us.saturating_sub(span.start_us));
        if self.ring.len() == spans_max(self.profile.source) {
            self.ring.pop_front();
        }
        self.ring.push_back(span);
    }

    /// Adds microseconds to the sums alone.
    pub fn add(&mut self, step: Step, activity: Activity, us: u64) {
        self.sums(step).for_each(|times| *times.of_mut(activity) += us);
    }

    /// Counts a push, which may bring a learning rate.
    pub fn count_push(&mut self, step: Step, rate: Option<f32>) {
        self.sums(step).for_each(|times| times.pushes += 1);
        self.profile.rate = rate;
    }

    /// Puts the newest spans into the next profile, with the one that has not ended yet.
    pub fn sample(&mut self, open: Option<Span>) {
        let spans = &mut self.profile.spans;
        spans.extend(self.ring.drain(..));
        spans.drain(..spans.len().saturating_sub(spans_max(self.profile.source)));
        self.profile.open = open;
    }

    /// The profile to report now.
    pub fn take(&mut self) -> Profile {
        let next = Profile { rounds: Vec::new(), spans: Vec::new(), open: None, ..self.profile };
        std::mem::replace(&mut self.profile, next)
    }

    /// The sums that this step counts in.
    fn sums(&mut self, step: Step) -> impl Iterator<Item = &mut Times> {
        let Profile { total, rounds, .. } = &mut self.profile;
        let is_new = rounds.last().is_none_or(|(last, _)| *last != step);
        if self.has_rounds && is_new && rounds.len() < ROUNDS_MAX {
            rounds.push((step, Times::default()));
        }
        let round = rounds.last_mut().filter(|(last, _)| *last == step);
        round.map(|(_, times)| times).into_iter().chain([total])
    }
}

/// Most spans in a sample.
pub fn spans_max(source: Source) -> usize {
    match source {
        Source::Worker(_) => WORKER_SPANS,
        Source::Shard(_) | Source::Standby(_) => SHARD_SPANS,
    }
}

/// Brings a profile up to date with a later one of the same source. It keeps the newest spans of both.
pub fn merge(profile: &mut Profile, mut later: Profile) {
    let kept = spans_max(later.source).saturating_sub(later.spans.len());
    later.spans.splice(..0, profile.spans.drain(profile.spans.len().saturating_sub(kept)..));
    *profile = later;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::WorkerId;

    fn compute(recorder: &mut Recorder, steps: std::ops::Range<u64>) {
        for step in steps {
            let (activity, start_us) = (Activity::Compute, step * 10);
            recorder.record(Span { activity, start_us, end_us: start_us + 7, step: Step(step), push: None });
        }
    }

    fn steps(profile: &Profile) -> Vec<u64> {
        profile.spans.iter().map(|span| span.step.0).collect()
    }

    #[test]
    fn a_sample_has_the_newest_spans_once_and_the_total_has_all() {
        let mut recorder = Recorder::new(Source::Worker(WorkerId(0)), false);
        compute(&mut recorder, 0..1000);
        let unasked = recorder.take();
        assert_eq!((unasked.total.compute_us, unasked.spans.len(), unasked.rounds.len()), (7000, 0, 0));
        recorder.sample(None);
        let mut first = recorder.take();
        assert_eq!(steps(&first), Vec::from_iter(940..1000));
        compute(&mut recorder, 1000..1002);
        recorder.sample(None);
        let second = recorder.take();
        assert_eq!(steps(&second), [1000, 1001]);
        merge(&mut first, second);
        assert_eq!((steps(&first), first.total.compute_us), (Vec::from_iter(942..1002), 7014));
    }

    #[test]
    fn rounds_are_reported_once_and_within_their_limit() {
        let mut recorder = Recorder::new(Source::Worker(WorkerId(0)), true);
        compute(&mut recorder, 3..4);
        compute(&mut recorder, 3..10_000);
        let rounds = recorder.take().rounds;
        assert_eq!(rounds[0], (Step(3), Times { compute_us: 14, ..Times::default() }));
        assert_eq!((rounds.len(), rounds[ROUNDS_MAX - 1].1.compute_us), (ROUNDS_MAX, 7));
        assert_eq!(recorder.take().rounds, []);
    }
}
