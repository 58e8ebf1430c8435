//! Lets a gradient be computed while its values still come, and be sent while it is computed.
//!
//! No result depends on this, so the core knows nothing of it. `Model::gradient_with` asks for the values of
//! each layer before its forward pass. After each layer's gradient it says that everything from there on is
//! final. So the header of such a push names its slices from the last to the first.
//!
//! The gradient is given up if the connection breaks, if shards show values for different steps, or if the
//! exchange ends at another step than it began with. The step is then computed again from whole values. A
//! gradient is pushed only after the exchange before it has ended, so its base is the version of the values
//! that it was computed on. The computing thread copies each gradient and its values once for this.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;
use windlass_common::codec::Codec;
use windlass_common::codec::factors::FactoredGradient;
use windlass_common::ids::{ClientId, Step};
use windlass_common::kernels::floats::AlignedFloats;
use windlass_common::plan::Plan;
use windlass_transport::Pool;
use windlass_worker_core::Encoder;

use crate::client::streaming::{GradientChunk, StreamedParameters};
use crate::client::{BlockingClient, ClientError, Gradient, IDLE_TIMEOUT, Next, POOLED_MODEL_COPIES};
use crate::emulation::StepTimer;
use crate::models::LayerHooks;

/// A gradient that takes less time is pushed whole when it is done, without a copy: there is little to hide
/// behind it. On one busy machine, where all processes share the cores, gradients of 6 ms made steps of 12.7
/// ms when pushed in parts, and of 8.9 ms when pushed whole.
const COMPUTE_TIME_MIN: Duration = Duration::from_millis(10);
/// A gradient that takes more time is pushed whole too. A peer gives up a push that stands still for three
/// times as long.
const COMPUTE_TIME_MAX: Duration = Duration::from_secs(IDLE_TIMEOUT.as_secs() / 3);

/// Whether gradients of a plan that take this long are pushed in parts. The values that are pulled with them
/// then come whole, also those that have not changed.
pub fn should_stream_push(plan: &Plan, compute_time: Duration) -> bool {
    plan_allows_overlap(plan) && benefits_from_streaming(compute_time)
}

fn benefits_from_streaming(compute_time: Duration) -> bool {
    (COMPUTE_TIME_MIN..=COMPUTE_TIME_MAX).contains(&compute_time)
}

/// Several threads compute a gradient in one piece. Sufficient factors are far fewer bytes than the values
/// that they would overlap with.
fn plan_allows_overlap(plan: &Plan) -> bool {
    plan.training.overlap && plan.training.compute_threads == 1 && plan.codecs.push != Codec::Factors
}

/// What one worker needs to overlap computing with exchanging, and how long its thread did anything but
/// compute.
#[derive(Debug)]
pub(crate) struct OverlapState {
    is_allowed: bool,
    /// Whether the push codec can encode a part of a gradient before the others are known.
    can_stream_parts: bool,
    /// Where the variables begin in the flat buffer.
    variable_offsets: Vec<usize>,
    pool: Pool,
    /// Whether it can encode a part as soon as it is made. Then a gradient never lies in memory as a whole.
    can_encode_incrementally: bool,
    /// Memory for a part until it is encoded.
    part_buffer: AlignedFloats,
    /// How long the last gradient took.
    last_compute_time: Option<Duration>,
    times: OverheadTimes,
    /// When the last gradient that was pushed in parts was complete.
    last_pushed_at: Option<Instant>,
    /// Gradients that were pushed in parts.
    streamed_gradients: u64,
    /// Gradients that were begun while their values were still coming, and then given up.
    abandoned_gradients: u64,
}

/// Time of the computing thread that is no computation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OverheadTimes {
    /// Waiting for shards.
    pub(crate) exchange: Duration,
    /// The part of it in which shards held a request back.
    pub(crate) held: Duration,
    /// Copying parts of gradients for the thread that encodes and sends them.
    pub(crate) copying: Duration,
}

