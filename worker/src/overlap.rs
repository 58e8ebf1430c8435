//! Overlaps computation with communication: the forward pass starts while parameters are still arriving, and
//! the gradient is sent during the backward pass.
//!
//! `OverlapState` lasts for the whole training loop, and `OverlappedStep` provides the layer hooks for one
//! step. Overlap never changes results, so the worker core is unaware of it. `Model::gradient_with` requests
//! each layer's parameters before that layer's forward pass. After each layer's backward pass, it reports
//! that the gradient is final from that layer to the end. The header of a streamed push therefore lists its
//! slices from last to first.
//!
//! A gradient is abandoned if the connection breaks, if shards send parameters for different steps, or if the
//! exchange ends at a different step than it began with. The step is then recomputed from complete
//! parameters. A gradient is pushed only after the previous exchange has ended, so its base version is the
//! version that it was computed on. Overlap costs the compute thread one copy of each gradient and of its
//! parameters.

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

/// The minimum compute time for which a push is streamed.
///
/// A faster gradient is pushed whole when it is done, without a copy, because there is little computation to
/// hide communication behind. On one busy machine, where all processes shared the cores, 6 ms gradients led
/// to steps of 12.7 ms when streamed and 8.9 ms when pushed whole.
const COMPUTE_TIME_MIN: Duration = Duration::from_millis(10);
/// The maximum compute time for which a push is streamed. Slower gradients are pushed whole, because the peer
/// times out a push that makes no progress for three times this duration.
const COMPUTE_TIME_MAX: Duration = Duration::from_secs(IDLE_TIMEOUT.as_secs() / 3);

/// Whether a gradient that takes `compute_time` should be streamed during the backward pass under this plan.
/// The reply to a streamed push contains all parameters, including unchanged ones.
pub fn should_stream_push(plan: &Plan, compute_time: Duration) -> bool {
    plan_allows_overlap(plan) && benefits_from_streaming(compute_time)
}

/// Whether a real run with the plan's step time would send parts of each gradient during the backward pass.
pub(crate) fn would_stream_parts(plan: &Plan) -> bool {
    let step_time = plan.heterogeneity.step_time.map(|time| Duration::from_micros(time.mean_us()));
    plan.codecs.push.is_elementwise() && step_time.is_some_and(|time| should_stream_push(plan, time))
}

fn benefits_from_streaming(compute_time: Duration) -> bool {
    (COMPUTE_TIME_MIN..=COMPUTE_TIME_MAX).contains(&compute_time)
}

/// Whether the plan permits overlap. Multiple compute threads rule it out, because they produce the gradient
/// in one piece. So do sufficient factors, because they are far smaller than the parameters that they would
/// overlap with.
fn plan_allows_overlap(plan: &Plan) -> bool {
    plan.training.overlap && plan.training.compute_threads == 1 && plan.codecs.push != Codec::Factors
}

/// A worker's buffers and statistics for overlapping computation with communication, which persist across
/// steps.
#[derive(Debug)]
pub(crate) struct OverlapState {
    /// Whether the plan permits overlapping computation with communication.
    is_allowed: bool,
    /// Whether the push codec can encode a part of a gradient before the others are known.
    can_stream_parts: bool,
    /// The offset of each variable in the flat parameter buffer.
    variable_offsets: Vec<usize>,
    /// Reusable buffers into which parts of the gradient are copied for sending.
    pool: Pool,
    /// Whether each part of a gradient can be encoded as soon as it is computed, so that the whole gradient
    /// need not be stored.
    can_encode_incrementally: bool,
    /// Holds a part of the gradient until it is encoded.
    part_buffer: AlignedFloats,
    /// The time that the previous gradient took to compute.
    last_compute_time: Option<Duration>,
    /// The total time that the compute thread has spent waiting for shards and copying gradients.
    times: OverheadTimes,
    /// The time at which the most recent streamed gradient was complete.
    last_pushed_at: Option<Instant>,
    /// The number of gradients that were streamed.
    streamed_gradients: u64,
    /// The number of gradients that were started while their parameters were still arriving, and then
    /// abandoned.
    abandoned_gradients: u64,
}

