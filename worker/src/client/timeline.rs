//! Divides a worker's time into profiling spans: pull, compute, encode, push and wait.
//!
//! All time outside the client counts as compute time. So does the time of a background exchange, until the
//! worker starts waiting for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::recorder::ProfileRecorder;
use windlass_common::records::StepTimeOverruns;
use windlass_common::wire::{Activity, Profile, ProfileSource, Span};
use windlass_process::unix_us;

use super::stamps::Stamps;

/// Records a worker's profiling spans, which its heartbeats report.
#[derive(Debug)]
pub struct Timeline(Mutex<TimelineState>, Arc<Stamps>);

/// The spans recorded so far and the worker's current activity, behind the lock of `Timeline`.
#[derive(Debug)]
struct TimelineState {
    /// Collects finished spans into the profiles that heartbeats report.
    recorder: ProfileRecorder,
    worker: WorkerId,
    /// The training step that new spans are attributed to.
    step: Step,
    /// The end of the last span. It is `None` until the first parameters arrive, to exclude the wait for the
    /// run to start.
    cursor: Option<Instant>,
    /// The time that the compute thread has spent encoding since `cursor`.
    encode_time: Duration,
    /// Whether the compute thread is computing, overlapping with an exchange, or waiting for one.
    thread: ThreadState,
    /// The overruns of the emulated step time since the last heartbeat.
    overruns: StepTimeOverruns,
}

/// The current activity of the compute thread.
#[derive(Clone, Copy, Debug)]
enum ThreadState {
    Computing,
    /// The thread is computing while an exchange runs in the background.
    Overlapping,
    WaitingSince(Instant),
}

/// The details of a finished exchange that are needed to record its spans.
pub(super) struct CompletedExchange {
    /// The client whose push the exchange carried, if any.
    pub(super) pushed: Option<ClientId>,
    /// How long the last shard to reply held the request, and when its parameters started to arrive.
    pub(super) held: Option<(Duration, Instant)>,
    /// The step that the worker computes next.
    pub(super) next_step: Step,
}

impl Timeline {
    pub(super) fn new(worker: WorkerId, has_rounds: bool, stamps: Arc<Stamps>) -> Self {
        let recorder = ProfileRecorder::new(ProfileSource::Worker(worker), has_rounds);
        let (step, cursor, encode_time, overruns) = Default::default();
        Self(
            Mutex::new(TimelineState {
                recorder,
                worker,
                step,
                cursor,
                encode_time,
                thread: ThreadState::Computing,
                overruns,
            }),
            stamps,
        )
    }

    /// The worker's place on the clock of a simulated run.
    pub fn stamps(&self) -> &Stamps {
        &self.1
    }

    /// Records that the next exchange runs in the background while the worker computes.
    pub fn start_overlap(&self) {
        self.0.lock().thread = ThreadState::Overlapping;
    }

    /// Records that the worker starts waiting for a background exchange. Does nothing if the exchange has
    /// already ended.
    pub fn end_overlap(&self, now: Instant) {
        if let thread @ ThreadState::Overlapping = &mut self.0.lock().thread {
            *thread = ThreadState::WaitingSince(now);
        }
    }

    /// Records that the worker has waited for a call of a process group, which ran on another thread.
    pub fn waited(&self, since: Instant, now: Instant) {
        self.record_interruption(since, now, Activity::Wait);
    }

    /// Records a lookup of rows in the middle of a step.
    pub(super) fn record_lookup(&self, since: Instant, now: Instant) {
        self.record_interruption(since, now, Activity::Pull);
    }

    fn record_interruption(&self, since: Instant, now: Instant, activity: Activity) {
        let inner = &mut *self.0.lock();
        inner.cursor.get_or_insert(now);
        inner.record_until(since, Activity::Compute, None);
        inner.record_until(now, activity, None);
    }

    /// Ends a step that had no exchange of its own.
    pub(super) fn record_step(&self, next: Step) {
        let inner = &mut *self.0.lock();
        inner.record_until(Instant::now(), Activity::Compute, None);
        inner.recorder.count_push(inner.step, None);
        inner.step = next;
    }

    /// Records the time spent encoding a push or a part of it.
    pub(super) fn record_encode(&self, elapsed: Duration) {
        let mut inner = self.0.lock();
        if let ThreadState::Computing = inner.thread {
            inner.encode_time += elapsed;
        }
    }

    /// Records that the worker starts waiting for an exchange, unless the exchange runs in the background.
    pub(super) fn begin_exchange(&self, now: Instant) {
        if let thread @ ThreadState::Computing = &mut self.0.lock().thread {
            *thread = ThreadState::WaitingSince(now);
        }
    }