impl OverlapState {
    /// Nothing has been computed yet.
    pub(crate) fn new(plan: &Plan, values: usize) -> Self {
        let layout = plan.layout().expect("a checked plan has a layout");
        Self {
            is_allowed: plan_allows_overlap(plan),
            can_stream_parts: plan.codecs.push.is_elementwise(),
            variable_offsets: layout.ranges().map(|variable| variable.start).collect(),
            pool: Pool::new(POOLED_MODEL_COPIES * 4 * values),
            can_encode_incrementally: Encoder::supports_parts(plan.codecs.push),
            part_buffer: AlignedFloats::default(),
            last_compute_time: None,
            times: OverheadTimes::default(),
            last_pushed_at: None,
            streamed_gradients: 0,
            abandoned_gradients: 0,
        }
    }

    /// Notes how long a gradient took.
    pub(crate) fn record_compute_time(&mut self, compute_time: Duration) {
        self.last_compute_time = Some(compute_time);
    }

    /// Time of the computing thread that exchanges in parts have taken so far.
    pub(crate) fn times(&self) -> OverheadTimes {
        self.times
    }

    /// The numbers of gradients that were pushed in parts, and of those that were given up since their values
    /// changed.
    pub(crate) fn gradient_counts(&self) -> (u64, u64) {
        (self.streamed_gradients, self.abandoned_gradients)
    }

    /// Whether it pays to push the next gradient in parts.
    fn should_stream(&self) -> bool {
        self.is_allowed && self.last_compute_time.is_some_and(benefits_from_streaming)
    }

    /// Waits until an exchange in parts has ended. Returns how the run goes on, and whether the values are
    /// those that were shown first.
    fn finish_exchange(
        &mut self,
        incoming: StreamedParameters,
        client: &mut BlockingClient,
        parameters: &mut [f32],
    ) -> (Result<Next, ClientError>, bool) {
        match incoming.finish(parameters) {
            Ok((done, is_valid)) => {
                self.times.exchange = self.times.exchange.saturating_sub(done.encode_time);
                self.times.held +=
                    self.last_pushed_at.map_or(Duration::ZERO, |pushed| done.held_time.since(pushed));
                (client.finish_streamed(done), is_valid)
            }
            Err(error) => (Err(error), false),
        }
    }

    /// Hands over a gradient, parts of which may have been sent, and waits until the next step is known. The
    /// values for that step may still be on their way.
    pub(crate) fn push(
        &mut self,
        pushing: StreamingPush,
        gradient: Gradient,
        client: &mut BlockingClient,
        parameters: &mut [f32],
    ) -> Result<(Next, Option<StreamedParameters>), ClientError> {
        let wait_started = Instant::now();
        self.last_pushed_at = Some(wait_started);
        client.timeline().catches_up(wait_started);
        self.streamed_gradients += 1;
        let StreamingPush { chunk_sender, mut incoming, .. } = pushing;
        // If the client has stopped, the end of the exchange says why.
        let _ = chunk_sender.send(GradientChunk::Whole(gradient));
        let next = match incoming.wait_for_step(parameters) {
            Some(step) => Ok((Next::Step(step), Some(incoming))),
            None => self.finish_exchange(incoming, client, parameters).0.map(|next| (next, None)),
        };
        self.times.exchange += wait_started.elapsed();
        next
    }
}

/// The passes of one step. The forward pass waits for values that are on their way, and the backward pass
/// sends what it makes.
#[derive(Debug)]
pub(crate) struct OverlappedStep<'a> {
    pub(crate) overlap: &'a mut OverlapState,
    pub(crate) client: &'a mut BlockingClient,
    pub(crate) parameters: &'a mut [f32],
    timer: StepTimer,
    step: Step,
    assigned: Arc<[ClientId]>,
    examples: u32,
    /// The values, if they are still on their way.
    incoming: Option<StreamedParameters>,
    /// The values that were asked for last.
    requested_range: Range<usize>,
    is_streaming: bool,
    /// The whole gradient, unless it is encoded part by part.
    gradient: Option<Gradient>,
    /// The place in `OverlapState::part_buffer` of what is made next.
    part_range: Range<usize>,
    /// The gradient is final from here on.
    ready_from: usize,
    /// Whether each layer takes its share of the time, if a step's time is emulated.
    is_paced_per_layer: bool,
    active_push: Option<StreamingPush>,
    /// How the run goes on, if the gradient is of no use.
    early_result: Option<Result<Next, ClientError>>,
}

