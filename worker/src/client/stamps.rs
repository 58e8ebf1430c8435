//! Stamps the requests of a simulated run, so that its clock can tell when the worker would have sent them.

use parking_lot::Mutex;
use windlass_common::plan::Plan;
use windlass_common::wire::{Body, ControlRequest, Envelope, Header, RequestTiming, Stamp};

/// Counts a worker's steps and requests, across all of its threads and streams. It does nothing unless the run is simulated.
#[derive(Debug, Default)]
pub struct Stamps(Option<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    requests: u32,
    steps: u32,
    /// The stamp of a background push that another thread is about to send.
    reserved: Option<Stamp>,
    /// Whether a real run would have sent the next gradient during its backward pass.
    is_streamed: bool,
    is_in_backward: bool,
    /// Whether the next question repeats the last one.
    is_polling: bool,
    /// The time in the run's log of the worker's latest milestone.
    milestone_us: u64,
}

impl Stamps {
    pub(super) fn new(plan: &Plan) -> Self {
        Self(plan.is_simulated().then(Mutex::default))
    }

    /// Whether the run is simulated.
    pub fn is_simulated(&self) -> bool {
        self.0.is_some()
    }

    /// Records that a real run would be sending the gradient that the next push or call sends whole.
    pub fn mark_streamed(&self) {
        self.update(|counts| counts.is_streamed = true);
    }

    /// Records that a backward pass begins or ends. The calls in between overlap with it.
    pub fn set_in_backward(&self, is_in_backward: bool) {
        self.update(|counts| counts.is_in_backward = is_in_backward);
    }

    /// Stamps the next push now, because the calling thread computes further steps while another one sends it.
    pub fn begin_background_push(&self) {
        self.update(|counts| counts.reserved = Some(counts.take_stamp(RequestTiming::Background)));
    }

    /// The time in a simulated run's log of this worker's latest milestone, or 0 before the first.
    pub fn milestone_us(&self) -> Option<u64> {
        self.update(|counts| counts.milestone_us)
    }

    pub(crate) fn count_step(&self) {
        self.update(|counts| counts.steps += 1);
    }

    pub(super) fn mark_poll(&self) {
        self.update(|counts| counts.is_polling = true);
    }

    pub(super) fn set_milestone_us(&self, at_us: u64) {
        self.update(|counts| counts.milestone_us = at_us);
    }

    /// Builds the header of a message, with a stamp if the order of the message matters.
    pub(super) fn header(&self, envelope: Envelope, body: Body) -> Header {
        Header { stamp: self.update(|counts| counts.stamp(&body)).flatten(), ..envelope.header(body) }
    }

    fn update<T>(&self, update: impl FnOnce(&mut Counts) -> T) -> Option<T> {
        self.0.as_ref().map(|counts| update(&mut counts.lock()))
    }
}

impl Counts {
    fn stamp(&mut self, body: &Body) -> Option<Stamp> {
        let timing = match body {
            Body::Push { .. } if self.reserved.is_some() => return self.reserved.take(),
            Body::Chunk(chunk) if chunk.index > 0 => return None,
            Body::Push { .. } | Body::Chunk(_) if std::mem::take(&mut self.is_streamed) => {
                RequestTiming::Streamed
            }
            Body::Chunk(_) if self.is_in_backward => RequestTiming::InBackward,
            // The other ranks wait for the new model without a request, so its turn would never come.
            Body::Ask { question: ControlRequest::DefineModel(_), .. } => return None,
            Body::Ask { question: ControlRequest::HasReplyArrived, .. } => RequestTiming::Peek,
            Body::Ask { .. } if std::mem::take(&mut self.is_polling) => RequestTiming::Poll,
            Body::Push { .. }
            | Body::Pull(_)
            | Body::Chunk(_)
            | Body::Upload { .. }
            | Body::Fetch(_)
            | Body::Lookup { .. }
            | Body::FetchTable { .. }
            | Body::Ask { .. }
            | Body::Loaded
            | Body::Metrics { .. }
            | Body::Rank(_)
            | Body::Dropped { .. }
            | Body::NonFinite { .. }
            | Body::Done
            | Body::Leave(_) => RequestTiming::Blocking,
            _ => return None,
        };
        Some(self.take_stamp(timing))
    }

    fn take_stamp(&mut self, timing: RequestTiming) -> Stamp {
        let steps = self.steps + u32::from(timing == RequestTiming::InBackward);
        self.requests += 1;
        Stamp { number: self.requests - 1, steps, timing }
    }
}