    /// Records the spans from the end of the previous exchange to the end of this one.
    pub(super) fn end_exchange(
        &self,
        now: Instant,
        CompletedExchange { pushed, held, next_step }: CompletedExchange,
    ) {
        let inner = &mut *self.0.lock();
        let (held, answered) = held.unwrap_or((Duration::ZERO, now));
        let sent = if let ThreadState::WaitingSince(since) = inner.thread { since } else { now };
        let before = |end: Instant, time| end.checked_sub(time).unwrap_or(end);
        inner.cursor.get_or_insert(answered);
        inner.record_until(before(sent, inner.encode_time), Activity::Compute, pushed);
        inner.record_until(sent, Activity::Encode, pushed);
        if pushed.is_some() {
            inner.recorder.count_push(inner.step, None);
            inner.record_until(before(answered, held), Activity::Push, pushed);
        }
        inner.record_until(answered, Activity::Wait, pushed);
        (inner.step, inner.encode_time, inner.thread) = (next_step, Duration::ZERO, ThreadState::Computing);
        inner.record_until(now, Activity::Pull, None);
    }

    /// Puts the newest spans into the next profile.
    pub(super) fn sample(&self, now: Instant) {
        let inner = &mut *self.0.lock();
        let open = inner.cursor.map(|cursor| match inner.thread {
            ThreadState::WaitingSince(since) => inner.span(since, now, Activity::Wait, None),
            ThreadState::Computing | ThreadState::Overlapping => {
                inner.span(cursor, now, Activity::Compute, None)
            }
        });
        inner.recorder.sample(open);
    }

    /// Adds overruns of the emulated step time to the next heartbeat.
    pub(crate) fn add_overruns(&self, overruns: StepTimeOverruns) {
        self.0.lock().overruns += overruns;
    }

    /// Returns the overruns of the emulated step time since the last call.
    pub(super) fn take_overruns(&self) -> StepTimeOverruns {
        std::mem::take(&mut self.0.lock().overruns)
    }

    /// Takes the profile for the next heartbeat.
    pub(super) fn profile(&self) -> Profile {
        self.0.lock().recorder.take_profile()
    }
}

impl TimelineState {
    /// Records a span from the end of the previous span to `end`, unless it would be empty.
    fn record_until(&mut self, end: Instant, activity: Activity, client: Option<ClientId>) {
        let Some(start) = self.cursor.filter(|&cursor| cursor < end) else { return };
        self.recorder.record(self.span(start, end, activity, client));
        self.cursor = Some(end);
    }

    fn span(&self, start: Instant, end: Instant, activity: Activity, client: Option<ClientId>) -> Span {
        let push = client.map(|client| (self.worker, client));
        Span { activity, start_us: unix_us(start), end_us: unix_us(end), step: self.step, push }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats the spans of a worker whose first parameters arrive from 8 to 10 ms. Its push starts at 50 ms
    /// and is held from 60 to 90 ms, and the next parameters are complete at 100 ms.
    fn spans(before_push: impl Fn(&Timeline), waits_from: u64) -> String {
        let (timeline, zero, ms) =
            (Timeline::new(WorkerId(1), false, Arc::default()), Instant::now(), Duration::from_millis);
        timeline.begin_exchange(zero);
        timeline.end_exchange(
            zero + ms(10),
            CompletedExchange { pushed: None, held: Some((ms(7), zero + ms(8))), next_step: Step(4) },
        );
        before_push(&timeline);
        timeline.record_encode(ms(5));
        timeline.begin_exchange(zero + ms(50));
        timeline.end_overlap(zero + ms(waits_from));
        let (pushed, held) = (Some(ClientId(1)), Some((ms(30), zero + ms(90))));
        timeline.end_exchange(zero + ms(100), CompletedExchange { pushed, held, next_step: Step(5) });
        timeline.sample(zero + ms(103));
        let Profile { spans, open, .. } = timeline.profile();
        let format_span =
            |s: &Span| format!("{} {}: {}", s.activity, s.step.0, (s.end_us - s.start_us) / 1000);
        spans.iter().chain(&open).map(format_span).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn step_is_split_into_spans() {
        let expected =
            "pull 4: 2, compute 4: 35, encode 4: 5, push 4: 10, wait 4: 30, pull 5: 10, compute 5: 3";
        assert_eq!(spans(|_| (), 70), expected);
    }

    #[test]
    fn background_exchange_counts_only_while_awaited() {
        let expected = "pull 4: 2, compute 4: 60, wait 4: 20, pull 5: 10, compute 5: 3";
        assert_eq!(spans(Timeline::start_overlap, 70), expected);
    }
}