/// A gradient that has been computed.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one at a time")]
pub(crate) enum StepGradient {
    Whole(Gradient),
    /// It has been encoded part by part.
    Encoded,
    /// Parts of it may be on their way already.
    Streaming(StreamingPush, Gradient),
}

/// A push that has begun.
#[derive(Debug)]
pub(crate) struct StreamingPush {
    chunk_sender: UnboundedSender<GradientChunk>,
    /// The values that come in return.
    incoming: StreamedParameters,
    /// The gradient has been handed over from here on.
    sent_from: usize,
}

impl<'a> OverlappedStep<'a> {
    /// Begins a step, with values at hand or on their way.
    pub(crate) fn new(
        overlap: &'a mut OverlapState,
        client: &'a mut BlockingClient,
        parameters: &'a mut [f32],
        (step, timer, examples): (Step, StepTimer, u32),
        incoming: Option<StreamedParameters>,
    ) -> Self {
        let is_streaming = overlap.should_stream();
        let is_paced_per_layer = is_streaming || incoming.is_some();
        let assigned = Arc::clone(client.assigned());
        let (active_push, early_result, ready_from) = (None, None, parameters.len());
        let gradient = (is_streaming || !overlap.can_encode_incrementally).then(|| client.gradient());
        Self {
            overlap,
            client,
            parameters,
            timer,
            step,
            assigned,
            examples,
            incoming,
            requested_range: 0..0,
            is_streaming,
            gradient,
            part_range: 0..0,
            ready_from,
            is_paced_per_layer,
            active_push,
            early_result,
        }
    }

    /// Gives the gradient up. Returns how the run goes on: with whole values, unless it has ended.
    pub(crate) fn abandon(mut self) -> Result<Next, ClientError> {
        self.overlap.abandoned_gradients += 1;
        if let Some(ended) = self.early_result {
            return ended;
        }
        let incoming =
            self.incoming.take().expect("a gradient is given up for want of values that were to come");
        let wait_started = Instant::now();
        let (next, _) = self.overlap.finish_exchange(incoming, self.client, self.parameters);
        self.overlap.times.exchange += wait_started.elapsed();
        next
    }

    /// Returns the step, which the caller has to end, and the gradient.
    pub(crate) fn finish(self) -> (StepTimer, StepGradient) {
        assert_eq!(self.ready_from, 0, "every part of the gradient was told");
        let computed = match (self.gradient, self.active_push) {
            (Some(gradient), Some(pushing)) => StepGradient::Streaming(pushing, gradient),
            (Some(gradient), None) => StepGradient::Whole(gradient),
            (None, _) => StepGradient::Encoded,
        };
        (self.timer, computed)
    }

    fn pace_to(&mut self, progress: f64) {
        if self.is_paced_per_layer {
            self.timer.reach(progress);
        }
    }

    fn record_wait(&mut self, wait_started: Instant) {
        let waited = wait_started.elapsed();
        self.timer.set_aside(waited);
        self.overlap.times.exchange += waited;
    }