/// The time that the compute thread spent waiting and copying instead of computing.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OverheadTimes {
    /// The time spent waiting for shards.
    pub(crate) exchange: Duration,
    /// The part of `exchange` during which shards were holding back a request.
    pub(crate) held: Duration,
    /// The time spent copying gradient parts for the thread that encodes and sends them.
    pub(crate) copying: Duration,
}

impl OverlapState {
    /// Creates the initial state for a model with `values` parameters.
    pub(crate) fn new(plan: &Plan, values: usize) -> Self {
        let layout = plan.layout().expect("a validated plan has a layout");
        Self {
            is_allowed: plan_allows_overlap(plan) && !plan.is_simulated(),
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

    /// Records how long a gradient took to compute, which determines whether the next one is streamed.
    pub(crate) fn record_compute_time(&mut self, compute_time: Duration) {
        self.last_compute_time = Some(compute_time);
    }

    /// Returns the time that the compute thread has spent on streamed exchanges so far.
    pub(crate) fn times(&self) -> OverheadTimes {
        self.times
    }

    /// Returns the number of streamed gradients, and the number of gradients that were abandoned because
    /// their parameters changed.
    pub(crate) fn gradient_counts(&self) -> (u64, u64) {
        (self.streamed_gradients, self.abandoned_gradients)
    }

    /// Whether streaming the next gradient is allowed and worthwhile.
    fn should_stream(&self) -> bool {
        self.is_allowed && self.last_compute_time.is_some_and(benefits_from_streaming)
    }

    /// Waits for a streamed exchange to end. Returns what the worker should do next, and whether the
    /// parameters that were delivered early are still valid.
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

    /// Completes a streamed push with the full gradient, parts of which may already have been sent, and waits
    /// until the next step is known. The parameters for that step may still be in flight.
    pub(crate) fn push(
        &mut self,
        pushing: StreamingPush,
        gradient: Gradient,
        client: &mut BlockingClient,
        parameters: &mut [f32],
    ) -> Result<(Next, Option<StreamedParameters>), ClientError> {
        let wait_started = Instant::now();
        self.last_pushed_at = Some(wait_started);
        client.timeline().end_overlap(wait_started);
        self.streamed_gradients += 1;
        let StreamingPush { chunk_sender, mut incoming, .. } = pushing;
        // If the client has stopped, the result of the exchange reports the cause.
        let _ = chunk_sender.send(GradientChunk::Whole(gradient));
        let next = match incoming.wait_for_step(parameters) {
            Some(step) => Ok((Next::Step(step), Some(incoming))),
            None => self.finish_exchange(incoming, client, parameters).0.map(|next| (next, None)),
        };
        self.times.exchange += wait_started.elapsed();
        next
    }
}

/// The layer hooks for one training step. The forward pass waits for parameters that are still in flight, and
/// the backward pass sends gradient parts as it computes them.
#[derive(Debug)]
pub(crate) struct OverlappedStep<'a> {
    /// The buffers and statistics that persist across steps.
    pub(crate) overlap: &'a mut OverlapState,
    pub(crate) client: &'a mut BlockingClient,
    pub(crate) parameters: &'a mut [f32],
    /// Measures this step's compute time, and paces it if step durations are emulated.
    timer: StepTimer,
    step: Step,
    /// The clients assigned when the step began. The gradient is abandoned if they change.
    assigned: Arc<[ClientId]>,
    /// The number of examples in this step's batch.
    examples: u32,
    /// This step's parameters, if they are still arriving.
    incoming: Option<StreamedParameters>,
    /// The range of parameters that the model requested most recently.
    requested_range: Range<usize>,
    /// Whether this step's push starts before the backward pass has finished.
    is_streaming: bool,
    /// The whole gradient, unless it is encoded part by part.
    gradient: Option<Gradient>,
    /// The range in `OverlapState::part_buffer` that receives the next gradient part.
    part_range: Range<usize>,
    /// The offset from which the gradient is final, through to its end.
    ready_from: usize,
    /// Whether an emulated step duration is spread over the layers, instead of being padded only at the end.
    is_paced_per_layer: bool,
    /// The streamed push, which starts once the forward pass has produced a finite loss.
    active_push: Option<StreamingPush>,
    /// The next step or the error to return, if this gradient has to be abandoned.
    early_result: Option<Result<Next, ClientError>>,
}

/// The gradient that a step has computed, in the form in which it will be pushed.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one at a time")]
pub(crate) enum StepGradient {
    Whole(Gradient),
    /// The gradient has already been encoded part by part.
    Encoded,
    /// The push has started, and parts of the gradient may already be in flight.
    Streaming(StreamingPush, Gradient),
}

/// A push in progress, whose gradient is sent in parts during the backward pass.
#[derive(Debug)]
pub(crate) struct StreamingPush {
    /// Passes finished parts of the gradient to the network task.
    chunk_sender: UnboundedSender<GradientChunk>,
    /// The parameters that arrive in reply to the push.
    incoming: StreamedParameters,
    /// The offset from which the gradient has been passed to the sending thread, through to its end.
    sent_from: usize,
}

impl<'a> OverlappedStep<'a> {
    /// Begins a step. If `incoming` is set, the step's parameters are still arriving.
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

