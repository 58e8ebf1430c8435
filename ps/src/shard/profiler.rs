//! Records the time that a shard or its standby works on pushes and steps.

use std::sync::Arc;

use parking_lot::Mutex;
use windlass_common::ids::{ClientId, Step, WorkerId};
use windlass_common::recorder::Recorder;
use windlass_common::wire::{Activity, LogEntry, Order, Push, Span};
use windlass_ps_core::Time;
use windlass_ps_core::shard::{Event, Request, ScriptRequest, ScriptRequestKind};

/// Work that shows in a profile.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Profiled {
    Open(Step),
    Push { step: Step, of: (WorkerId, ClientId), rate: Option<f32> },
    Close(Step),
}

impl Profiled {
    /// What an event is for a shard, if it shows.
    pub(crate) fn event<B>(event: &Event<B>) -> Option<Self> {
        match event {
            Event::Request(Request { worker, push: Some((push, _)), .. }) => Some(Self::push(*worker, push)),
            Event::Script(ScriptRequest { from, kind: ScriptRequestKind::Chunk(chunk, _), .. }) => {
                let of = (from.worker, ClientId(from.worker.0));
                chunk.work.map(|_| Self::Push { step: chunk.step, of, rate: None })
            }
            Event::Order(Order::Open { step, .. }) => Some(Self::Open(*step)),
            Event::Order(Order::Close { step, .. }) => Some(Self::Close(*step)),
            _ => None,
        }
    }

    /// What an entry of the replication log is for a standby, if it shows.
    pub(crate) fn entry(entry: &LogEntry) -> Option<Self> {
        match entry {
            LogEntry::Push { logged, .. } => Some(Self::push(logged.worker, &logged.push)),
            LogEntry::Step { pushes, .. } => Some(Self::Close(pushes.first()?.push.step)),
            LogEntry::Order { order: Order::Close { step, .. }, .. } => Some(Self::Close(*step)),
            _ => None,
        }
    }

    fn push(worker: WorkerId, push: &Push) -> Self {
        Self::Push { step: push.step, of: (worker, push.client), rate: push.rate }
    }
}

/// Records the work of one shard or standby.
#[derive(Debug)]
pub(crate) struct Profiler {
    recorder: Arc<Mutex<Recorder>>,
    /// The open round, what the shard is idle for in it, and since when.
    idle: Option<(Step, Activity, Time)>,
}

impl Profiler {
    pub(crate) fn new(recorder: Arc<Mutex<Recorder>>) -> Self {
        Self { recorder, idle: None }
    }

    /// Records work that went on between two times.
    pub(crate) fn record(&mut self, work: Profiled, start: Time, end: Time) {
        let mut recorder = self.recorder.lock();
        let (step, push) = match work {
            Profiled::Open(step) => {
                // A round is opened again when its clients move to other workers.
                self.idle.get_or_insert((step, Activity::Wait, end));
                return;
            }
            Profiled::Push { step, of, rate } => {
                recorder.count_push(step, rate);
                (step, Some(of))
            }
            Profiled::Close(step) => (step, None),
        };
        if let Some((_, activity, since)) = self.idle.take_if(|(open, ..)| *open == step) {
            recorder.add(step, activity, start.0.saturating_sub(since.0));
            self.idle = push.map(|_| (step, Activity::Push, end));
        }
        recorder.record(Span { activity: Activity::Update, start_us: start.0, end_us: end.0, step, push });
    }
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::ShardId;
    use windlass_common::wire::{Source, Times};

    use super::*;

    #[test]
    fn a_round_is_waiting_collecting_and_aggregating() {
        let recorder = Arc::new(Mutex::new(Recorder::new(Source::Shard(ShardId(0)), true)));
        let mut profiler = Profiler::new(Arc::clone(&recorder));
        let push = |step| Profiled::Push { step: Step(step), of: Default::default(), rate: None };
        let (open, close) = (Profiled::Open(Step(5)), Profiled::Close(Step(5)));
        // The push for round 4 is late.
        for (work, start, end) in
            [(open, 0, 0), (push(4), 9, 9), (push(5), 40, 41), (push(5), 60, 61), (close, 62, 70)]
        {
            profiler.record(work, Time(start), Time(end));
        }
        let times = Times { pushes: 2, wait_us: 40, push_us: 20, update_us: 10, ..Times::default() };
        assert_eq!(recorder.lock().take().rounds.last(), Some(&(Step(5), times)));
    }
}