    /// Hands over what is final and has not been handed over, from the first variable on that begins at
    /// `from` or later.
    fn send_ready_variables(&mut self, from: usize) {
        let Some(pushing) = self.active_push.as_mut().filter(|_| self.overlap.can_stream_parts) else {
            return;
        };
        let Some(gradient) = &self.gradient else { return };
        let starts = &self.overlap.variable_offsets;
        let from = starts.get(starts.partition_point(|&start| start < from)).copied();
        let Some(from) = from.filter(|&from| from < pushing.sent_from) else { return };
        let copying = Instant::now();
        let until = std::mem::replace(&mut pushing.sent_from, from);
        let mut values = self.overlap.pool.take(until - from);
        values.copy_from_slice(&gradient[from..until]);
        let _ = pushing.chunk_sender.send(GradientChunk::Part { from, values });
        let copied = copying.elapsed();
        self.timer.set_aside(copied);
        self.overlap.times.copying += copied;
    }
}

impl LayerHooks for OverlappedStep<'_> {
    fn total(&self) -> usize {
        self.parameters.len()
    }

    fn values(&mut self, range: Range<usize>, progress: f64) -> Option<&[f32]> {
        self.pace_to(progress);
        if let Some(incoming) = &mut self.incoming {
            let wait_started = Instant::now();
            let has_arrived = incoming.wait_for(range.end, self.parameters);
            self.record_wait(wait_started);
            if !has_arrived {
                return None;
            }
        }
        self.requested_range = range.clone();
        Some(&self.parameters[range])
    }

    fn loss(&mut self, loss: f32, progress: f64) -> Option<()> {
        self.pace_to(progress);
        if let Some(incoming) = self.incoming.take() {
            // All values are there. Only now is it known how the exchange has ended.
            let wait_started = Instant::now();
            let (next, is_valid) = self.overlap.finish_exchange(incoming, self.client, self.parameters);
            self.record_wait(wait_started);
            let is_same_step = matches!(next, Ok(Next::Step(step)) if step == self.step);
            if !is_valid || !is_same_step || *self.client.assigned() != self.assigned {
                self.early_result = Some(next);
                return None;
            }
        }
        // A run that has diverged ends without this push.
        if self.is_streaming && loss.is_finite() {
            let work = self.client.batch(self.examples, loss);
            match self.client.push_pull_streamed(work, true) {
                Ok((chunk_sender, incoming)) => {
                    self.active_push =
                        Some(StreamingPush { chunk_sender, incoming, sent_from: self.parameters.len() });
                }
                Err(error) => {
                    self.early_result = Some(Err(error));
                    return None;
                }
            }
        }
        Some(())
    }

    fn room(&mut self, range: Range<usize>, is_batch_split: bool) -> (&[f32], &mut [f32]) {
        let room = match &mut self.gradient {
            Some(gradient) => &mut gradient[range],
            None => {
                let (len, room) = match is_batch_split {
                    true => (self.parameters.len(), range),
                    false => (range.len(), 0..range.len()),
                };
                self.overlap.part_buffer.make(len);
                self.part_range = room.clone();
                &mut self.overlap.part_buffer[room]
            }
        };
        (&self.parameters[self.requested_range.clone()], room)
    }

    fn made(&mut self, from: usize, progress: f64) {
        self.pace_to(progress);
        let until = std::mem::replace(&mut self.ready_from, from);
        if self.gradient.is_some() {
            return self.send_ready_variables(from);
        }
        let encoding = Instant::now();
        let (is_first, part) =
            (until == self.parameters.len(), &mut self.overlap.part_buffer[self.part_range.clone()]);
        assert_eq!(part.len(), until - from, "what there was room for has been made");
        // If the client has stopped, the next push says so.
        let _ = self.client.encode_part(is_first, from, part);
        self.timer.set_aside(encoding.elapsed());
    }

    fn takes_product(&self, range: Range<usize>, terms: usize, columns: usize) -> bool {
        self.gradient.is_none() && self.client.accepts_product(range, terms, columns)
    }

    fn product(&mut self, range: Range<usize>, product: &FactoredGradient<'_>, progress: f64) {
        self.pace_to(progress);
        assert_eq!(range.end, self.ready_from, "what is behind it has been made");
        self.ready_from = range.start;
        let encoding = Instant::now();
        let _ = self.client.encode_product(range, product);
        self.timer.set_aside(encoding.elapsed());
    }
}