    /// Abandons the gradient, and returns what the worker should do next. The parameters are then complete,
    /// unless the run has ended.
    pub(crate) fn abandon(mut self) -> Result<Next, ClientError> {
        self.overlap.abandoned_gradients += 1;
        if let Some(ended) = self.early_result {
            return ended;
        }
        let incoming = self
            .incoming
            .take()
            .expect("without an early result, a gradient is abandoned only while parameters are arriving");
        let wait_started = Instant::now();
        let (next, _) = self.overlap.finish_exchange(incoming, self.client, self.parameters);
        self.overlap.times.exchange += wait_started.elapsed();
        next
    }

    /// Returns the step's timer, which the caller must finish, and the gradient.
    pub(crate) fn finish(self) -> (StepTimer, StepGradient) {
        assert_eq!(self.ready_from, 0, "the model must report every part of the gradient");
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

    /// Passes the unsent gradients of all variables that start at or after offset `from` to the sending
    /// thread.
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
            // All parameters have arrived, so the outcome of the exchange can now be checked.
            let wait_started = Instant::now();
            let (next, is_valid) = self.overlap.finish_exchange(incoming, self.client, self.parameters);
            self.record_wait(wait_started);
            let is_same_step = matches!(next, Ok(Next::Step(step)) if step == self.step);
            if !is_valid || !is_same_step || *self.client.assigned() != self.assigned {
                self.early_result = Some(next);
                return None;
            }
        }
        // If the loss is not finite, training has diverged and the run ends without this push.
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
        assert_eq!(part.len(), until - from, "the completed gradient part must match the requested buffer");
        // If the client has stopped, the next push reports the error.
        let _ = self.client.encode_part(is_first, from, part);
        self.timer.set_aside(encoding.elapsed());
    }

    fn takes_product(&self, range: Range<usize>, terms: usize, columns: usize) -> bool {
        self.gradient.is_none() && self.client.accepts_product(range, terms, columns)
    }

    fn product(&mut self, range: Range<usize>, product: &FactoredGradient<'_>, progress: f64) {
        self.pace_to(progress);
        assert_eq!(range.end, self.ready_from, "the gradient after this range must already be complete");
        self.ready_from = range.start;
        let encoding = Instant::now();
        let _ = self.client.encode_product(range, product);
        self.timer.set_aside(encoding.elapsed());
    }
}
