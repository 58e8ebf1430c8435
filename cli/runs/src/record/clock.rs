//! Measures how long a run has trained.

/// A clock that runs from when the workers are ready until training stops, and again after each recovery or resume.
/// Times are microseconds since 1970.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Clock {
    stretches: Vec<Stretch>,
}

/// A period of training without an interruption.
#[derive(Debug, Default, PartialEq)]
struct Stretch {
    /// When the servers started it.
    started_us: u64,
    /// When each worker of a script was ready.
    ready_us: Vec<u64>,
    first_step_us: Option<u64>,
    last_activity_us: u64,
}

impl Stretch {
    /// A worker that is ready only after the first step has joined a run in progress.
    fn begin_us(&self) -> u64 {
        let is_in_time = |&at_us: &u64| self.first_step_us.is_none_or(|first| at_us <= first);
        self.ready_us.iter().copied().filter(is_in_time).fold(self.started_us, u64::max)
    }
}

impl Clock {
    pub(super) fn start(&mut self, at_us: u64) {
        // The servers start again when a torchrun script defines its model, before any step.
        self.stretches.pop_if(|last| last.first_step_us.is_none());
        self.stretches.push(Stretch { started_us: at_us, last_activity_us: at_us, ..Stretch::default() });
    }

    pub(super) fn add_ready(&mut self, at_us: u64) {
        self.stretches.last_mut().into_iter().for_each(|last| last.ready_us.push(at_us));
    }

    /// Notes that the run was training at this time.
    pub(super) fn add_activity(&mut self, at_us: u64, is_step: bool) {
        if self.stretches.is_empty() {
            self.start(at_us);
        }
        let last = self.stretches.last_mut().expect("it has been started");
        last.last_activity_us = last.last_activity_us.max(at_us);
        last.first_step_us = last.first_step_us.or(is_step.then_some(at_us));
    }

    /// Forgets the time before a run has started over.
    pub(super) fn forget_before(&mut self, at_us: u64) {
        self.stretches.retain(|stretch| stretch.last_activity_us >= at_us);
    }

    /// Whether a step has been taken since the latest start.
    pub(super) fn has_stepped(&self) -> bool {
        self.stretches.last().is_some_and(|last| last.first_step_us.is_some())
    }

    /// Whether the run was resumed, or has recovered from a lost process.
    pub(crate) fn has_pauses(&self) -> bool {
        self.stretches.len() > 1
    }

    pub(super) fn started_us(&self) -> Option<u64> {
        self.stretches.first().map(Stretch::begin_us)
    }

    pub(super) fn last_activity_us(&self) -> u64 {
        self.stretches.last().map_or(0, |last| last.last_activity_us)
    }

    /// The seconds of training up to this time.
    pub(super) fn seconds(&self, at_us: u64) -> f64 {
        let Some((last, earlier)) = self.stretches.split_last() else { return 0.0 };
        let before = earlier.iter().map(|it| at_us.min(it.last_activity_us).saturating_sub(it.begin_us()));
        (before.sum::<u64>() + at_us.saturating_sub(last.begin_us())) as f64 / 1e6
    }
}
