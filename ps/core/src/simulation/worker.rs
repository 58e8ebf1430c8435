//! Decides when a simulated worker sends each request, from its step times and the replies that it has waited for.

use windlass_common::ids::{Step, WorkerId};
use windlass_common::plan::{Heterogeneity, Mode, Plan};
use windlass_common::wire::{RequestTiming, WorkerReport};

use super::{Request, RequestKind};

/// The part of a step that precedes its backward pass is one in this many.
const FORWARD_DIVISOR: u64 = 3;

/// One worker's time, in microseconds since the start of the run.
#[derive(Clone, Debug)]
pub(super) struct WorkerTime {
    id: WorkerId,
    speeds: Heterogeneity,
    seed: u64,
    workers: u32,
    /// Whether a pull is taken to be followed by a step, so that the workers can really compute at the same time.
    expects_step: bool,
    steps: u32,
    /// When the worker has finished those steps, and its waits so far.
    free_at: u64,
    /// The worker sends no further request before this time.
    pub(super) earliest: u64,
    /// The part of the next step that precedes any request, even one that the worker really makes before that step.
    lead_us: u64,
    /// The duration of the latest step's backward pass.
    backward_us: u64,
    /// The bytes of the calls that this backward pass has started so far, and those of the previous pass.
    backward_bytes: (u64, u64),
    /// When the reply to the latest background push has arrived.
    background_reply_at: u64,
    pub(super) first_step_at: Option<u64>,
    /// The times up to the reply that has followed the latest step, and the waits since then.
    report: WorkerReport,
    later_waits: Waits,
}

#[derive(Clone, Copy, Debug, Default)]
struct Waits {
    total_us: u64,
    /// The part that was spent waiting for other workers.
    held_us: u64,
}

/// The times of a request that has been scheduled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Departure {
    pub(super) at: u64,
    /// When the last byte of its payload is computed.
    pub(super) computed_at: u64,
    follows_step: bool,
}

impl WorkerTime {
    pub(super) fn new(plan: &Plan, id: WorkerId) -> Self {
        let moves_together = matches!(plan.mode, Mode::Sync { .. } | Mode::Fedavg(_));
        Self {
            id,
            speeds: plan.heterogeneity,
            seed: plan.seed,
            workers: plan.cluster.workers,
            // A lookup at the end of its step would get newer rows than a real one.
            expects_step: !moves_together && !plan.has_tables(),
            steps: 0,
            free_at: 0,
            earliest: 0,
            lead_us: 0,
            backward_us: 0,
            backward_bytes: (0, 0),
            background_reply_at: 0,
            first_step_at: None,
            report: WorkerReport::default(),
            later_waits: Waits::default(),
        }
    }

    /// Lets the worker compute the steps that precede a request.
    pub(super) fn send(&mut self, request: &Request) -> Departure {
        let (timing, follows_step) = (request.stamp.timing, request.stamp.steps > self.steps);
        while self.steps < request.stamp.steps {
            self.compute_step();
        }
        let early_us = match timing {
            RequestTiming::Streamed if follows_step => self.backward_us,
            RequestTiming::InBackward => {
                let (sent, total) = &mut self.backward_bytes;
                *sent += request.bytes;
                let unsent_fraction = total.saturating_sub(*sent) as f64 / (*total).max(1) as f64;
                (self.backward_us as f64 * unsent_fraction) as u64
            }
            _ => 0,
        };
        let at = self.earliest.max(self.free_at - early_us);
        self.earliest = at;
        Departure {
            at,
            computed_at: if timing == RequestTiming::Streamed { self.free_at } else { at },
            follows_step,
        }
    }

    /// Ends a request, which the servers have held for `held_us`.
    pub(super) fn receive(&mut self, now: u64, request: &Request, departure: Departure, held_us: u64) {
        let timing = request.stamp.timing;
        let resumes_at = match timing {
            RequestTiming::Peek => 0,
            RequestTiming::Background => {
                self.background_reply_at = now;
                departure.at
            }
            _ => now.saturating_sub(self.lead_us),
        };
        let waited_us = resumes_at.saturating_sub(self.free_at);
        self.free_at += waited_us;
        self.later_waits.total_us += waited_us;
        self.later_waits.held_us += held_us.min(waited_us);
        if departure.follows_step {
            let Waits { total_us, held_us } = std::mem::take(&mut self.later_waits);
            self.report.exchange_us += total_us;
            self.report.held_us += held_us;
        }
        if self.expects_step && request.kind == RequestKind::PushPull {
            let divisor = if timing == RequestTiming::Streamed { FORWARD_DIVISOR } else { 1 };
            self.lead_us = self.next_step_us() / divisor;
            self.earliest = self.earliest.max(self.free_at + self.lead_us);
        }
        self.earliest = self.earliest.max(now);
    }

    pub(super) fn has_background_reply(&self) -> bool {
        self.background_reply_at <= self.free_at
    }

    pub(super) fn report(&self) -> WorkerReport {
        WorkerReport { active_us: self.report.compute_us + self.report.exchange_us, ..self.report }
    }

    fn compute_step(&mut self) {
        if self.first_step_at.is_none() {
            (self.first_step_at, self.later_waits) = (Some(self.free_at), Waits::default());
        }
        let step_us = self.next_step_us();
        self.steps += 1;
        self.free_at += step_us;
        self.report.compute_us += step_us;
        (self.lead_us, self.backward_us) = (0, step_us - step_us / FORWARD_DIVISOR);
        self.backward_bytes = (0, self.backward_bytes.0);
    }

    fn next_step_us(&self) -> u64 {
        self.speeds.step_time_us(self.seed, self.id, self.workers, Step(self.steps.into())).unwrap_or(0)
    }
}
